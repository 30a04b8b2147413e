# Each major version has its data in /data/VERSION. A directory gets that name only when it is complete, so the
# highest number is the live one.
set -o pipefail
live=$(ls /data | sed -n '/^[0-9][0-9]*$/p' | sort -n | tail -n 1)
dump=/data/upgrade.sql

fail() {
  echo "error: $1" >&2
  exit 1
}

# start_private DIRECTORY [OPTIONS]: starts a server that listens only on its socket.
start_private() {
  # Process ids in old lock files may belong to other processes of this container.
  rm -f "$1/postmaster.pid" /tmp/.s.PGSQL.*
  chmod 0700 "$1"
  pg_ctl start --silent --timeout=86400 --pgdata="$1" --options="-c listen_addresses= -k /tmp ${2:-}"
}

stop_private() {
  pg_ctl stop --silent --timeout=86400 --pgdata="$1"
}
