set -o pipefail
snapshot=$(mktemp -d /data/scratch.XXXXXX)
trap 'kill -CONT -1; rm -rf "$snapshot"' EXIT
trap 'exit 1' HUP INT PIPE TERM

# The database and the repositories must be from the same moment, so the container's other processes pause while the
# snapshot is made. Hard links suffice, because Git and Gitea replace files by renaming. Only SQLite writes in place.
kill -STOP -1
for path in /data/gitea/*; do
  case ${path##*/} in
    tmp | gitea.db-shm) ;;
    gitea.db*) cp "$path" "$snapshot" ;;
    *) cp -al "$path" "$snapshot" ;;
  esac
done
kill -CONT -1

# The lock files of a paused Git process would block pushes after a restore.
find "$snapshot/repositories" -type f -name '*.lock' -exec rm {} +
tar -cf - -C "$snapshot" . | gzip -1
