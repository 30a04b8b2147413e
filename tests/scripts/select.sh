#!/bin/bash
# select.sh NAME...: prints the names of the tests that $ONLY selects. Exits with 1 if there is none.
# $ONLY is a comma-separated list of TEST or TEST/SCENARIO, where TEST is any part of a name. An empty list selects all tests.
set -euo pipefail
IFS=, read -ra entries <<<"${ONLY:-}"
status=1

for name in "$@"; do
    is_selected=false
    for entry in "${entries[@]:-}"; do
        [[ $name == *"${entry%%/*}"* ]] || continue
        is_selected=true
        # Only the test knows its scenarios, so it records those entries itself.
        [[ $entry == */* ]] || echo "$entry" >>"${CASTRUM_MATCHED:-/dev/null}"
    done

    if $is_selected; then
        echo "$name"
        status=0
    fi
done
exit $status
