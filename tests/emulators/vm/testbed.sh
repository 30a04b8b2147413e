#!/bin/bash
# A virtualization host and a rack of servers, in their own network, mount and process namespaces.
#
#   testbed.sh up NAME [OPTION...] [SERVER...]   starts a testbed, and prints its directory
#   testbed.sh run NAME COMMAND...               runs a command inside
#   testbed.sh down NAME                         ends every process inside, and deletes the directory
#
# Inside are libvirtd at qemu:///system with the pool `default`, and the bridge br0 with the address 10.90.0.1/24.
#
#   --dhcp            adds a DHCP server at 10.90.0.2, which leases 10.90.0.200-249 and knows nothing about network boot
#   --uplink          adds outgoing connections to the host's networks, for downloads
#   --kvm             uses KVM instead of emulation
#   --pool-size SIZE  puts the pool on a tmpfs of this size
#   --owner PID       takes the testbed down when this process exits
#
# A SERVER is a powered-off virtual machine on br0, written as NAME[,uefi][,inert][,two-ports][,cpus=N][,memory=MIB][,disks=SIZE+SIZE...].
# An inert server has power and a boot device, but no link to br0, so it boots nothing. See firmware.py.
# The Nth server (1 to 99; NN is N with two digits) has:
#
#   MAC address  52:54:00:90:00:NN, and 52:54:00:90:01:NN for a second port
#   Redfish      https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-0000000000NN
#   IPMI         ipmi://127.0.0.1:PORT, where PORT is 6230 + N
#   disks        $TESTBED/servers/NAME-1.raw with the serial number NAME-1, and so on
#   console      $TESTBED/servers/NAME.console
#
# The BMC user is `admin`. `run` sets BMC_PASSWORD, BMC_CERTIFICATE_SHA256 and TESTBED (the directory, also for logs).
set -euo pipefail
shopt -s nullglob
self=$(realpath "$0")
here=$(dirname "$self")
venv=${CASTRUM_BMC_VENV:-${CARGO_TARGET_DIR:-$here/../../../target}/bmc-venv}

fail() {
    echo "error: $*" >&2
    exit 1
}

# await DESCRIPTION COMMAND...: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + 120))
    until "${@:2}" &>/dev/null; do
        ((SECONDS < deadline)) || fail "$1 did not start"
        sleep 0.1
    done
}

parse_options() {
    dhcp='' uplink='' kvm='' pool_size='' owner='' servers=()
    while (($#)); do
        case $1 in
            --dhcp) dhcp=1 ;;
            --uplink) uplink=1 ;;
            --kvm) kvm=1 ;;
            --pool-size) pool_size=$2 && shift ;;
            --owner) owner=$2 && shift ;;
            -*) fail "unknown option \`$1\`" ;;
            *) servers+=("$1") ;;
        esac
        shift
    done
    ((${#servers[@]} <= 99)) || fail "a testbed has at most 99 servers"
}

## Outside the namespaces

# The supervisor holds this lock while it runs.
is_up() {
    [[ -e $dir/lock ]] && ! flock --nonblock --shared "$dir/lock" true
}

up() {
    parse_options "$@"
    ! is_up || fail "the testbed \`$name\` is up already; run \`$0 down $name\` first"
    python=
    ((${#servers[@]} == 0)) || python=$("$here/../../scripts/venv.sh" "$venv" "$here/requirements.txt")
    rm -rf "$dir"
    mkdir -p "$dir/logs"
    trap 'down' EXIT
    exec 9>"$dir/lock"
    flock 9
    python=$python setsid "$self" supervise "$name" "$@" </dev/null &>"$dir/logs/testbed.log" &
    exec 9>&-
    until [[ -e $dir/ready ]]; do
        is_up || { tail -n 20 "$dir"/logs/* >&2; fail "the testbed \`$name\` did not start"; }
        sleep 0.1
    done
    trap - EXIT
    echo "$dir"
}

supervise() {
    parse_options "$@"
    unshare --net --mount --pid --mount-proc --kill-child "$self" init "$name" "$@" 9>&- &
    local launcher=$! init slirp=
    await "the first process" pgrep --parent $launcher
    init=$(pgrep --parent $launcher)
    echo "$init" >"$dir/pid"
    if [[ $uplink ]]; then
        slirp4netns --configure --mtu 65520 --disable-host-loopback "$init" uplink 9>&- &
        slirp=$!
    fi
    while [[ -d /proc/$launcher && -e $dir/pid && -d /proc/$owner ]]; do sleep 0.2; done
    # The kernel ends all other processes of the namespace, and with them the mounts and the links.
    [[ ! -d /proc/$launcher ]] || kill -KILL "$init" || true
    [[ ! $slirp ]] || kill "$slirp" || true
    wait
    [[ -d /proc/$owner ]] || rm -rf "$dir"
}

down() {
    [[ -e $dir/lock ]] || return 0
    # The supervisor stops when this file is gone. It may not have written the file yet.
    while is_up; do
        rm -f "$dir/pid"
        sleep 0.1
    done
    rm -rf "$dir"
}

run() {
    is_up || fail "the testbed \`$name\` is not up"
    # Castrum keeps the key of each keyring below XDG_CONFIG_HOME.
    export TESTBED=$dir LIBVIRT_DEFAULT_URI=qemu:///system XDG_CONFIG_HOME=$dir/config
    if [[ -e $dir/bmc/password ]]; then
        BMC_PASSWORD=$(<"$dir/bmc/password")
        BMC_CERTIFICATE_SHA256=$(<"$dir/bmc/fingerprint")
        export BMC_PASSWORD BMC_CERTIFICATE_SHA256
    fi
    exec nsenter --target "$(<"$dir/pid")" --net --mount --pid --wdns="$PWD" -- "$@"
}

## Inside the namespaces

init() {
    parse_options "$@"
    export LIBVIRT_DEFAULT_URI=qemu:///system
    cd "$dir"
    mkdir -p pool servers tmp
    mount_private_directories
    start_network
    start_libvirt
    if ((${#servers[@]})); then
        for index in "${!servers[@]}"; do define_server "$(printf %02d $((index + 1)))" "${servers[index]}"; done
        start_bmcs
    fi
    [[ ! $uplink ]] || await "the uplink" ip route get 192.0.2.1
    touch ready
    # As process 1, the shell reaps orphans while it waits.
    sleep infinity
}

mount_private_directories() {
    # The file may be a link into /run.
    local resolver
    resolver=$(realpath -m /etc/resolv.conf)
    mount -t tmpfs -o mode=755 tmpfs /run
    mkdir -p /run/lock /run/cgroup "$(dirname "$resolver")"
    echo "nameserver 10.0.2.3" >resolv.conf
    [[ -e $resolver ]] || touch "$resolver"
    mount --bind resolv.conf "$resolver"
    # A new sysfs lists this namespace's links. The `local` provider still needs the cgroups.
    mount --rbind /sys/fs/cgroup /run/cgroup
    umount --lazy /sys
    mount -t sysfs sysfs /sys
    mount --move /run/cgroup /sys/fs/cgroup
    [[ ! $pool_size ]] || mount -t tmpfs -o "size=$pool_size" tmpfs pool
}

start_network() {
    ip link set lo up
    ip link add br0 address 52:54:00:90:ff:01 type bridge forward_delay 0
    ip address add 10.90.0.1/24 dev br0
    ip link set br0 up
    echo 1 >/proc/sys/net/ipv4/ip_forward
    # A bridge without a port has no carrier. The DHCP server needs its own namespace to leave port 67 free.
    ip netns add neighbor
    ip link add neighbor master br0 up type veth peer name eth0 netns neighbor
    ip -n neighbor address add 10.90.0.2/24 dev eth0
    ip -n neighbor link set eth0 up
    [[ ! $dhcp ]] || ip netns exec neighbor dnsmasq --conf-file=/dev/null --port=0 --pid-file= --user=root --no-ping \
        --dhcp-range=10.90.0.200,10.90.0.249,12h --dhcp-option=option:router,10.90.0.1 --dhcp-ignore-clid \
        --dhcp-leasefile="$dir/leases" --log-dhcp --log-facility="$dir/logs/dhcp.log"
}

start_libvirt() {
    mkdir -p libvirt/{etc,lib,cache} /run/libvirt
    cat >libvirt/etc/qemu.conf <<EOF
user = "root"
group = "root"
security_driver = "none"
cgroup_controllers = []
namespaces = []
EOF
    printf '%s\n' 'auth_unix_ro = "none"' 'auth_unix_rw = "none"' >libvirt/etc/libvirtd.conf
    # libvirtd looks up its default user before it reads qemu.conf.
    { cat /etc/passwd; echo 'libvirt-qemu:x:64055:64055::/:/bin/false'; } >libvirt/passwd
    { cat /etc/group; echo 'libvirt-qemu:x:64055:'; } >libvirt/group
    # libvirt's paths are fixed. Only its own processes see the replacements.
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    kvm=$kvm unshare --mount bash -euc '
        mount --bind libvirt/etc /etc/libvirt
        mount --bind libvirt/passwd /etc/passwd
        mount --bind libvirt/group /etc/group
        mount --bind libvirt/lib /var/lib
        mount --bind libvirt/cache /var/cache
        mount --bind logs /var/log
        umount --lazy /sys/fs/cgroup
        [[ $kvm || ! -e /dev/kvm ]] || mount --bind -o ro libvirt/group /dev/kvm
        virtlogd &
        exec libvirtd' &>logs/libvirtd.log &
    await libvirtd virsh uri
    virsh -q "pool-define-as default dir --target $dir/pool; pool-start default; pool-autostart default"
}

# define_server NUMBER SERVER
define_server() {
    local number=$1 server=${2%%,*} cpus=1 memory=1024 sizes=8G inert='' firmware='' ports=00 option devices='' type=qemu
    # With an AMD model, the guest skips page-table isolation, which is slow under emulation.
    local cpu="<cpu mode='custom' check='none'><model>qemu64</model></cpu>"
    [[ ! $kvm ]] || type=kvm cpu="<cpu mode='host-passthrough'/>"
    for option in $(tr , ' ' <<<"${2#"$server"}"); do
        case $option in
            uefi) firmware="<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>
                <nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'>$dir/servers/$server.nvram</nvram>" ;;
            inert) inert=1 memory=32 sizes=1M ;;
            two-ports) ports="00 01" ;;
            cpus=*) cpus=${option#*=} ;;
            memory=*) memory=${option#*=} ;;
            disks=*) sizes=${option#*=} ;;
            *) fail "unknown server option \`$option\`" ;;
        esac
    done
    local count=0 size file letters=abcdefgh
    for size in ${sizes//+/ }; do
        file=$dir/servers/$server-$((++count)).raw
        truncate --size "$size" "$file"
        devices+="<disk type='file' device='disk'><driver name='qemu' type='raw' cache='unsafe' discard='unmap'/>
            <source file='$file'/><target dev='vd${letters:count-1:1}' bus='virtio'/>
            <serial>$server-$count</serial></disk>"
    done
    local link="<interface type='bridge'><source bridge='br0'/>"
    # Like a physical server, a UEFI server boots with its firmware's PXE client. The BIOS option ROM is iPXE.
    [[ ! $firmware ]] || link+="<rom enabled='no'/>"
    [[ ! $inert ]] || link="<interface type='ethernet'><rom enabled='no'/>"
    local port
    for port in $ports; do
        devices+="$link<mac address='52:54:00:90:$port:$number'/><model type='virtio'/></interface>"
    done
    virsh -q define /dev/stdin <<EOF
<domain type='$type'>
  <name>$server</name><uuid>00000000-0000-4000-8000-0000000000$number</uuid>
  <memory unit='MiB'>$memory</memory><vcpu>$cpus</vcpu>$cpu
  <os><type arch='x86_64' machine='q35'>hvm</type>$firmware<boot dev='hd'/></os>
  <features><acpi/><apic/></features>
  <devices>
    $devices
    <serial type='file'><source path='$dir/servers/$server.console' append='on'/></serial>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <controller type='usb' model='none'/><memballoon model='none'/>
  </devices>
</domain>
EOF
}

start_bmcs() {
    mkdir -m 700 bmc
    ln -s "$(dirname "$(dirname "$python")")" bmc/venv
    # IPMI passwords have at most 20 characters.
    openssl rand -hex 8 >bmc/password
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bmc -keyout bmc/key.pem -out bmc/cert.pem
    openssl x509 -in bmc/cert.pem -outform der | sha256sum | cut -d' ' -f1 >bmc/fingerprint
    "$python" -c 'import bcrypt; print("admin:" + bcrypt.hashpw(input().encode(), bcrypt.gensalt(4)).decode())' \
        <bmc/password >bmc/users
    cat >bmc/sushy.conf <<EOF
SUSHY_EMULATOR_LISTEN_IP = "127.0.0.1"
SUSHY_EMULATOR_LISTEN_PORT = 8443
SUSHY_EMULATOR_SSL_CERT = "$dir/bmc/cert.pem"
SUSHY_EMULATOR_SSL_KEY = "$dir/bmc/key.pem"
SUSHY_EMULATOR_AUTH_FILE = "$dir/bmc/users"
SUSHY_EMULATOR_LIBVIRT_URI = "qemu:///system"
SUSHY_EMULATOR_FEATURE_SET = "vmedia"
EOF
    TMPDIR=$dir/tmp no_proxy='*' "$python" -m sushy_tools.emulator.main --config bmc/sushy.conf &>logs/redfish.log &

    printf '%s\n' '[default]' "config_dir = $dir/bmc/ipmi" "pid_file = $dir/bmc/vbmcd.pid" 'server_spawn_wait = 500' >bmc/vbmc.conf
    local index server
    for index in "${!servers[@]}"; do
        server=${servers[index]%%,*}
        mkdir -p "bmc/ipmi/$server"
        cat >"bmc/ipmi/$server/config" <<EOF
[VirtualBMC]
username = admin
password = $(<bmc/password)
address = 127.0.0.1
port = $((6231 + index))
domain_name = $server
libvirt_uri = qemu:///system
active = True
EOF
    done
    VIRTUALBMC_CONFIG=bmc/vbmc.conf "$python" -m virtualbmc.cmd.vbmcd --foreground &>logs/ipmi.log &

    await sushy-tools is_listening 8443
    # sushy-tools sets up its drivers during the first request for a system, and may fail a second one that arrives meanwhile.
    if ((${#servers[@]})); then
        echo "user = admin:$(<bmc/password)" >bmc/curl.conf
        await sushy-tools curl --fail --insecure --noproxy "*" --config bmc/curl.conf \
            https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-000000000001
    fi
    for index in "${!servers[@]}"; do await virtualbmc is_listening $((6231 + index)); done
}

is_listening() {
    [[ $(ss -Hlntu "sport = :$1") ]]
}

[[ ${1:-} =~ ^(up|run|down|supervise|init)$ && ${2:-} =~ ^[a-z0-9][a-z0-9_-]*$ ]] ||
    { sed -n '2,/^set /s/^# \?//p' "$self" >&2; exit 64; }
[[ $(id -u) == 0 ]] || fail "a testbed needs root"
name=$2
dir=/var/tmp/castrum-testbeds/$name
"$1" "${@:3}"
