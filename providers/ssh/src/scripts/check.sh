# Prints one preflight failure per line. Arguments: the cluster, then programs such as `program:ip`, ports such as
# `tcp:2379` and conflict signs such as `unit:x.service`.
[ -d /run/systemd/system ] || echo systemd
[ "$(uname -s)" = Linux ] || echo linux
cluster=$1
shift
# On a machine that this cluster already owns, its own components use the ports.
if grep -qs "^castrum-cluster=$cluster\$" /etc/castrum/owner; then exit 0; fi
# The claim refuses a machine of another cluster, with a better message than these.
if [ ! -e /etc/castrum/owner ]; then
    describe_platform $(printf '%s\n' "$@" | sed -n 's/^program://p')
    find_conflicts "$@"
    # Releasing the host deletes these paths, so they must not contain existing files.
    find /opt/castrum /var/lib/castrum /var/log/castrum /etc/systemd/system/castrum-* ! -type d -printf 'file %p\n' -quit 2>/dev/null
fi
for port; do
    case $port in tcp:*) listens=0A ;; udp:*) listens=07 ;; *) continue ;; esac
    hex=$(printf ':%04X' "${port#*:}")
    cat "/proc/net/${port%:*}" "/proc/net/${port%:*}6" 2>/dev/null |
        awk -v port="$hex\$" -v listens="$listens" '$2 ~ port && $4 == listens { found = 1 } END { exit !found }' &&
        echo "port $port"
done
exit 0
