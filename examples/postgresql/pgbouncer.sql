-- Creates the account and the function with which PgBouncer looks up logins.
-- Run it as a superuser in the database shop. See docs/databases/postgresql-pools.md.

CREATE ROLE pgbouncer LOGIN;
GRANT CONNECT ON DATABASE shop TO pgbouncer;
CREATE SCHEMA pgbouncer;
GRANT USAGE ON SCHEMA pgbouncer TO pgbouncer;
CREATE FUNCTION pgbouncer.login(name) RETURNS TABLE (username name, password text)
  LANGUAGE sql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
    SELECT rolname, rolpassword FROM pg_authid
    WHERE rolname = $1 AND rolname ~ '^cs_' AND rolcanlogin AND rolvaliduntil > now() $$;
REVOKE ALL ON FUNCTION pgbouncer.login FROM PUBLIC;
GRANT EXECUTE ON FUNCTION pgbouncer.login TO pgbouncer;
