#!/bin/sh
# Runs on a test host. Applies the settings that guides for a new server and the CIS benchmarks have in common.
set -eu

cat >/etc/ssh/sshd_config.d/10-hardening.conf <<'CONFIG'
PasswordAuthentication no
PermitRootLogin prohibit-password
AllowAgentForwarding no
AllowTcpForwarding no
MaxSessions 2
X11Forwarding no
MaxAuthTries 3
LoginGraceTime 30
ClientAliveInterval 15
ClientAliveCountMax 3
Banner /etc/issue.net
CONFIG
systemctl reload ssh

echo 'session optional pam_umask.so umask=0027' | tee -a /etc/pam.d/common-session >>/etc/pam.d/common-session-noninteractive
echo 'Defaults use_pty, umask=0027' >/etc/sudoers.d/hardening

cat >/etc/sysctl.d/99-hardening.conf <<'CONFIG'
net.ipv4.ip_forward = 0
net.ipv4.conf.*.rp_filter = 1
net.ipv4.conf.all.rp_filter = 1
net.ipv4.conf.*.accept_redirects = 0
net.ipv4.conf.*.send_redirects = 0
net.ipv4.conf.*.accept_source_route = 0
net.ipv4.icmp_echo_ignore_broadcasts = 1
net.ipv4.tcp_syncookies = 1
net.ipv6.conf.*.accept_redirects = 0
CONFIG
/usr/lib/systemd/systemd-sysctl --prefix=net

for directory in /tmp /var/tmp /dev/shm; do
    mountpoint --quiet "$directory" || mount --bind "$directory" "$directory"
    mount -o remount,bind,nodev,nosuid,noexec "$directory"
done
mount -o remount,hidepid=invisible /proc

mkdir -p /etc/systemd/resolved.conf.d
printf '[Resolve]\nLLMNR=no\nMulticastDNS=no\n' >/etc/systemd/resolved.conf.d/hardening.conf
systemctl restart systemd-resolved
