#!/bin/sh
# Process 1 of the imager, in an initramfs from initramfs-tools. It never exits, because the kernel would panic.
export PATH=/sbin:/usr/sbin:/bin:/usr/bin

mkdir -p /dev /proc /sys /run
mount -t devtmpfs devtmpfs /dev
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs tmpfs /run
if [ -d /sys/firmware/efi ]; then
    modprobe efivarfs
    mount -t efivarfs efivarfs /sys/firmware/efi/efivars
fi

echo "castrum-imager: loading drivers"
SYSTEMD_LOG_LEVEL=warning /lib/systemd/systemd-udevd --daemon --resolve-names=never
udevadm trigger --type=subsystems --action=add
udevadm trigger --type=devices --action=add
udevadm settle

# The console is the serial port. The copy is for the screen.
/castrum-imager boot 2>&1 | tee /dev/tty0

while :; do sleep 3600; done
