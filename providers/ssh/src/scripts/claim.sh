# claim CLUSTER RESOURCE SPEC NOW: writes the owner label unless one exists. Prints the outcome, then the label.
set -eu
owner=/etc/castrum/owner
mkdir -p /etc/castrum
draft=$(mktemp /etc/castrum/.owner.XXXXXX)
trap 'rm -f "$draft"' EXIT
label() {
    printf 'castrum-cluster=%s\ncastrum-resource=%s\nspec=%s\nclaimed-at=%s\n' "$1" "$2" "$3" "$4" >"$draft"
    chmod 644 "$draft"
}
has() { grep -qxF "$1" "$owner"; }

# Prints the host's state as `KIND VALUE` lines, so that release.sh can preserve or restore it.
original_state() {
    for directory in $OWN_DIRECTORIES $KUBERNETES_DIRECTORIES $CNI_DIRECTORIES /opt/cni/bin /opt/cni /run/containerd /run/netns; do
        real=$(readlink -m "$directory")
        [ -n "$(find "$real" ! -type d -print -quit)" ] || echo "unused $real"
        find "$real" -type d -printf 'path %p\n'
        find "$real" -maxdepth 0 -printf 'mode %m %p\n'
    done
    find /run/castrum-* /run/netns/* -maxdepth 0 -printf 'path %p\n'
    mount_points | sed 's/^/mount /'

    # The parameters that containerd's unit, the CNI plugins, kube-proxy and the kubelet set. A write to `ip_forward` resets the two after it.
    cd /proc/sys
    for name in net/ipv4/ip_forward net/ipv4/conf/*/forwarding net/ipv4/conf/all/accept_redirects \
        net/ipv4/conf/*/route_localnet net/netfilter/nf_conntrack_max net/netfilter/nf_conntrack_tcp_be_liberal \
        net/netfilter/nf_conntrack_tcp_timeout_established net/netfilter/nf_conntrack_tcp_timeout_close_wait \
        vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys \
        kernel/keys/root_maxbytes kernel/apparmor_restrict_unprivileged_unconfined; do
        [ ! -e "$name" ] || echo "sysctl $name $(cat "$name")"
    done
}

if [ ! -e "$owner" ]; then
    # Most of the paths do not exist.
    (set +e && original_state 2>/dev/null) >"$draft"
    ln -T "$draft" /etc/castrum/before 2>/dev/null || true
    rm -f "$draft"
fi

label "$1" "$2" "$3" "$4"
# Creating a hard link is atomic and never overwrites a label, so only one of two concurrent claims succeeds.
if ln -T "$draft" "$owner" 2>/dev/null; then
    echo created
elif [ ! -e "$owner" ]; then
    echo "failed to create $owner" >&2
    exit 1
elif has "castrum-cluster=$1" && has "castrum-resource=$2"; then
    if has "spec=$3"; then
        echo unchanged
    else
        label "$1" "$2" "$3" "$(sed -n 's/^claimed-at=//p' "$owner")"
        mv -fT "$draft" "$owner"
        echo changed
    fi
else
    echo refused
fi
cat "$owner"
