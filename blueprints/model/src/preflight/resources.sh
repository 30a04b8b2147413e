# measure_resources ROOT SUBJECT...: prints `measured SUBJECT NUMBER...` lines about the machine whose files are below ROOT.
# A subject is `cpus`, `memory`, `disk:DIRECTORY` or a kernel requirement; others are skipped. Changes nothing.
# The `ssh` provider runs it before it claims a machine, and the node agent before it installs anything.
has_module() {
    [ ! -d "$root/sys/module/$1" ] || return 0
    lists=$root/lib/modules/$(uname -r)/modules
    ! grep -qE "^([^:]*/)?$(echo "$1" | sed 's/_/[-_]/g')\.ko" "$lists.builtin" "$lists.dep" || return 0

    # A built-in feature's option has the module's name, with one exception (Linux, net/bridge/Makefile).
    option=$(echo "$1" | sed 's/^br_netfilter$/bridge_netfilter/')
    { cat "$root/boot/config-$(uname -r)"; zcat "$root/proc/config.gz"; } | grep -qixE "CONFIG_$option(_FS)?=y"
}
nearest_directory() {
    if [ -d "$1" ]; then echo "$1"; else nearest_directory "$(dirname "$1")"; fi
}
measure() {
    case $1 in
    cpus) nproc ;;
    # The total in KiB, then a container's limit in bytes.
    memory) sed -n 's/^MemTotal: *\([0-9]*\).*/\1/p' "$root/proc/meminfo" && cat "$root/sys/fs/cgroup/memory.max" ;;
    disk) directory=$(nearest_directory "$root$2") && stat -L -c %d "$directory" && stat -f -c '%a %S %c %d' "$directory" ;;
    filesystem) if grep -qw "$2" "$root/proc/filesystems" || has_module "$2"; then echo 1; else echo 0; fi ;;
    module) if has_module "$2"; then echo 1; else echo 0; fi ;;
    # The file is missing if the machine uses cgroup v1.
    cgroup) if grep -qw "$2" "$root/sys/fs/cgroup/cgroup.controllers"; then echo 1; else echo 0; fi ;;
    sysctl) cat "$root/proc/sys/$(echo "${2%>=*}" | tr . /)" ;;
    esac
}
measure_resources() {
    root=${1%/}
    shift
    for subject; do
        case ${subject%%:*} in cpus | memory | disk | filesystem | module | cgroup | sysctl) ;; *) continue ;; esac
        echo "measured $subject $(measure "${subject%%:*}" "${subject#*:}" </dev/null 2>/dev/null | tr '\n' ' ')"
    done
}
