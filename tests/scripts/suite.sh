#!/bin/bash
# suite.sh SUITE LOG_DIR STEP...: runs make targets in sequence, then prints their durations and a digest of any failures.
# The suite continues after a failed `test*` step. It stops after any other failed step, such as the build.
set -uo pipefail
suite=$1 logs=$2
shift 2
mkdir -p "$logs"
rows=() failed=()

row() { printf '  %-22s %3d min %02d s  %s' "$1" $(($2 / 60)) $(($2 % 60)) "$3"; }

for step in "$@"; do
    echo "== make $step"
    started=$SECONDS result=passed
    "${MAKE:-make}" --no-print-directory "$step" 2>&1 | tee "$logs/$step.log" || { result=FAILED; failed+=("$step"); }
    rows+=("$(row "$step" $((SECONDS - started)) $result)")
    [[ $result == passed || $step == test* ]] || break
done

for step in "${failed[@]}"; do
    echo "== \`make $step\` failed. Full output: $logs/$step.log"
    # The first lines of each panic, and the error lines of the commands that the test ran.
    awk '/^(stack backtrace:|note: run with|---- |failures:)/ { line = 0 }
         /panicked at/ { line = 1 }
         line && (line++ <= 5 || /^ *(! |error)/) { print substr($0, 1, 300) }' "$logs/$step.log"
done

((${#failed[@]} == 0)) && result=passed || result=FAILED
printf '%s\n' "== make $suite" "${rows[@]}" "$(row total $SECONDS "$result")"
[[ $result == passed ]]
