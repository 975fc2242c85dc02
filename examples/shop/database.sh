#!/bin/sh
# Creates and runs the sample shop's PostgreSQL: database.sh FOLDER HOST PORT.
# It is for the tutorial only: it has no TLS, and its first password is public.
set -eu
folder=$1 host=$2 port=$3
for bin in /usr/lib/postgresql/*/bin; do PATH=$PATH:$bin; done # Debian keeps the server's programs there

sql() { postgres --single -D "$folder" -c exit_on_error=on "$1" >/dev/null; } # one statement a line

if [ ! -d "$folder" ]; then
  initdb --no-sync --auth reject --username postgres "$folder" >/dev/null
  echo 'host shop,postgres all all scram-sha-256' >"$folder/pg_hba.conf"
  echo 'CREATE DATABASE shop' | sql postgres
  sql shop <<SQL
CREATE TABLE orders (id integer PRIMARY KEY, product text)
INSERT INTO orders VALUES (1, 'tea'), (2, 'cocoa'), (3, 'tea')
CREATE ROLE shop_reader NOLOGIN
GRANT SELECT ON orders TO shop_reader
CREATE ROLE countersign LOGIN CREATEROLE PASSWORD 'first-password'
GRANT shop_reader TO countersign WITH ADMIN OPTION
SQL
  if [ "$(cat "$folder/PG_VERSION")" -ge 16 ]; then # keep connections free for extending and revoking logins
    echo 'reserved_connections = 5' >>"$folder/postgresql.conf"
    echo 'GRANT pg_use_reserved_connections TO countersign' | sql shop
  fi
fi
exec postgres -D "$folder" -h "$host" -p "$port" -k ''
