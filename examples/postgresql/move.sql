-- Gives the objects of shop_app to shop_owner, and leaves shop_app its privileges on their data.
-- Run it as a superuser in the database shop. First read docs/databases/postgresql-existing.md.

DO $$ DECLARE app oid := 'shop_app'::regrole; kept text[]; statement text;
BEGIN
  SET LOCAL search_path = pg_catalog, pg_temp;
  kept := ARRAY(
    WITH relations AS (SELECT * FROM pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't'),
    objects(target, owner, acl, kind) AS (
      SELECT 'ON ' || oid::regclass, relowner, relacl, CASE relkind WHEN 'S' THEN 's' ELSE 'r' END FROM relations
      UNION ALL SELECT format('(%I) ON %s', attname, oid::regclass), relowner, attacl, 'c'
        FROM relations JOIN pg_attribute ON attrelid = oid WHERE attacl IS NOT NULL AND NOT attisdropped
      UNION ALL SELECT 'ON ROUTINE ' || oid::regprocedure, proowner, proacl, 'f' FROM pg_proc
      UNION ALL SELECT 'ON TYPE ' || oid::regtype, typowner, typacl, 'T' FROM pg_type WHERE typacl IS NOT NULL
      UNION ALL SELECT 'ON SCHEMA ' || oid::regnamespace, nspowner, nspacl, 'n' FROM pg_namespace
      UNION ALL SELECT 'ON LARGE OBJECT ' || oid, lomowner, lomacl, 'L' FROM pg_largeobject_metadata
      UNION ALL SELECT format('ON FOREIGN SERVER %I', srvname), srvowner, srvacl, 'S' FROM pg_foreign_server
      UNION ALL SELECT format('ON DATABASE %I', datname), datdba, datacl, 'd' FROM pg_database)
    SELECT format('GRANT %s %s TO shop_app', privilege_type, target)
      FROM objects, aclexplode(coalesce(acl, acldefault(kind::"char", owner)))
      WHERE owner = app AND grantee = app AND privilege_type NOT IN ('CREATE', 'TRIGGER', 'REFERENCES')
    UNION ALL SELECT format('CREATE POLICY former_owner ON %s TO shop_app USING (true)', oid::regclass)
      FROM relations WHERE relowner = app AND relrowsecurity AND NOT relforcerowsecurity);
  ALTER DATABASE shop OWNER TO CURRENT_USER;
  REASSIGN OWNED BY shop_app TO shop_owner;
  FOREACH statement IN ARRAY kept LOOP EXECUTE statement; END LOOP;
  REVOKE CREATE ON DATABASE shop FROM shop_app;
  REVOKE CREATE ON SCHEMA public FROM shop_app;
  GRANT shop_app TO shop_owner;
END $$;
