-- Creates the application's group and its management account. Run it as an administrator.
-- See docs/databases/database-logins.md.

CREATE ROLE shop_app NOLOGIN;
CREATE ROLE countersign LOGIN CREATEROLE;
GRANT shop_app TO countersign WITH ADMIN OPTION;
