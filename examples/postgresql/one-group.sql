-- Gives the objects of shop_owner to shop_app, so the application gains all of the owner's privileges.
-- Run it as a superuser in the database shop. First read docs/databases/postgresql.md#use-one-group.

DO $$ DECLARE moved regclass;
BEGIN
  SET LOCAL search_path = pg_catalog, pg_temp;
  -- The policies from a move to two groups would defeat a later FORCE ROW LEVEL SECURITY.
  FOR moved IN SELECT polrelid FROM pg_policy JOIN pg_class c ON c.oid = polrelid
    WHERE polname = 'former_owner' AND relowner = 'shop_owner'::regrole AND NOT relforcerowsecurity
  LOOP EXECUTE format('DROP POLICY former_owner ON %s', moved); END LOOP;
  REASSIGN OWNED BY shop_owner TO shop_app;
  GRANT CREATE ON DATABASE shop TO shop_app;
END $$;
