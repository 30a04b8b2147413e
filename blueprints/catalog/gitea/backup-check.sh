# Checks the database, and the repositories and uploaded files that it lists.
cd /data/gitea
for file in gitea.db keys/secret keys/internal keys/oauth2 keys/lfs; do
  [ -s "$file" ] || fail "the backup lacks \`$file\`"
done
[ "$(sqlite3 gitea.db 'PRAGMA integrity_check')" = ok ] || fail "the database is damaged"

# Gitea lists a repository before it has created or imported it.
sqlite3 gitea.db "SELECT 'repositories/' || lower(owner_name) || '/' || lower_name || '.git'
  FROM repository WHERE status = 0 AND NOT is_empty" >/tmp/repositories
find repositories -maxdepth 2 -name '*.wiki.git' >>/tmp/repositories
while read -r path; do
  # A full fsck would also reject the malformed commits that many old projects have.
  git --git-dir "$path" fsck --connectivity-only --no-dangling &&
    git --git-dir "$path" pack-objects --quiet --all --no-reuse-object --window=0 --compression=0 --stdout </dev/null >/dev/null ||
    fail "\`$path\` is missing or damaged"
done </tmp/repositories

sqlite3 gitea.db "
  SELECT format('lfs/%.2s/%.2s/%s', oid, substr(oid, 3), substr(oid, 5)) FROM lfs_meta_object;
  SELECT format('packages/%.2s/%.2s/%s', hash_sha256, substr(hash_sha256, 3), hash_sha256) FROM package_blob;
  SELECT format('attachments/%.1s/%.1s/%s', uuid, substr(uuid, 2), uuid) FROM attachment" >/tmp/files
while read -r file; do
  [ -f "$file" ] || fail "the backup lacks \`$file\`"
done </tmp/files
