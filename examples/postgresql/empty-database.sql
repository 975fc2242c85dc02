-- Prepares a new, empty database shop for a restore by shop_owner. Run it as an administrator in that database.
-- See docs/databases/postgresql.md.

GRANT shop_owner TO CURRENT_USER;  -- an administrator who is not a superuser needs this for the next lines
REVOKE ALL ON DATABASE shop FROM PUBLIC;  -- the restore would not repeat an earlier REVOKE
GRANT CONNECT ON DATABASE shop TO shop_app;
GRANT CONNECT, CREATE, TEMPORARY ON DATABASE shop TO shop_owner;
ALTER SCHEMA public OWNER TO shop_owner;
REVOKE CREATE ON SCHEMA public FROM PUBLIC;
REVOKE shop_owner FROM CURRENT_USER;
