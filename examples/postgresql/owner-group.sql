-- Creates the group that owns the tables and its management account, and gives both groups their privileges.
-- Run it after app-group.sql, as an administrator in the database shop. See docs/databases/database-logins.md.

CREATE ROLE shop_owner NOLOGIN;
CREATE ROLE countersign_owner LOGIN CREATEROLE;
GRANT shop_owner TO countersign_owner WITH ADMIN OPTION;

GRANT shop_owner TO CURRENT_USER;  -- an administrator who is not a superuser needs this for the next lines
GRANT CONNECT ON DATABASE shop TO shop_app;
GRANT CONNECT, CREATE ON DATABASE shop TO shop_owner;
ALTER SCHEMA public OWNER TO shop_owner;
REVOKE CREATE ON SCHEMA public FROM PUBLIC;
GRANT USAGE ON SCHEMA public TO shop_app;
ALTER DEFAULT PRIVILEGES FOR ROLE shop_owner GRANT USAGE ON SCHEMAS TO shop_app;
ALTER DEFAULT PRIVILEGES FOR ROLE shop_owner GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO shop_app;
ALTER DEFAULT PRIVILEGES FOR ROLE shop_owner GRANT USAGE, SELECT ON SEQUENCES TO shop_app;
REVOKE shop_owner FROM CURRENT_USER;
