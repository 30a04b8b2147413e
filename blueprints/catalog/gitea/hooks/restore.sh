copy=$(mktemp -d /data/scratch.XXXXXX)
trap 'rm -rf "$copy"' EXIT
sh /config/unpack.sh "$copy" >/dev/null

# When Gitea has stopped, start.sh moves /data/restored into place and starts Gitea again.
mv -T "$copy" /data/restored
kill -KILL "$(cat /tmp/gitea.pid)"
for _ in $(seq 600); do
  if [ ! -d /data/restored ] && curl -fs -o /dev/null http://127.0.0.1:3000/api/healthz; then
    exit 0
  fi
  sleep 1
done
echo "Gitea did not start within 10 minutes of the restore: see the pod's log" >&2
exit 1
