-- The postgres image runs this when it creates the database. It creates the table owner, the worker's role as in
-- docs/setup.md, and a monitoring role.

\set shop_password `cat /run/secrets/shop`
\set tailer_password `cat /run/secrets/tailer`
\set monitor_password `cat /run/secrets/monitor`

-- The role for `init`, which owns the database and the tables that it creates.
CREATE ROLE shop LOGIN REPLICATION PASSWORD :'shop_password';
ALTER DATABASE shop OWNER TO shop;

-- The role for postgres_exporter.
CREATE ROLE monitor LOGIN PASSWORD :'monitor_password' IN ROLE pg_monitor;

-- The worker's role. `init --worker-role` grants its privileges.
CREATE ROLE tailer LOGIN REPLICATION PASSWORD :'tailer_password';
