# The live database is replaced in one transaction, and only after the whole backup is loaded.
. /config/hooks.sh
load castrum_restore
vacuumdb --analyze-only --quiet castrum_restore
drop castrum_replaced
if ! psql --quiet --set=ON_ERROR_STOP=1 --dbname=postgres --output=/dev/null <<'SQL'
ALTER DATABASE app ALLOW_CONNECTIONS false;
SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE datname = 'app';
BEGIN;
ALTER DATABASE app RENAME TO castrum_replaced;
ALTER DATABASE castrum_restore RENAME TO app;
COMMIT;
SQL
then
  psql --quiet --dbname=postgres --command='ALTER DATABASE app ALLOW_CONNECTIONS true'
  exit 1
fi
drop castrum_replaced
