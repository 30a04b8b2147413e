#!/bin/bash
# runner.sh PROGRAM ARGUMENT...: Cargo's runner for test programs. Runs the tests that $ONLY selects, as root.
# $CASTRUM_MODULES limits them to top-level modules. A filter of libtest would also match inner modules of the same name.
set -euo pipefail
here=$(dirname "$0")
modules=${CASTRUM_MODULES:-}
[[ -n ${ONLY:-}$modules ]] || exec "$here/as-root.sh" "$@"

tests=$("$@" --list --format terse | sed -n 's/: test$//p')
if [[ -n $modules ]] && ! tests=$(grep -E "^(${modules// /|})::" <<<"$tests"); then
    echo "error: $1 has no test in the modules \`$modules\`; declare them in its main.rs" >&2
    exit 1
fi
[[ -n $tests ]] || exit 0

mapfile -t names <<<"$tests"
mapfile -t selected < <("$here/select.sh" "${names[@]}")
((${#selected[@]} == 0)) || exec "$here/as-root.sh" "$@" --exact "${selected[@]}"
