#!/bin/sh
# bullseye.sh ROOT container|vm|metal: configures the network on Debian 11, whose cloud-init cannot write networkd files.
set -eu
root=$1 target=$2

if [ "$target" = container ]; then
    # The netplan renderer needs udev, which a container does not have.
    renderer=eni
    chroot "$root" systemctl disable systemd-networkd >/dev/null 2>&1
else
    renderer=netplan
    ln -sf /dev/null "$root/etc/systemd/system/networking.service"
    chroot "$root" systemctl enable systemd-resolved >/dev/null 2>&1
fi
echo "system_info: {network: {renderers: [$renderer]}}" > "$root/etc/cloud/cloud.cfg.d/91_castrum_network.cfg"
# This module exists only since cloud-init 21.4.
sed -i '/write-files-deferred/d' "$root/etc/cloud/cloud.cfg.d/90_castrum.cfg"
