# Prints `KEY VALUE` lines about the host, and changes nothing. The arguments are programs such as `program:ip`, ports
# such as `tcp:2379`, conflict signs such as `unit:x.service`, and the subjects of `measure_resources`.
export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"
[ -d /run/systemd/system ] || echo 'lacks systemd'
[ "$(uname -s)" = Linux ] || echo 'lacks Linux'

# An active firewall, the ranges for which it allows everything, and its open and rate-limited ports.
if grep -qisE '^ENABLED="?yes' /etc/ufw/ufw.conf && command -v ufw >/dev/null; then
    echo 'ufw active'
    ! grep -qE '^DEFAULT_FORWARD_POLICY="?ACCEPT' /etc/default/ufw || printf '%s 0.0.0.0/0\n' ufw-forward ufw-forward-to
    # ufw stores a rule as ACTION PROTOCOL PORT DESTINATION SOURCE-PORT SOURCE DIRECTION.
    everything='allow any any 0.0.0.0/0 any ([0-9./]+) in( .*)?$'
    sed -nE "s,^### tuple ### $everything,ufw-input \1,p; s,^### tuple ### route:$everything,ufw-forward \1,p" /etc/ufw/user.rules
    sed -nE 's|^### tuple ### route:allow any any ([0-9./]+) any 0.0.0.0/0 in( .*)?$|ufw-forward-to \1|p
        s|^### tuple ### allow[^ ]* ([a-z]+) ([0-9:,]+) .* in([_ ].*)?$|ufw-port \2/\1|p
        s|^### tuple ### limit[^ ]* ([a-z]+) ([0-9:,]+) .* in([_ ].*)?$|ufw-port \2/\1 limit|p' /etc/ufw/user.rules
    ! grep -qE '^DEFAULT_INPUT_POLICY="?ACCEPT' /etc/default/ufw || printf '%s\n' 'ufw-input 0.0.0.0/0' 'ufw-port 1:65535/any'
fi
if systemctl is-active --quiet firewalld.service 2>/dev/null; then
    link=$(awk '$2 == "00000000" {print $1; exit}' /proc/net/route)
    zone=$(firewall-cmd --get-zone-of-interface="${link:-lo}" 2>/dev/null) || zone=$(firewall-cmd --get-default-zone)
    echo "firewalld-zone $zone"
    firewall-cmd --zone="$zone" --list-all | sed -nE 's|.* port="([0-9-]+)" protocol="([a-z]+)" accept.*|\1/\2|p
        s|^ *ports:||p; /^ *services:/ { s| http\b| 80/tcp|; s| https\b| 443/tcp|; p }' | xargs -r -n 1 echo firewalld-port
    firewall-cmd --zone=trusted --list-sources | xargs -r -n 1 echo firewalld-trusted
fi </dev/null

# On a claimed host, the remaining checks would find the cluster's own components.
if [ -e /etc/castrum/owner ]; then
    echo 'claimed by'
    cat /etc/castrum/owner
    exit 0
fi

# shellcheck disable=SC2046 # Each program is one word.
describe_platform $(printf '%s\n' "$@" | sed -n 's/^program://p')
find_conflicts "$@"
measure_resources / "$@"
echo "clock $(date +%s%3N)"
# The mean time of a synchronous write like those of etcd's log. The file loses its name at once, so nothing remains.
for subject; do
    case $subject in disk:*/etcd) (
        file=$(mktemp -p "$(nearest_directory "${subject#disk:}")") && exec 3>"$file" && rm "$file" || exit
        start=$(date +%s%3N)
        dd if=/dev/zero bs=2300 count=20 oflag=dsync of=/proc/self/fd/3 && echo "fsync-ms $((($(date +%s%3N) - start) / 20))"
    ) 2>/dev/null ;; esac
done
# Releasing the host deletes these paths, so they must not contain existing files.
find /opt/castrum /var/lib/castrum /var/log/castrum /etc/systemd/system/castrum-* ! -type d -printf 'file %p\n' -quit 2>/dev/null
# VPNs such as Tailscale and WireGuard keep their routes in tables of their own.
ip -4 -oneline route show table all 2>/dev/null | sed 's/^/route /'
# Each socket table is read once, because the kernel scans all its buckets. The state is 0A for a TCP listener, 07 for UDP.
for protocol in tcp udp; do
    cat "/proc/net/$protocol" "/proc/net/${protocol}6" 2>/dev/null | awk -v protocol="$protocol" -v arguments="$*" '
        $4 == (protocol == "tcp" ? "0A" : "07") { sub(".*:", "", $2); bound[$2] = 1 }
        END {
            count = split(arguments, words, " ")
            for (i = 1; i <= count; i++)
                if (sub("^" protocol ":", "", words[i]) && sprintf("%04X", words[i] + 0) in bound) print "port " words[i] "/" protocol
        }'
done
exit 0
