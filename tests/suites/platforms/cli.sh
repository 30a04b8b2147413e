#!/bin/bash
# cli.sh [EMULATOR...] CASTRUM: runs the life cycle of a simulated cluster. The path of CASTRUM must be absolute.
set -euo pipefail
program=("$@")
project=$(mktemp -d)
trap 'rm -rf "$project"' EXIT
cd "$project"
export XDG_CONFIG_HOME=$project/config XDG_CACHE_HOME=$project/cache

castrum() { "${program[@]}" "$@"; }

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
