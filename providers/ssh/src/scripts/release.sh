# release CLUSTER RESOURCE: removes Castrum from the host. The owner label is removed last, so that an interrupted
# release can be resumed. Prints the outcome, and after a refusal also the label.
set -u
owner=/etc/castrum/owner
ours='^/(opt|var/lib|run|var/log)/castrum(/|$)'

if [ ! -e "$owner" ]; then
    echo absent
    exit 0
fi
if ! grep -qxF "castrum-cluster=$1" "$owner" || ! grep -qxF "castrum-resource=$2" "$owner"; then
    echo refused
    cat "$owner"
    exit 0
fi

if [ -d /run/systemd/system ]; then
    units=$(systemctl list-units --all --plain --no-legend --full 'castrum-*' | awk '{print $1}')
    # Word splitting is intended: unit names have no spaces.
    [ -z "$units" ] || systemctl stop $units </dev/null
fi
rm -rf /etc/systemd/system/castrum-* /etc/systemd/system/*.wants/castrum-* /run/systemd/system/castrum-*
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload </dev/null
    systemctl reset-failed 'castrum-*' </dev/null 2>/dev/null
fi

# Kill processes that outlived their units: executables in Castrum's directories, and containers whose root is mounted
# from those directories. Processes that share the host's root are never treated as containers.
root=$(stat -Lc %d:%i /)
is_container() {
    [ "$(stat -Lc %d:%i "$1/root" 2>/dev/null || echo "$root")" != "$root" ] &&
        awk '$5 == "/"' "$1/mountinfo" 2>/dev/null | grep -qE '[=: ]/(opt|var/lib|run)/castrum/'
}
left_over() {
    for process in /proc/[0-9]*; do
        if readlink "$process/exe" 2>/dev/null | grep -qE "$ours" || is_container "$process"; then
            echo "${process#/proc/}"
        fi
    done
}
for attempt in 1 2 3 4 5 6 7 8 9 10; do
    pids=$(left_over)
    [ -n "$pids" ] || break
    kill -9 $pids 2>/dev/null
    sleep 0.2
done

# Clean up after Docker: bridges, iptables rules, IP forwarding, and its key, state and sockets outside Castrum's
# directories. Anything that existed before the claim is preserved.
before() { sed -n "s/^$1=//p" /etc/castrum/before 2>/dev/null; }
is_new() { [ -n "$(before links)" ] && ! before "$1" | tr ' ' '\n' | grep -qxF "$2"; }
new_links() {
    ls /sys/class/net | grep -E '^(docker0|docker_gwbridge|br-[0-9a-f]{12})$' | while read -r link; do
        ! is_new links "$link" || echo "$link"
    done
}
# bundled COMPONENT PROGRAM ARGUMENT...: runs a packet filter program from a component's bundle, if it is installed.
bundled() {
    store=/opt/castrum/active/$1/store program=/opt/castrum/active/$1/store/usr/sbin/$2
    shift 2
    [ -x "$program" ] || return 0
    LD_LIBRARY_PATH=$store/usr/lib/x86_64-linux-gnu XTABLES_LIBDIR=$store/usr/lib/x86_64-linux-gnu/xtables "$program" "$@"
}
tables() { bundled docker xtables-nft-multi "$@"; }
bridges='DOCKER|docker0|docker_gwbridge|br-[0-9a-f]{12}'
# The rule that lets a container reach its own published port.
hairpin='-s ([0-9./]+) -d \2 .*-j MASQUERADE'
# The host's owner may have installed Docker since the claim. Castrum's Docker has stopped, so a bound socket is theirs.
other_engine_runs() { grep -qE ' (/var)?/run/docker\.sock$' /proc/net/unix; }
if [ -e /opt/castrum/active/docker ] && ! other_engine_runs && new_links | grep -qxF docker0; then
    for table in filter nat; do
        rules=$(tables iptables-save -t "$table" </dev/null)
        {
            echo "*$table"
            echo "$rules" | grep -E "^-A .*($bridges|$hairpin)" | sed 's/^-A/-D/'
            echo "$rules" | sed -n 's/^:\(DOCKER[^ ]*\) .*/-X \1/p'
            echo COMMIT
        } | tables iptables-restore --noflush
    done
    if [ "$(before forward)" = 0 ]; then
        echo 0 >/proc/sys/net/ipv4/ip_forward
        # Docker sets the FORWARD policy to DROP when it enables forwarding.
        tables iptables -P FORWARD ACCEPT </dev/null
    fi
    for link in $(new_links); do
        ip link delete "$link" </dev/null
    done
fi
other_engine_installed() { other_engine_runs || command -v dockerd >/dev/null || command -v containerd >/dev/null; }

# Clean up after Kubernetes: the mounts, logs and network namespaces of pods, links, and packet filter rules.
mounts_below() { awk -v prefix="$1/" 'index($2, prefix) == 1 {print $2}' /proc/self/mounts | sort -r; }
# A volume may be a bind mount from the same file system, which `rm --one-file-system` would enter. So the release
# stops before it deletes anything if a mount remains.
unmount_below() {
    # The kernel escapes a space in a path as `\040`. Private mounts keep an unmount from reaching the volume's source.
    for command in 'mount --make-private' 'umount -l'; do
        mounts_below "$1" | sed 's/\\/\\0/g' | while read -r mount; do
            $command "$(printf %b "$mount")" 2>/dev/null
        done
    done
    if [ -n "$(mounts_below "$1")" ]; then
        echo "failed to unmount $(mounts_below "$1" | head -n 1); unmount it and try again" >&2
        exit 1
    fi
}
# Castrum's kubelet has stopped, so one that runs belongs to the host's owner.
if [ -e /opt/castrum/active/kubelet ] && ! grep -qsx kubelet /proc/[0-9]*/comm; then
    [ ! -d /run/systemd/system ] || systemctl stop kubepods.slice </dev/null 2>/dev/null
    for directory in /var/lib/kubelet/pods /var/lib/kubelet/plugins /run/containerd/io.containerd.grpc.v1.cri \
        /run/containerd/io.containerd.runtime.v2.task/k8s.io; do
        unmount_below "$directory"
    done
    for directory in /var/lib/kubelet /var/log/pods /var/log/containers /var/log/kubernetes; do
        if is_new folders "$directory"; then
            unmount_below "$directory"
            rm -rf --one-file-system "$directory"
        fi
    done
    for link in cni0 vxlan0; do
        if [ -e "/sys/class/net/$link" ] && is_new links "$link"; then ip link delete "$link" </dev/null; fi
    done
    # The address of the node's DNS server.
    ip -o address show to 169.254.20.10 | while read -r _ link _ address _; do
        ip address delete "$address" dev "$link"
    done
    chains=KUBE
    # Podman and nerdctl use the same CNI plugins, and so the same names.
    if ! command -v podman >/dev/null && ! command -v nerdctl >/dev/null; then
        chains='KUBE|CNI'
        for namespace in /run/netns/cni-*; do
            if [ -e "$namespace" ] && is_new folders "$namespace"; then ip netns delete "${namespace##*/}"; fi
        done
        for directory in /etc/cni /opt/cni /var/lib/cni; do
            ! is_new folders "$directory" || rm -rf --one-file-system "$directory"
        done
    fi
    rm -rf /etc/cni/net.d/10-castrum.* /run/castrum-ipam /run/castrum-kubectl
    for family in iptables ip6tables; do
        # Keep the table headers, delete each jump to one of the chains from another chain, and flush and delete the chains.
        bundled netfilter xtables-nft-multi "$family-save" </dev/null | awk -v ours="($chains)-" '
            /^\*/ { print; deleted = "" }
            $1 ~ "^:" ours { print $1, "- [0:0]"; deleted = deleted "-X " substr($1, 2) "\n" }
            $1 == "-A" && $2 !~ "^" ours && $0 ~ " -[jg] " ours { sub(/^-A/, "-D"); print }
            $1 == "COMMIT" { print deleted "COMMIT" }
        ' | bundled netfilter xtables-nft-multi "$family-restore" --noflush
    done
    bundled netfilter nft list tables </dev/null | grep -E ' (castrum|kube-proxy)$' | sed 's/^/delete /' |
        bundled netfilter nft -f -
    if [ "$(before forward)" = 0 ] && ! other_engine_installed; then
        echo 0 >/proc/sys/net/ipv4/ip_forward
    fi
fi

if [ -e /opt/castrum/active/containerd ] && ! other_engine_installed; then
    for directory in /etc/docker /var/lib/docker /run/docker /run/containerd; do
        if is_new folders "$directory"; then
            unmount_below "$directory"
            rm -rf --one-file-system "$directory"
        fi
    done
fi

# Unmount the deepest mounts first, and repeat for stacked mounts. A disk that the operator mounted on one of Castrum's
# top-level directories is emptied but stays mounted.
directories='/opt/castrum /var/lib/castrum /var/log/castrum /run/castrum'
for attempt in 1 2 3; do
    awk '{print $2}' /proc/self/mounts | grep -E "$ours" | sort -r | while read -r mount; do
        case " $directories " in *" $mount "*) continue ;; esac
        umount "$mount" 2>/dev/null || umount -l "$mount"
    done
done

failed=
for directory in $directories; do
    if awk '{print $2}' /proc/self/mounts | grep -qxF "$directory"; then
        find "$directory" -xdev -mindepth 1 -delete || failed=yes
        [ "$directory" != /var/lib/castrum ] || [ -z "$(before mode)" ] || chmod "$(before mode)" "$directory"
    else
        rm -rf --one-file-system "$directory" || failed=yes
    fi
done
# The node agent gives this full name to the accounts that it creates.
for account in $(awk -F: '$5 == "castrum component" {print $1}' /etc/passwd); do
    userdel "$account" </dev/null || failed=yes
    ! grep -q "^$account:" /etc/group || groupdel "$account" </dev/null
done
if [ -n "$failed" ]; then
    echo "some of Castrum's files or accounts could not be removed" >&2
    exit 1
fi
rm -rf /etc/castrum
echo removed
