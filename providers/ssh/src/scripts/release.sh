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
tables() {
    engine=/opt/castrum/active/docker/store
    [ -x "$engine/usr/sbin/xtables-nft-multi" ] || return 0
    LD_LIBRARY_PATH=$engine/usr/lib/x86_64-linux-gnu XTABLES_LIBDIR=$engine/usr/lib/x86_64-linux-gnu/xtables \
        "$engine/usr/sbin/xtables-nft-multi" "$@"
}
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
if [ -e /opt/castrum/active/containerd ] && ! other_engine_installed; then
    for directory in /etc/docker /var/lib/docker /run/docker /run/containerd; do
        ! is_new folders "$directory" || rm -rf --one-file-system "$directory"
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
