# Checks one pod's share: its copy of the metadata, and the checksum of every chunk in its volumes.
[ -s /data/etcd/member/snap/db ] || fail "the backup lacks the metadata"
etcdctl snapshot status /data/etcd/member/snap/db >/dev/null || fail "the metadata is damaged"

cd /data/volumes
for index in *.idx; do
  [ -f "$index" ] || continue
  volume=${index%.idx}
  [ -f "$volume.dat" ] || fail "the backup lacks \`$volume.dat\`"

  # The name is BUCKET_ID, or only the ID.
  id=${volume##*_}
  bucket=${volume%"$id"}

  # A wrong checksum is only logged.
  weed -logtostderr export -collection="${bucket%_}" -volumeId="$id" -o=- >/dev/null 2>/tmp/log &&
    ! grep -q 'cannot read needle' /tmp/log || fail "\`$volume.dat\` is damaged: $(tail -n 1 /tmp/log)"
done
