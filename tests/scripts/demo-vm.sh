#!/bin/bash
# demo-vm.sh CASTRUM libvirt|metal [TESTBED_OPTION...]: creates a cluster in its own testbed, and runs a workload on it.
# A second run reuses the testbed.
set -euo pipefail
[[ ${2:-} =~ ^(libvirt|metal)$ ]] || { echo "usage: $0 CASTRUM libvirt|metal [TESTBED_OPTION...]" >&2; exit 64; }
castrum=$(realpath "$1") provider=$2 here=$(dirname "$0")
testbed=$(realpath --relative-to=. "$here/../emulators/vm/testbed.sh")
name=demo-$provider

if [[ -z ${TESTBED:-} ]]; then
    servers=()
    [[ $provider != metal ]] || servers=('r1,uefi,memory=2048' 'r2,memory=1536')
    "$testbed" run "$name" true 2>/dev/null || "$testbed" up "$name" --uplink "${@:3}" "${servers[@]}" >/dev/null
    exec "$testbed" run "$name" "$0" "$@"
fi

blueprint=$TESTBED/cluster.yaml
cp -r "$here/../../blueprints/examples/stack" "$TESTBED/"
[[ -e $blueprint ]] ||
    sed "s|@TESTBED@|$TESTBED|; s|@CERTIFICATE@|${BMC_CERTIFICATE_SHA256:-}|" "$here/../suites/vm/$provider.yaml" >"$blueprint"
"$castrum" apply "$blueprint" --yes
"$here/workload.sh" "$castrum" "$blueprint"
cat <<EOF

The cluster is reachable only inside its testbed:
  $testbed run $name $1 status -f $blueprint
\`make clean-$name\` deletes the cluster and the testbed.
EOF
