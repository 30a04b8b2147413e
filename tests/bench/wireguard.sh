#!/bin/bash
# wireguard.sh PID PID REPEATS: runs iperf3 between the pods with these processes, and through a hand-made tunnel, in turns.
# Each output line has both rates in Mbit/s. That tunnel has the nodes' own WireGuard, and no routes, rules or pods around it.
set -euo pipefail
client=$1 server=$2 repeats=$3
programs=/opt/castrum/active/wireguard/store/usr/bin
node=$(awk '/^PPid/ { print $2 }' "/proc/$client/status")

trap 'kill $(jobs -p) 2>/dev/null' EXIT
unshare --net sleep infinity &
near=$!
unshare --net sleep infinity &
far=$!
sleep 1

# Both tunnels cross the same bridge, which stands for the network between two machines.
address=$(nsenter --target "$node" --net hostname -I | cut -d' ' -f1)
bridge=$(ip route get "$address" | awk '{ print $3; exit }')
for end in $near $far; do
    ip link add "bench$end" master "$bridge" up type veth peer name wire netns "$end"
done

# in_node PID COMMAND...: runs a program of the node in the network of that process.
in_node() { nsenter --target "$node" --mount --root --net="/proc/$1/ns/net" "${@:2}"; }
declare -A keys
for end in $near $far; do keys[$end]=$(in_node "$end" $programs/wg genkey); done

# connect PID NUMBER OTHER_PID OTHER_NUMBER
connect() {
    local device=bench$2 peer
    peer=$(in_node "$1" $programs/wg pubkey <<<"${keys[$3]}")
    if ! in_node "$1" ip link add "$device" type wireguard 2>/dev/null; then
        WG_PROCESS_FOREGROUND=1 nice -n -10 nsenter --target "$node" --mount --root --net="/proc/$1/ns/net" $programs/wireguard-go "$device" >&2 &
        sleep 1
    fi

    in_node "$1" sh -ec "
        cat >/run/$device.key
        $programs/wg set $device listen-port 51820 private-key /run/$device.key peer $peer endpoint 198.18.0.$4:51820 allowed-ips 0.0.0.0/0
        ip address add 198.18.0.$2/24 dev wire; ip link set wire up
        ip address add 198.18.1.$2/24 dev $device; ip link set $device mtu 1420 up" <<<"${keys[$1]}"
}
connect $near 1 $far 2
connect $far 2 $near 1

for end in "$server" $far; do
    nsenter --target "$end" --net iperf3 --server >/dev/null &
done
sleep 1

pod_address=$(nsenter --target "$server" --net hostname -I | cut -d' ' -f1)
rate() { nsenter --target "$1" --net iperf3 --client "$2" --connect-timeout 5000 --time 5 --omit 1 --format m | awk '/receiver/ { print $7 }'; }
for _ in $(seq "$repeats"); do
    echo "$(rate "$client" "$pod_address") $(rate $near 198.18.1.2)"
done
