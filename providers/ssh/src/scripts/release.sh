# release CLUSTER RESOURCE: removes Castrum from the host. The owner label is removed last, so that an interrupted
# release can be resumed. Prints the outcome, and after a refusal also the label.
set -u
owner=/etc/castrum/owner
PATH=$PATH:/usr/sbin:/sbin

if [ ! -e "$owner" ]; then
    echo absent
    exit 0
fi
if ! grep -qxF "castrum-cluster=$1" "$owner" || ! grep -qxF "castrum-resource=$2" "$owner"; then
    echo refused
    cat "$owner"
    exit 0
fi

# before KIND, was KIND VALUE: read the state that claim.sh recorded.
before() { sed -n "s/^$1 //p" /etc/castrum/before 2>/dev/null; }
was() { grep -qsxF "$1 $2" /etc/castrum/before; }
runs() { grep -qsxE "$1" /proc/[0-9]*/comm; }

remove_units() {
    if [ -d /run/systemd/system ]; then
        systemctl list-units --all --plain --no-legend --full 'castrum-*' | awk '{print $1}' | xargs -r systemctl stop
    fi
    rm -rf /etc/systemd/system/castrum-* /etc/systemd/system/*.wants/castrum-* /run/systemd/system/castrum-*
    if [ -d /run/systemd/system ]; then
        systemctl daemon-reload
        systemctl reset-failed 'castrum-*' 2>/dev/null
    fi
}

# Prints the processes that outlived their units: executables in Castrum's directories, and containers whose root is
# mounted from its data directory. A process that shares the host's root is never a container.
own_processes() {
    root=$(stat -Lc %d:%i /)
    programs=$(readlink -m /opt/castrum)
    data=$(readlink -m /var/lib/castrum)
    for process in /proc/[0-9]*; do
        case $(readlink "$process/exe") in
        "$programs"/* | "$data"/*) ;;
        *)
            [ "$(stat -Lc %d:%i "$process/root" || echo "$root")" != "$root" ] || continue
            awk '$5 == "/"' "$process/mountinfo" | grep -qF -e =/var/lib/castrum/ -e "=$data/" -e " $data/" || continue
            ;;
        esac
        echo "${process#/proc/}"
    done 2>/dev/null
}

kill_processes() {
    for _ in 1 2 3 4 5 6 7 8 9 10; do
        pids=$(own_processes)
        [ -n "$pids" ] || break
        for pid in $pids; do kill -9 "$pid" 2>/dev/null; done
        sleep 0.2
    done
}

new_mounts_below() {
    mount_points | LC_ALL=C sort -r | while IFS= read -r mount; do
        case $mount in "$1"/*) was mount "$mount" || printf '%s\n' "$mount" ;; esac
    done
}

# A volume may be a bind mount from the same file system, which `rm --one-file-system` would enter. So the release stops
# if a mount remains. Private mounts keep an unmount from reaching the volume's source.
unmount_below() {
    real=$(readlink -m "$1")
    # One mount may hide others.
    for _ in 1 2 3; do
        new_mounts_below "$real" | xargs -r -d '\n' -n 1 mount --make-private 2>/dev/null
        new_mounts_below "$real" | xargs -r -d '\n' -n 1 umount -l 2>/dev/null
        [ -n "$(new_mounts_below "$real")" ] || return 0
    done
    echo "failed to unmount $(new_mounts_below "$real" | head -n 1); unmount it and try again" >&2
    exit 1
}

# Empties a directory, except for the subdirectories that existed before the claim, such as `lost+found`.
delete_contents() {
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        if [ -d "$entry" ] && [ ! -L "$entry" ] && was path "$entry"; then
            delete_contents "$entry"
        elif [ -e "$entry" ] || [ -L "$entry" ]; then
            rm -rf --one-file-system "$entry" || failed=yes
        fi
    done
}

# Empties a directory, and deletes it if it is new. The operator's symbolic links and disks stay in place.
clear_directory() {
    real=$(readlink -e "$1") || return 0
    unmount_below "$real"
    delete_contents "$real"

    # The kubelet mounts its directory on itself, unless the parent mount is shared.
    if ! was mount "$real" && [ "$(stat -c %d "$real")" = "$(stat -c %d "$real/..")" ]; then
        umount "$real" 2>/dev/null
    fi
    if was path "$real"; then
        before mode | while read -r mode path; do [ "$path" != "$real" ] || chmod "$mode" "$real"; done
    elif ! mount_points | grep -qxF "$real"; then
        rmdir "$real" || failed=yes
    fi
}

# Other software uses the same directories, so their files are the node's only if there were none before the claim.
clear_if_unused() { ! was unused "$(readlink -m "$1")" || clear_directory "$1"; }
remove_if_new_and_empty() { was path "$(readlink -m "$1")" || rmdir "$1" 2>/dev/null; }

# restore_sysctl PATH VALUE
restore_sysctl() {
    # The host's owner may have started a container engine or virtual machines since the claim.
    case $1 in */ip_forward | */forwarding) ! runs 'dockerd|containerd|conmon|libvirtd' || return 0 ;; esac
    [ ! -e "/proc/sys/$1" ] || [ "$(cat "/proc/sys/$1")" = "$2" ] || echo "$2" >"/proc/sys/$1"
}

# netfilter PROGRAM ARGUMENT...: runs a packet filter program from Castrum's bundle.
netfilter() {
    store=/opt/castrum/active/netfilter/store
    program=$store/usr/sbin/$1
    wrapper=/opt/castrum/active/netfilter/config/$1
    [ ! -x "$wrapper" ] || program=$wrapper
    shift
    XTABLES_LIBDIR=$store/usr/lib/$(uname -m)-linux-gnu/xtables "$program" "$@"
}

# remove_rules PREFIXES: deletes Castrum's nftables tables, and the iptables chains with these prefixes.
remove_rules() {
    for family in iptables ip6tables; do
        # Keep the table headers, delete each jump to one of the chains from another chain, and flush and delete the chains.
        netfilter xtables-nft-multi "$family-save" | awk -v ours="($1)-" '
            /^\*/ { print; deleted = "" }
            $1 ~ "^:" ours { print $1, "- [0:0]"; deleted = deleted "-X " substr($1, 2) "\n" }
            $1 == "-A" && $2 !~ "^" ours && $0 ~ " -[jg] " ours { sub(/^-A/, "-D"); print }
            $1 == "COMMIT" { print deleted "COMMIT" }
        ' | netfilter xtables-nft-multi "$family-restore" --noflush
    done
    netfilter nft list tables | grep -E ' (castrum|castrum-firewall|castrum-.*hand-over|castrum-policy|castrum-load-balancer|castrum-wireguard|kube-proxy)$' | sed 's/^/delete /' | netfilter nft -f -
}

remove_pods() {
    [ ! -d /run/systemd/system ] || systemctl stop kubepods.slice 2>/dev/null
    if rm /run/systemd/logind.conf.d/zz-castrum.conf 2>/dev/null; then
        rmdir /run/systemd/logind.conf.d 2>/dev/null
        systemctl kill --signal=HUP systemd-logind.service 2>/dev/null
    fi
    for directory in /var/lib/kubelet /run/containerd/io.containerd.grpc.v1.cri \
        /run/containerd/io.containerd.runtime.v2.task/k8s.io; do
        unmount_below "$directory"
    done
    for directory in $KUBERNETES_DIRECTORIES; do clear_if_unused "$directory"; done
    runs containerd || clear_if_unused /run/containerd
    if grep -qsI /opt/castrum/ /usr/local/bin/ctr; then rm /usr/local/bin/ctr; fi

    # A pod's veth pair and route go with its namespace. A namespace that still has processes is another engine's.
    for namespace in /run/netns/cni-*; do
        if [ -e "$namespace" ] && ! was path "$namespace" && [ -z "$(ip netns pids "${namespace##*/}")" ]; then
            ip netns delete "${namespace##*/}"
        fi
    done
    remove_if_new_and_empty /run/netns
}

remove_pod_network() {
    # A closed socket outlives its process, and would send its last data in clear text once the tunnel's rules are gone. Its
    # peer may have left the cluster earlier, so the routes do not tell which sockets these are.
    if [ -e /sys/class/net/castrum-wg ]; then
        ss --kill --tcp state fin-wait-1 state closing state last-ack >/dev/null 2>&1
    fi

    ip link delete castrum-vxlan 2>/dev/null
    ip link delete castrum-wg 2>/dev/null
    rm -f /run/wireguard/castrum-wg.sock
    rmdir /run/wireguard 2>/dev/null
    for priority in 69 71 73 70 72 74; do
        while ip rule delete priority $priority protocol kernel 2>/dev/null; do :; done
    done
    # The route to Services that another network provider needs.
    ip route flush proto 202 metric 4096 2>/dev/null
    # The addresses of the node's DNS server.
    ip address flush dev lo label lo:castrum 2>/dev/null
    ip address delete 169.254.20.10/32 dev lo 2>/dev/null

    # A plugin under its standard name is Castrum's only if it is a hard link to Castrum's copy.
    for plugin in /opt/cni/bin/castrum-*; do
        [ ! -f "$plugin" ] || find /opt/cni/bin/ -maxdepth 1 -samefile "$plugin" ! -name 'castrum-*' -delete
    done
    rm -f /opt/cni/bin/castrum-* /etc/cni/net.d/10-castrum.* /var/lib/cni/results/castrum-*
    for directory in /opt/cni/bin /opt/cni; do remove_if_new_and_empty "$directory"; done

    # Podman and nerdctl use the same CNI plugins, and so the same chains and directories.
    if command -v podman >/dev/null || command -v nerdctl >/dev/null; then
        remove_rules KUBE
        for directory in $CNI_DIRECTORIES; do remove_if_new_and_empty "$directory"; done
    else
        remove_rules 'KUBE|CNI'
        for directory in $CNI_DIRECTORIES; do clear_if_unused "$directory"; done
    fi
}

failed=
# The shell reads this script from its standard input, which no command may consume.
{
    remove_units
    kill_processes
    for original in /var/lib/castrum/original-sysctls/*; do
        [ ! -s "$original" ] || restore_sysctl "$(basename "$original" | tr . /)" "$(cat "$original")"
    done

    # Castrum's kubelet has stopped, so one that runs belongs to the host's owner.
    if [ -e /opt/castrum/active/netfilter ] && ! runs 'kubelet|k3s.*|kubelite'; then
        # This comes before the rules, one of which guards the loopback services while `route_localnet` is 1 (CVE-2020-8558).
        before sysctl | while read -r name value; do restore_sysctl "$name" "$value" || exit 1; done || exit 1
        remove_pods
        remove_pod_network
    fi

    for path in /run/castrum /run/castrum-*; do
        was path "$path" && continue
        if [ -d "$path" ] && [ ! -L "$path" ]; then clear_directory "$path"; else rm -f "$path"; fi
    done
    for directory in $OWN_DIRECTORIES; do
        # Preflight refuses a link here, so its target is a directory that Castrum has never inspected.
        if [ -L "$directory" ]; then rm "$directory"; else clear_directory "$directory"; fi
    done
} </dev/null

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
