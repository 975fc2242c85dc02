-- Gives the objects of the old account shop to shop_app, and makes that account a member of both groups.
-- Run it as a superuser in the database shop, in one transaction with move.sql.
-- First read docs/databases/postgresql-existing.md.

DO $$ DECLARE kept text[]; statement text;
BEGIN
  SET LOCAL search_path = pg_catalog, pg_temp;
  -- REASSIGN OWNED also takes the account's databases and tablespaces, so give those back.
  kept := ARRAY(
    SELECT format('ALTER DATABASE %I OWNER TO shop', datname) FROM pg_database WHERE datdba = 'shop'::regrole
    UNION SELECT format('ALTER TABLESPACE %I OWNER TO shop', spcname) FROM pg_tablespace WHERE spcowner = 'shop'::regrole);
  REASSIGN OWNED BY shop TO shop_app;
  FOREACH statement IN ARRAY kept LOOP EXECUTE statement; END LOOP;
  GRANT CONNECT, TEMPORARY ON DATABASE shop TO shop_app;
  GRANT shop_app, shop_owner TO shop;
  IF NOT (pg_has_role('shop', 'shop_app', 'USAGE') AND pg_has_role('shop', 'shop_owner', 'USAGE')) THEN
    RAISE 'The account shop would lose its tables. First run: ALTER ROLE shop INHERIT';
  END IF;
END $$;
