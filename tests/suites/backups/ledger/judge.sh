#!/bin/sh
# judge.sh DIR POSTGRESQL SQLITE: fails unless both databases in DIR are intact, sum to zero, and have these numbers of transfers.
set -eu
cd "$1"

expect() {
    [ "$2" = "$3" ] || { echo "$1: expected $2, but found $3" >&2; exit 1; }
}
totals='SELECT count(*), sum(balance), (SELECT count(*) FROM transfers WHERE id <='

expect 'the integrity of SQLite' ok "$(sqlite3 sqlite.db 'PRAGMA integrity_check')"
expect 'the totals of SQLite' "20000|0|$3" "$(sqlite3 sqlite.db "$totals $3) FROM accounts")"

# The process in the lock file is the original server, which still runs.
rm postgresql/postmaster.pid
export PGPORT=5433
pg_ctl start --pgdata=postgresql --timeout=300 --log=log --options='-c fsync=off' || { cat log; exit 1; }
trap 'pg_ctl stop --pgdata=postgresql --mode=immediate' EXIT
pg_amcheck --install-missing --heapallindexed --parent-check
expect 'the totals of PostgreSQL' "20000|0|$2" "$(psql -qtAc "$totals $2) FROM accounts")"
