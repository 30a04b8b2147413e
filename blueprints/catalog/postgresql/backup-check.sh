# Recovers the server, and checks every table, B-tree index and page checksum of every database.
version=$(ls /data | sed -n '/^[0-9][0-9]*$/p' | sort -n | tail -n 1)
[ -n "$version" ] || fail "the volume holds no data of PostgreSQL"
[ -d "/usr/lib/postgresql/$version" ] || fail "the volume holds data of PostgreSQL $version, but the release ran another version"

export PATH="/usr/lib/postgresql/$version/bin:$PATH" PGDATA="/data/$version" PGHOST=/tmp PGUSER=postgres PGDATABASE=postgres
export PGOPTIONS='-c statement_timeout=0 -c default_transaction_read_only=off'
for link in "$PGDATA"/pg_tblspc/*; do
  [ ! -L "$link" ] || [ -n "$(ls "$link/" 2>/dev/null)" ] ||
    fail "the backup lacks the tablespace in $(readlink "$link"): move it below /data"
done

# The release's `parameters` are not on the volume. These settings recover the data whatever they were.
recorded() {
  pg_controldata | sed -n "s/^$1 setting: *//p"
}
cat >"$PGDATA/postgresql.auto.conf" <<CONFIG
max_prepared_transactions = $(recorded max_prepared_xacts)
max_locks_per_transaction = $(recorded max_locks_per_xact)
wal_level = logical
max_replication_slots = 1000
max_logical_replication_workers = 0
listen_addresses = ''
unix_socket_directories = '/tmp'
shared_buffers = 32MB
autovacuum = off
fsync = off
jit = off
CONFIG
rm -f "$PGDATA/postmaster.pid"
chmod 0700 "$PGDATA"
pg_ctl start --silent --timeout=86400 --log=/tmp/log || fail "PostgreSQL cannot recover: $(grep -E 'FATAL|PANIC' /tmp/log)"

# pg_amcheck would skip a database that is closed to clients.
psql --quiet --command="UPDATE pg_database SET datallowconn = true WHERE datname <> 'template0'"
pg_amcheck --all --install-missing --heapallindexed
pg_ctl stop --silent --timeout=86400
pg_checksums --check >/dev/null
