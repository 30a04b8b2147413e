. /config/common.sh
trap 'exit 1' TERM
config=--config-file=/config/postgresql.conf

sql() {
  psql --quiet --set=ON_ERROR_STOP=1 --dbname=postgres --output=/dev/null
}

set_password() {
  sql <<'SQL'
SET log_statement = none;
SET log_min_error_statement = panic;
SET log_min_duration_statement = -1;
\set VERBOSITY terse
\getenv password APP_PASSWORD
ALTER ROLE app PASSWORD :'password';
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
  if [ -z "$live" ]; then
    others=$(ls /data | sed '/^lost+found$/d' | xargs)
    [ -z "$others" ] || fail "the volume holds no data of this package, but other files: $others. Restore a backup of castrum/postgresql."
  elif [ "$live" -gt "$MAJOR_VERSION" ] || [ ! -f "$dump" ]; then
    fail "the volume holds data of PostgreSQL $live, but \`majorVersion\` is $MAJOR_VERSION. Remove the release from the \
blueprint and apply, which keeps the volume. Then add it again with \`majorVersion: $live\`."
  else
    # A failed upgrade leaves its part of each tablespace behind.
    rm -rf "/data/$live"/pg_tblspc/*/"PG_${MAJOR_VERSION}_"*
  fi

  initdb --pgdata=/data/new --username=postgres --auth=trust --locale=C.UTF-8 --data-checksums >/dev/null
  # The settings of ALTER SYSTEM are in no dump.
  [ -z "$live" ] || cp "/data/$live/postgresql.auto.conf" /data/new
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
