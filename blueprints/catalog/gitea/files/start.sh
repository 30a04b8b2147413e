# Runs Gitea. This shell stays PID 1 to reap the processes that Git leaves behind.
set -eu

start_gitea() {
  # Gitea writes to its configuration file.
  cat /config/app.ini >"$GITEA_WORK_DIR/custom/conf/app.ini"
  gitea web "$@" &
  server=$!
}

# The keys encrypt parts of the database, so they are stored and backed up with it.
create_keys() {
  for key in secret internal oauth2 lfs; do
    [ -s "/data/gitea/keys/$key" ] || head -c 32 /dev/urandom | base64 | tr '/+' '_-' | tr -d '=' >"/data/gitea/keys/$key"
  done
}

sql() {
  sqlite3 -cmd '.timeout 20000' /data/gitea/gitea.db "$1"
}

# Gitea's command line takes a password only as an argument, which all processes on the node can read. This function
# uses the API instead, on a port that the probes and the Service ignore.
set_admin_password() {
  start_gitea --port 3001
  until curl -fs -o /dev/null http://127.0.0.1:3001/api/healthz; do
    kill -0 "$server"
    sleep 0.3
  done
  if [ -z "$(sql "SELECT id FROM user WHERE lower_name = '$GITEA_USER'")" ]; then
    gitea admin user create --admin --username "$GITEA_USER" --email admin@castrum.internal --random-password \
      --must-change-password=false >/dev/null
  fi
  token=$(gitea admin user generate-access-token --username "$GITEA_USER" --token-name "castrum-setup-$(date +%s)" \
    --scopes write:admin --raw)
  status=0
  TOKEN=$token curl -sS --fail-with-body -o /tmp/response -X PATCH --variable %TOKEN --variable %GITEA_PASSWORD \
    --expand-oauth2-bearer '{{ "{{TOKEN}}" }}' \
    --expand-json '{"login_name": "admin", "password": "{{ "{{GITEA_PASSWORD:json}}" }}"}' \
    "http://127.0.0.1:3001/api/v1/admin/users/$GITEA_USER" || status=$?
  sql "DELETE FROM access_token WHERE name LIKE 'castrum-setup-%'"
  if [ "$status" != 0 ]; then
    echo "cannot set the password of \`$GITEA_USER\`: $(cat /tmp/response)" >&2
    exit 1
  fi
  # This server has no work in progress, and the graceful shutdown of Gitea 1.25 sometimes hangs.
  kill -KILL "$server"
  wait "$server" 2>/dev/null || true
}

server=
trap '[ -z "$server" ] || kill "$server"; wait; exit' TERM
umask 077
mkdir -p "$GITEA_WORK_DIR/custom/conf"
cat /usr/share/ca-certificates/mozilla/*.crt >/etc/ssl/certs/ca-certificates.crt
mkdir -p /data/gitea/keys /data/gitea/repositories
create_keys

# A backup or a power cut can catch Git with lock files, which would block pushes.
find /data/gitea/repositories -type f \( -name '*.lock' -o -path '*.git/packed-refs.new' -o -path '*.git/gc.pid' \) -exec rm {} +

fingerprint=$(printf %s "$GITEA_PASSWORD" | cat /data/gitea/keys/secret - | sha256sum)
if [ "$fingerprint" != "$(cat /data/gitea/keys/password-fingerprint 2>/dev/null)" ]; then
  set_admin_password
  echo "$fingerprint" >/data/gitea/keys/password-fingerprint
fi
start_gitea
wait "$server"
