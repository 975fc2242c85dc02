-- Lists the objects that a move to two groups may affect, and changes nothing.
-- Run it in the database shop. See docs/databases/postgresql-existing.md.

SELECT 'materialized view ' || oid::regclass FROM pg_class WHERE relkind = 'm'
UNION SELECT 'row security on ' || oid::regclass FROM pg_class WHERE relrowsecurity AND NOT relforcerowsecurity
UNION SELECT 'restrictive policy on ' || polrelid::regclass FROM pg_policy WHERE NOT polpermissive
UNION SELECT 'SECURITY DEFINER routine ' || oid::regprocedure FROM pg_proc WHERE prosecdef
UNION SELECT 'large objects' WHERE EXISTS (SELECT FROM pg_largeobject_metadata) ORDER BY 1;
