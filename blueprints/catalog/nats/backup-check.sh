# Recovers all streams and consumers. Without a stream's index, NATS checks the checksum of every message.
[ -d /data/jetstream ] || fail "the volume holds no data of JetStream"
rm -f /data/jetstream/*/streams/*/msgs/index.db

# The limit must cover the space that streams have reserved.
echo 'jetstream {store_dir: /data, max_file_store: 1000T}' >/tmp/nats.conf
nats-server --config /tmp/nats.conf --addr 127.0.0.1 --http_port 8222 --log /tmp/log &
await grep 'Server is ready' /tmp/log

wget -qO /dev/null http://127.0.0.1:8222/healthz || fail "NATS cannot recover: $(grep -E 'WRN|ERR' /tmp/log)"

for path in /data/jetstream/*/streams/*; do
  [ -d "$path" ] || continue
  stream=${path##*/}
  : >/tmp/info
  {
    printf '%s\r\n' 'CONNECT {}' 'SUB reply 1' "PUB \$JS.API.STREAM.INFO.$stream reply 24" '{"deleted_details":true}'
    until grep -q stream_info_response /tmp/info; do sleep 0.1; done
  } | nc 127.0.0.1 4222 >>/tmp/info
  if grep -qE '"(lost|error)":[{]' /tmp/info; then
    fail "the stream \`$stream\` has damaged messages"
  fi
done
