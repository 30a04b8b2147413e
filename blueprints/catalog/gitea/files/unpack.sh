# Unpacks a backup from standard input into the directory $1, checks it, and prints a summary.
set -euo pipefail

fail() {
  echo "$1" >&2
  exit 1
}

cd "$1"
tar -xzf - || fail "the backup is not a complete archive"
[ -s gitea.db ] && [ -s keys/secret ] || fail "the backup lacks Gitea's database or keys"
[ "$(sqlite3 gitea.db 'PRAGMA integrity_check')" = ok ] || fail "the database in the backup is damaged"
schema='SELECT version FROM version'
[ "$(sqlite3 gitea.db "$schema")" -le "$(sqlite3 -cmd '.timeout 20000' /data/gitea/gitea.db "$schema")" ] ||
  fail "the backup is from a newer Gitea: upgrade the release first"
sqlite3 gitea.db "SELECT lower(owner_name) || '/' || lower_name FROM repository WHERE status = 0" | while read -r name; do
  git --git-dir "repositories/$name.git" fsck --connectivity-only --no-dangling >&2 ||
    fail "the repository \`$name\` in the backup is damaged"
done
sqlite3 gitea.db "SELECT json_object(
  'users', (SELECT count(*) FROM user WHERE type = 0),
  'repositories', (SELECT count(*) FROM repository),
  'issues', (SELECT count(*) FROM issue))"
