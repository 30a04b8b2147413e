# Loads all keys. Without the manifest, Valkey would start empty.
[ -s /data/appendonlydir/appendonly.aof.manifest ] || fail "the backup lacks the append-only file"
valkey-server --dir /data --appendonly yes --save '' --bind 127.0.0.1 --loglevel warning &
await valkey-cli -e ping
