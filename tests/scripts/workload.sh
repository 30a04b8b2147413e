#!/bin/bash
# workload.sh CASTRUM BLUEPRINT: checks that a healthy cluster runs workloads, with the script for its stack.
set -euo pipefail
[[ $# == 2 ]] || { echo "usage: $0 CASTRUM BLUEPRINT" >&2; exit 64; }
castrum=$1 blueprint=$2 here=$(dirname "$0")

fail() {
    echo "error: $*" >&2
    exit 1
}

# await SECONDS DESCRIPTION FUNCTION: polls until the function succeeds. On timeout, reports its last `$seen`.
await() {
    local deadline=$((SECONDS + $1)) description=$2
    seen=nothing
    until "$3"; do
        ((SECONDS < deadline)) || fail "waited $1 s for $description; last seen: $seen"
        sleep 0.5
    done
}

# nodes ROLE FIELD: prints a field of every node with that role, one per line.
nodes() {
    "$castrum" get nodes --role "$1" -f "$blueprint" -o json </dev/null |
        python3 -c 'import json, sys
for node in json.load(sys.stdin)["items"]:
    print(node.get(sys.argv[1]) or "")' "$2"
}

# The demo, or a copy of it, has an app of its own. The test workload would take over that app's address.
if grep -qx '  visits:' "$blueprint"; then
    source "$here/workload/demo.sh"
    exit
fi
components=$("$castrum" get waves -f "$blueprint" -o json </dev/null)
case $components in
*'"kubelet"'*) source "$here/workload/kubernetes.sh" ;;
*'"web"'*) source "$here/workload/example.sh" ;;
*) fail "there is no test workload for the stack of $blueprint" ;;
esac
