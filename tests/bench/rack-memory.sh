#!/bin/bash
# rack-memory.sh CASTRUM HOSTS: for `make bench`. Runs `castrum apply` on a testbed until one master and HOSTS agents
# are installed, and prints the sum of the peak resident memory of the installer's processes, in KiB.
#
# The BMCs, dnsmasq and the imagers are real programs. firmware.py stands in for the hosts' firmware and kernel.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
castrum=$(realpath "$1") hosts=$2
# shellcheck disable=SC2207 # Each name is one word.
servers=($(seq -f 'r%g' $((hosts + 1))))

if [[ ! ${TESTBED:-} ]]; then
    trap '"$here/../emulators/vm/testbed.sh" down bench-$$' EXIT
    "$here/../emulators/vm/testbed.sh" up bench-$$ --owner $$ "${servers[@]/%/,inert}" >/dev/null
    "$here/../emulators/vm/testbed.sh" run bench-$$ "$here/rack-memory.sh" "$castrum" "$hosts"
    exit
fi

cd "$TESTBED"
mkdir -p imager disks waiting stack
# The mount keeps the image out of this machine's image cache.
mount -t tmpfs tmpfs /var/cache
# The kernel and the initramfs have realistic sizes. The image is large enough to show if it is buffered.
truncate -s 8M imager/{vmlinuz,cd-bios.img,cd-efi.img}
truncate -s 40M imager/initrd.img
head -c 128M /dev/urandom >image.raw
printf 'label: gpt\n,\n' | sfdisk --quiet image.raw

# The agents' imagers wait for each other, so that all of them download at once.
cat >start-imager <<EOF
#!/bin/bash
if [[ \$2 != */r1 ]]; then
    touch waiting/\${2##*/}
    until waiting=(waiting/*); ((\${#waiting[@]} == $hosts)); do sleep 0.5; done
fi
exec "$(dirname "$castrum")/castrum-imager" "\$@"
EOF
chmod +x start-imager

machines=()
for index in "${!servers[@]}"; do
    mkdir "disks/${servers[index]}"
    truncate -s 136M "disks/${servers[index]}/sda"
    printf -v number %02d $((index + 1))
    machines+=("{ name: ${servers[index]}, settings: {
      bootMac: '52:54:00:90:00:$number', network: { address: 10.90.0.1$number/24 }, bmc: {
        url: 'https://127.0.0.1:8443/redfish/v1/Systems/00000000-0000-4000-8000-0000000000$number',
        username: admin, password: 'env:BMC_PASSWORD', certificateSha256: '$BMC_CERTIFICATE_SHA256' } } },")
done
cat >cluster.yaml <<EOF
apiVersion: castrum/v1
name: bench
sites:
  rack:
    provider: metal
    image: { path: $PWD/image.raw, sha256: '$(sha256sum image.raw | cut -c1-64)' }
    settings: { interface: br0, dhcp: server, stateDir: $PWD/state, imager: $PWD/imager }
groups:
  masters: { role: master, machines: [${machines[0]}] }
  agents: { role: agent, machines: [${machines[*]:1}] }
stack: { name: ./stack }
EOF
# A stack without packages needs no mirror.
cat >stack/stack.yaml <<EOF
apiVersion: castrum.stack/v2
name: idle
version: 1.0.0
description: Does nothing.
components:
  idle: { category: networking, description: Sleeps., roles: [master, agent], unit: idle.service.hbs }
EOF
printf '[Service]\nExecStart=/bin/sleep infinity\n' >stack/idle.service.hbs

bmc/venv/bin/python "$here/../emulators/vm/firmware.py" "$PWD/start-imager" "${servers[@]}" &>logs/firmware.log &
until [[ -e disks/ready ]]; do kill -0 $!; sleep 0.1; done
HOME=$PWD "$castrum" apply --yes </dev/null &>logs/apply.log &
apply=$!

# dnsmasq stops before the others, so each process's peak is recorded while it runs.
declare -A peaks
until (($(cat disks/*.boots 2>/dev/null | grep -c hd) > hosts)); do
    if [[ ! -d /proc/$apply ]] || ((SECONDS > 900)); then
        tail -n 30 logs/{apply,firmware}.log >&2
        exit 1
    fi
    for pid in $apply $(pgrep '^(castrum-provide|dnsmasq)'); do
        peak=$(awk '/^VmHWM:/ { print $2 }' "/proc/$pid/status" 2>/dev/null) || continue
        [[ ! $peak ]] || peaks[$pid]=$peak
    done
    sleep 0.5
done
IFS=+
echo $((${peaks[*]}))
