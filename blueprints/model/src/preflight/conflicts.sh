# find_conflicts SIGN...: prints `conflict SIGN` for each sign that is present on this machine. Changes nothing.
# The `ssh` provider runs it before it claims a machine, and the node agent before it installs anything.
has_sign() {
    case $1 in
    unit) systemctl is-active --quiet "$2" || systemctl is-enabled "$2" | grep -q '^enabled' ;;
    # Only a socket that a process has bound: a stale file does no harm. /var/run is a link to /run.
    socket) awk '{ sub("^/var/run/", "/run/", $8); print $8 }' /proc/net/unix | grep -qxF -e "$2" -e "$(readlink -m "$2")" ;;
    interface) grep -q "^ *$2:" /proc/net/dev ;;
    # The node agent gives this full name to the accounts that it creates.
    account) getent passwd "$2" | cut -d: -f5 | grep -qvxF 'castrum component' ;;
    data) find -H "$2" ! -type d ! -empty -print -quit | grep -q . ;;
    chain) (PATH=$PATH:/usr/sbin:/sbin; iptables-nft-save; iptables-legacy-save) | grep -q "^:$2 " ;;
    # The columns are the local address, the remote address, and the state: 0A for a TCP listener, 07 for UDP.
    wildcard-port) grep -qE ": 0+:$(printf %04X "$2") 0+:0000 0[7A] " /proc/net/tcp /proc/net/udp /proc/net/tcp6 /proc/net/udp6 ;;
    *) false ;;
    esac
}
find_conflicts() {
    # Once components are installed, the signs are their own.
    [ -z "$(ls /opt/castrum/active/ 2>/dev/null)" ] || return 0

    # One call usually rules out all units.
    units=$(printf '%s\n' "$@" | sed -n 's/^unit://p')
    # shellcheck disable=SC2086 # Each unit is one word.
    states=$(systemctl show --property=ActiveState,UnitFileState $units </dev/null 2>/dev/null) || states=unknown
    case $states in unknown | *=active* | *=reloading* | *=refreshing* | *=enabled*) absent= ;; *) absent=unit ;; esac

    for sign; do
        [ "${sign%%:*}" != "$absent" ] || continue
        if has_sign "${sign%%:*}" "${sign#*:}" </dev/null 2>/dev/null; then echo "conflict $sign"; fi
    done
}
