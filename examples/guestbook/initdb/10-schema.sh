#!/bin/sh
# PostgreSQL's image runs this once, when its data directory is new.
exec psql -v ON_ERROR_STOP=1 --username postgres <<'SQL'
CREATE TABLE entries (id serial PRIMARY KEY, message text NOT NULL);
INSERT INTO entries (message) VALUES ('Welcome!');
SQL
