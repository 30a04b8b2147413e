# Performs $OPERATION on a master's registry. It starts as root in a temporary directory, but only the registry's account
# reads an archive.
root=/var/lib/castrum/registry
chown castrum-registry .

unprivileged() {
    setpriv --reuid castrum-registry --regid castrum-registry --clear-groups "$@"
}

registry() {
    unprivileged "$CASTRUM_KUBE" registry --program="$REGISTRY" --root="$root" "$@"
}

# Reads the registry's files, because a request for each image would slow down every `castrum apply`. The layout is described in
# `registry/storage/paths.go` of the CNCF Distribution project.
missing() {
    repositories=$root/docker/registry/v2/repositories
    while IFS=':@' read -r repository label digest; do
        grep -qsxF "$digest" "$repositories/$repository/_manifests/tags/$label/current/link" ||
            echo "$repository:$label@$digest"
    done
}

push() {
    registry receive --max-size-mib="$MAX_SIZE_MIB" archive

    files=$(unprivileged tar -tf archive 2>/dev/null || true)
    if echo "$files" | grep -qx manifest.json; then
        image=archive
    elif echo "$files" | grep -qx '\(\./\)\?index\.json'; then
        image=layout
        unprivileged mkdir layout
        unprivileged tar -xf archive -C layout
        rm archive
    else
        echo "the file is neither the output of \`docker save\` nor an OCI archive" >&2
        exit 1
    fi

    registry push --crane="$CRANE" -- "$image" "$NAME" "$TAG" "$PUSHED"
}

case $OPERATION in
list) registry list ;;
missing) missing ;;
push) push ;;
delete) registry delete -- "$NAME" "$TAG" "$PUSHED" ;;
esac
