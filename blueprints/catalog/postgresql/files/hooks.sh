# Shared by the backup hooks.
export PGOPTIONS='-c client_min_messages=warning -c statement_timeout=0'

drop() {
  dropdb --if-exists --force "$1"
}

# load DATABASE: restores standard input into a scratch database, which is dropped when the hook ends.
load() {
  scratch=$1
  trap 'drop "$scratch"' EXIT
  drop "$scratch"
  createdb --owner=app --template=template0 "$scratch"
  # Castrum shows the last line of the errors, but pg_restore prints the cause first.
  if ! errors=$(pg_restore --exit-on-error --dbname="$scratch" 2>&1); then
    echo "$errors" | head -n 1 >&2
    exit 1
  fi
}
