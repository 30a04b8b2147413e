# The first half of a major upgrade. It runs in the old image, while no client can connect.
. /config/common.sh
[ "$live" = "$MAJOR_VERSION" ] || exit 0

echo "dumping the data of PostgreSQL $live"
rm -f "$dump"
# The release's `parameters` are those for the new version. With these, the old one starts whatever it has stored.
start_private "$PGDATA" '-c wal_level=logical -c max_replication_slots=1000 -c max_prepared_transactions=1000'

omitted=$(psql --no-align --tuples-only --set=ON_ERROR_STOP=1 --dbname=postgres <<'SQL'
SELECT format('the database %I: allow connections to it, or drop it', datname) FROM pg_database
WHERE NOT datallowconn AND datname <> 'template0';
SELECT format('the prepared transaction %L: commit it, or roll it back', gid) FROM pg_prepared_xacts;
SELECT format('the replication slot %I: drop it', slot_name) FROM pg_replication_slots;
SQL
)
if [ -n "$omitted" ]; then
  stop_private "$PGDATA"
  fail "the upgrade would lose $omitted"
fi

# initdb creates the role `postgres`. Since version 16, the grantor of a role must have its ADMIN option, which older
# versions did not require. The range ends before the first database, so that no row of a table can match.
pg_dumpall | sed '1,/^\\connect /{/^CREATE ROLE postgres;$/d; /^GRANT /s/ GRANTED BY .*;$/;/}' >"$dump.partial"
stop_private "$PGDATA"
sync "$dump.partial"
mv "$dump.partial" "$dump"
