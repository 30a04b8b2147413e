#!/bin/sh
# Run by udhcpc, which passes the lease in the environment.
set -e
[ "$1" = bound ] || exit 0
ip address add "$ip/${mask:-24}" dev "$interface"
[ -z "$router" ] || ip route add default via "${router%% *}" dev "$interface"
