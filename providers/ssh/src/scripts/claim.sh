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

# Record the host's original state, so that release.sh can preserve or restore it.
if [ ! -e "$owner" ]; then
    {
        echo "forward=$(cat /proc/sys/net/ipv4/ip_forward)"
        echo "links=$(ls /sys/class/net | tr '\n' ' ')"
        echo "folders=$(ls -d /etc/docker /var/lib/docker /run/docker /run/containerd /var/lib/kubelet /var/lib/cni \
            /etc/cni /opt/cni /var/log/pods /var/log/containers /var/log/kubernetes /run/netns/cni-* 2>/dev/null | tr '\n' ' ')"
        echo "mode=$(stat -c %a /var/lib/castrum 2>/dev/null || true)"
    } >"$draft"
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
