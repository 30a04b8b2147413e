#!/bin/sh
# bootable.sh ROOT vm|metal: adds an initramfs, boot loaders and name resolution to a node image.
set -eu
root=$1 target=$2

# Grow the root partition and its file system to the size of the disk.
sed -i 's/^ - write-files$/&\n - growpart\n - resizefs/' "$root/etc/cloud/cloud.cfg.d/90_castrum.cfg"
ln -sf /run/systemd/resolve/resolv.conf "$root/etc/resolv.conf"
# Unlike a container, a machine has a console to log in at.
rm "$root/etc/systemd/system-generators/systemd-getty-generator" "$root/etc/systemd/system/getty@tty1.service"

# Cloud-init names the network interfaces once, and configures them by name. If udev renamed one afterwards, as it does on a slow
# or busy machine, the node would have no network.
dropin="$root/etc/systemd/system/cloud-init-local.service.d"
mkdir -p "$dropin"
printf '[Unit]\nAfter=systemd-udev-trigger.service\n\n[Service]\nExecStartPre=-udevadm settle --timeout=300\n' > "$dropin/udev.conf"

if [ "$target" = vm ]; then
    modules=list
    printf '%s\n' virtio_pci virtio_blk virtio_scsi sd_mod ext4 crc32c > "$root/etc/initramfs-tools/modules"
else
    # `most` includes the storage and network drivers. The imager may also need a VLAN.
    modules=most
    echo 8021q > "$root/etc/initramfs-tools/modules"
fi
printf 'MODULES=%s\nCOMPRESS=zstd\nCOMPRESSLEVEL=3\nRESUME=none\n' "$modules" > "$root/etc/initramfs-tools/conf.d/castrum"
kernel=$(ls "$root/lib/modules")
rm -f "$root/boot/initrd.img-$kernel"
chroot "$root" env -u INITRD update-initramfs -c -k "$kernel" >/dev/null
ln -sf "boot/initrd.img-$kernel" "$root/initrd.img"

# The root partition is the one that GRUB was loaded from, so other disks with the same image do not matter.
# Kernel packages keep the two symbolic links up to date. Without `no_timer_check`, a virtual machine on a busy host can
# panic at boot.
mkdir -p "$root/boot/grub"
cat > "$root/boot/grub/grub.cfg" <<'CFG'
probe --set=partuuid --part-uuid $root
linux /vmlinuz root=PARTUUID=$partuuid rw no_timer_check console=tty0 console=ttyS0,115200 loglevel=4
initrd /initrd.img
boot
CFG

grub() { chroot "$root" grub-mkimage "$@" normal linux; }
if [ -d "$root/usr/lib/grub/arm64-efi" ]; then
    sed -i s/ttyS0/ttyAMA0/ "$root/boot/grub/grub.cfg"
    grub -O arm64-efi -o /boot/grub/disk.efi -p '(,gpt3)/boot/grub' part_gpt ext2 probe gzio
    exit
fi

printf 'search --set=root --file /castrum-imager\nset prefix=($root)/boot/grub\n' > "$root/tmp/cd.cfg"
grub -O i386-pc -o /boot/grub/core.img -p '(,gpt3)/boot/grub' biosdisk part_gpt ext2 probe
grub -O x86_64-efi -o /boot/grub/disk.efi -p '(,gpt3)/boot/grub' part_gpt ext2 probe efi_gop
grub -O i386-pc-eltorito -o /boot/grub/cd.img -p /boot/grub biosdisk iso9660
grub -O x86_64-efi -o /boot/grub/cd.efi -p /boot/grub -c /tmp/cd.cfg iso9660 search efi_gop
cp "$root/usr/lib/grub/i386-pc/boot.img" "$root/boot/grub/"
rm "$root/tmp/cd.cfg"
