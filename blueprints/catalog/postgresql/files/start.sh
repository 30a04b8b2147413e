. /config/common.sh
trap 'exit 1' TERM
config=--config-file=/config/postgresql.conf

sql() {
  psql --quiet --set=ON_ERROR_STOP=1 --dbname=postgres --output=/dev/null
}

refuse() {
  echo "error: the volume holds data of PostgreSQL $live, but \`majorVersion\` is $MAJOR_VERSION. $1" >&2
  exit 1
}

set_password() {
  sql <<'SQL'
SET log_statement = none;
SET log_min_error_statement = panic;
SET log_min_duration_statement = -1;
\set VERBOSITY terse
\getenv password APP_PASSWORD
ALTER ROLE app PASSWORD :'password';
-- A restore that was killed may have left the database closed.
ALTER DATABASE app ALLOW_CONNECTIONS true;
SQL
}

rm -rf /data/new
if [ "$live" = "$MAJOR_VERSION" ]; then
  # The dump of a failed upgrade becomes outdated with the next write.
  rm -f "$dump" "$dump.partial"
  start_private "$PGDATA" "$config"
  set_password
  stop_private "$PGDATA"
else
  if [ -n "$live" ]; then
    [ "$live" -lt "$MAJOR_VERSION" ] || refuse "A downgrade is not possible: set it to $live."
    [ -f "$dump" ] || refuse "Set it to $live and apply. Then you can upgrade."
  fi
  initdb --pgdata=/data/new --username=postgres --auth=trust --locale=C.UTF-8 --data-checksums >/dev/null
  start_private /data/new "$config"
  if [ -n "$live" ]; then
    echo "loading the data of PostgreSQL $live"
    sql <"$dump"
    vacuumdb --all --analyze-only --quiet
  else
    echo 'CREATE ROLE app LOGIN; CREATE DATABASE app OWNER app;' | sql
  fi
  set_password
  stop_private /data/new
  mv /data/new "$PGDATA"
  sync /data
  rm -f "$dump"
fi
unset APP_PASSWORD
exec postgres "$config"
