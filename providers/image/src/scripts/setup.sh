#!/bin/sh
# setup.sh ROOT: turns a minimal Debian into a node image.
set -eu
root=$1

# User data comes from the NoCloud seed directory. Modules that need a cloud, a package archive or a console are
# omitted. Each stage pays for a Python startup, so the modules of the `config` stage run at the start of `final`.
cat > "$root/etc/cloud/cloud.cfg.d/90_castrum.cfg" <<'CFG'
datasource_list: [NoCloud, None]
cloud_init_modules:
 - seed_random
 - bootcmd
 - write-files
 - mounts
 - set_hostname
 - update_hostname
 - update_etc_hosts
 - ca-certs
 - users-groups
 - ssh
cloud_config_modules: []
cloud_final_modules:
 - ssh-import-id
 - locale
 - set-passwords
 - timezone
 - runcmd
 - write-files-deferred
 - scripts-vendor
 - scripts-per-once
 - scripts-per-boot
 - scripts-per-instance
 - scripts-user
 - phone-home
 - final-message
 - power-state-change
CFG
# Since cloud-init 24.3, one process runs all stages and waits for each, so the stage must stay enabled.
[ -e "$root/lib/systemd/system/cloud-init-main.service" ] || ln -s /dev/null "$root/etc/systemd/system/cloud-config.service"

# Enable cloud-init without its generator. systemd's 90 s generator timeout includes time that the node is paused, so a
# node paused during boot might never read its user data. The other generators only slow down each reload.
ln -s /lib/systemd/system/cloud-init.target "$root/etc/systemd/system/multi-user.target.wants/"
mkdir -p "$root/etc/systemd/system-generators"
for generator in cloud-init systemd-getty systemd-gpt-auto systemd-sysv; do
    ln -s /dev/null "$root/etc/systemd/system-generators/$generator-generator"
done

# The bridge has no IPv6 router advertisements, and waiting for one adds twelve seconds to every boot.
dropin="$root/etc/systemd/network/10-cloud-init-eth0.network.d"
mkdir -p "$dropin"
printf '[Network]\nIPv6AcceptRA=no\nLinkLocalAddressing=no\n' > "$dropin/no-ra.conf"
chroot "$root" systemctl enable systemd-networkd >/dev/null 2>&1

for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer fstrim.timer e2scrub_all.timer \
    e2scrub_reap.service man-db.timer motd-news.timer systemd-pstore.service cloud-init-hotplugd.socket \
    getty@tty1.service console-getty.service; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
done

mkdir -p "$root/etc/systemd/journald.conf.d"
printf '[Journal]\nSystemMaxUse=64M\nRuntimeMaxUse=64M\n' > "$root/etc/systemd/journald.conf.d/size.conf"

# Nodes need no DNS server. With a loopback resolver, queries fail immediately instead of timing out.
rm -f "$root/etc/resolv.conf"
echo 'nameserver 127.0.0.1' > "$root/etc/resolv.conf"
: > "$root/etc/fstab"
echo localhost > "$root/etc/hostname"

# Remove per-node identity and traces of the build machine.
rm -f "$root"/etc/ssh/ssh_host_* "$root/var/lib/dbus/machine-id"
: > "$root/etc/machine-id"
rm -rf "$root"/var/lib/cloud/* "$root"/var/log/* "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/*
install -m 644 "$CASTRUM_INPUTS/sources.list" "$root/etc/apt/sources.list"
rm -f "$root/etc/apt/apt.conf.d/99mmdebstrap" "$root/etc/dpkg/dpkg.cfg.d/99mmdebstrap"
mkdir -p "$root/var/log/journal" "$root/var/lib/castrum"
