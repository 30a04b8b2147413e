#!/bin/bash
# volume-pool.sh PID xfs|ext4 SIZE: mounts a new file system for the volumes of the `local` node whose init process is PID.
# The kernel frees the device and its file when the node stops.
set -euo pipefail
image=$(mktemp --tmpdir=/var/tmp)
trap 'rm "$image"' EXIT
truncate --size="$3" "$image"
"mkfs.$2" -q "$image"

device=$(losetup --find --show "$image")
trap 'rm "$image"; losetup --detach "$device"' EXIT
cp --archive "$device" "/proc/$1/root/dev/pool"
nsenter --target "$1" --all --root --wdns=/ mount --types "$2" /dev/pool /var/lib/castrum/volume-data
