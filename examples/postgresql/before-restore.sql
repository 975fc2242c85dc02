-- Removes the default privileges that shop_owner gives to other roles, because they would apply to every restored
-- object. The dump brings them back at its end. Run it in the restore's transaction. See docs/databases/postgresql.md.

DO $$ DECLARE statement text;
BEGIN
  FOR statement IN
    SELECT DISTINCT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s REVOKE ALL ON %s FROM %s',
      defaclrole::regrole, 'IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace,
      CASE defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS'
        WHEN 'T' THEN 'TYPES' WHEN 'n' THEN 'SCHEMAS' WHEN 'L' THEN 'LARGE OBJECTS' END,
      coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
    FROM pg_default_acl, aclexplode(defaclacl)
    WHERE defaclrole = 'shop_owner'::regrole AND grantee <> defaclrole
      AND NOT (grantee = 0 AND defaclnamespace = 0 AND defaclobjtype IN ('f', 'T'))  -- PostgreSQL's own defaults
  LOOP EXECUTE statement; END LOOP;
END $$;
