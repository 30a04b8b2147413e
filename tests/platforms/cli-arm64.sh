#!/bin/bash
# cli-arm64.sh CASTRUM: runs the life cycle of a simulated cluster with the arm64 CLI, under qemu-user.
set -euo pipefail
program=$1
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
export XDG_CONFIG_HOME=$project/config XDG_CACHE_HOME=$project/cache

castrum() { qemu-aarch64-static -cpu cortex-a57 -L /usr/aarch64-linux-gnu "$program" "$@"; }

cat >cluster.yaml <<'YAML'
apiVersion: castrum/v1
name: emulated
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 1 }
YAML
castrum apply --yes >/dev/null
castrum plan --detailed-exitcode
castrum destroy --yes >/dev/null
