#!/bin/sh
# metal.sh ROOT: selects additional contents for the initramfs of physical servers. Runs before bootable.sh.
set -eu
root=$1

# By default, the initramfs may get microcode only for the build machine's CPU.
printf 'IUCODE_TOOL_INITRAMFS=early\nIUCODE_TOOL_SCANCPUS=no\n' >> "$root/etc/default/intel-microcode"
echo AMD64UCODE_INITRAMFS=early >> "$root/etc/default/amd64-microcode"

hook=$root/etc/initramfs-tools/hooks/castrum-imager
cat > "$hook" <<'HOOK'
#!/bin/sh
# Castrum's imager runs in this initramfs, and creates a UEFI boot entry.
[ "$1" != prereqs ] && program=$(command -v efibootmgr) || exit 0
. /usr/share/initramfs-tools/hook-functions
copy_exec "$program"
manual_add_modules efivarfs
HOOK
chmod 755 "$hook"
