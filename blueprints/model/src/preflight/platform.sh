# describe_platform PROGRAM...: prints `platform KEY VALUE` lines about this machine. Changes nothing.
# The `ssh` provider runs it before it claims a machine, and the node agent before it installs anything.
describe_platform() {
    echo "platform machine $(uname -m)"
    echo "platform $(systemctl --version 2>/dev/null | head -n 1)"
    echo "platform $(getconf GNU_LIBC_VERSION 2>/dev/null)"
    for program; do
        # Container runtimes load an AppArmor profile only if the kernel has AppArmor enabled.
        [ "$program" != apparmor_parser ] || [ -d /sys/kernel/security/apparmor ] || continue
        (PATH=$PATH:/usr/sbin:/sbin && command -v "$program" >/dev/null) || echo "platform missing $program"
    done
}
