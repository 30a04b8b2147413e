#!/bin/sh
# Each engine commits about 25 transfers a second until the file `stop` exists. ENGINE.acknowledged gets a line after each commit.
set -eu

statements() {
    echo "CREATE TABLE accounts (id int PRIMARY KEY, balance int, filler text);
        CREATE INDEX balances ON accounts (balance);
        CREATE TABLE transfers (id int PRIMARY KEY);
        INSERT INTO accounts SELECT value, 0, '$(printf %0200d 0)' FROM generate_series(0, 19999) AS value;"

    number=0
    until [ -e stop ]; do
        number=$((number + 1))
        echo "BEGIN;
            UPDATE accounts SET balance = balance - $number WHERE id = $((number * 7919 % 20000));
            UPDATE accounts SET balance = balance + $number WHERE id = $((number * 104729 % 20000));
            INSERT INTO transfers VALUES ($number);
            COMMIT;
            SELECT $number;"
        sleep 0.04
    done
}

# Both logs are small, so that checkpoints rewrite the data files during most backups.
initdb --pgdata=postgresql --username=postgres --auth=trust --no-locale --data-checksums --wal-segsize=1 --no-sync
printf '%s\n' "listen_addresses = ''" "unix_socket_directories = '$PGHOST'" 'jit = off' 'shared_buffers = 1MB' \
    'min_wal_size = 2MB' 'max_wal_size = 4MB' >postgresql/postgresql.conf
pg_ctl start --pgdata=postgresql
sqlite3 sqlite.db 'PRAGMA journal_mode = WAL'

statements | psql -qtA --set=ON_ERROR_STOP=1 >postgresql.acknowledged &
statements | sqlite3 -bail -cmd '.once /dev/null' -cmd 'PRAGMA wal_autocheckpoint = 100' sqlite.db >sqlite.acknowledged &
wait
exec sleep 86400
