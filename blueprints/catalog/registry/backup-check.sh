# Checks the digest of every blob, and that every manifest has its layers. The first push creates the directories.
[ -d /data/docker ] || exit 0
cd /data/docker/registry/v2

blob() {
  echo "blobs/sha256/${1:0:2}/$1/data"
}

find . -path './blobs/*' -name data | while read -r file; do
  [ "$file" = "./$(blob "$(sha256sum "$file" | cut -d ' ' -f 1)")" ] || fail "\`$file\` is damaged"
done

find repositories -path '*/_manifests/revisions/*' -name link | while read -r link; do
  repository=${link%/_manifests/*}
  manifest=$(blob "$(basename "${link%/link}")")
  [ -f "$manifest" ] || fail "\`$repository\` lacks the manifest \`$manifest\`"

  # A manifest may also name digests that were never pushed here, such as that of its base image.
  for layer in $(grep -oE '[0-9a-f]{64}' "$manifest"); do
    [ ! -f "$repository/_layers/sha256/$layer/link" ] || [ -f "$(blob "$layer")" ] ||
      fail "\`$repository\` lacks the layer $layer"
  done
done
