#!/bin/bash
# shell.sh DIR...: runs ShellCheck on the scripts in these directories of the repository.
# The stacks' scripts are templates, which tests/suites/sim/shellcheck.rs renders and checks.
set -euo pipefail
cd "$(dirname "$0")/../../.."
standalone=() embedded=() catalog=()

scripts=$({
    find "$@" -type f -name '*.sh'
    find "$@" -type f ! -name '*.*' -exec awk 'FNR == 1 && /^#!.*sh$/ { print FILENAME }' {} +
} | sort)
while read -r script; do
    case $script in
    blueprints/catalog/*) catalog+=("$script") ;;
    */src/* | tests/suites/kubernetes/*) embedded+=("$script") ;;
    *) standalone+=("$script") ;;
    esac
done <<<"$scripts"

status=0
shellcheck --external-sources --source-path=SCRIPTDIR "${standalone[@]}" || status=1

# The other scripts are compiled into programs, and an edit of even a comment can restart pods or rebuild images.
# Their exceptions are therefore listed here. All of them share variables with other fragments (SC2034, SC2154).
# SC2164 asks for a check after `cd`, but the caller passes `-e`.
fragments=(--severity=warning '--exclude=SC2034,SC2154,SC2164')

# host.sh splits sysctl names and its own records into words on purpose.
shellcheck "${fragments[@]}" --shell=sh --exclude=SC2045,SC2046 "${embedded[@]}" || status=1

# These contain Helm's `{{ }}` (SC1083) and empty assignments (SC1007), and list files whose names they chose (SC2011).
shellcheck "${fragments[@]}" --shell=bash --exclude=SC1007,SC1083,SC2011 "${catalog[@]}" || status=1
exit "$status"
