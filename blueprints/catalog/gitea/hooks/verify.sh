copy=$(mktemp -d /data/scratch.XXXXXX)
trap 'rm -rf "$copy"' EXIT
sh /config/unpack.sh "$copy"
