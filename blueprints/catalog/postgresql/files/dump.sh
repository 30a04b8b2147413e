# The first half of a major upgrade. It runs in the old image, while no client can connect.
. /config/common.sh
[ "$live" = "$MAJOR_VERSION" ] || exit 0

echo "dumping the data of PostgreSQL $live"
rm -f "$dump"
start_private "$PGDATA"
# initdb creates this role. The range ends at the first match, so that no row of a table can match.
pg_dumpall | sed '1,/^CREATE ROLE postgres;$/{/^CREATE ROLE postgres;$/d}' >"$dump.partial"
stop_private "$PGDATA"
sync "$dump.partial"
mv "$dump.partial" "$dump"
