#!/bin/bash
# suite.sh SUITE LOG_DIR [--resume] STEP...: runs make targets in sequence, then prints their durations and a digest of any failures.
# The suite continues after a failed `run-*` or `test*` step. It stops after any other failed step, such as the build.
# With --resume, it leaves out the steps that have already passed with the same inputs, which tests/inputs.txt lists.
set -uo pipefail
trap 'exit 130' INT
mkdir -p "$2"
suite=$1 logs=$(realpath "$2") resumes=false
shift 2
if [[ ${1:-} == --resume ]]; then
    shift
    [[ -z ${ONLY:-}${CASTRUM_FOCUS:-} ]] && git rev-parse HEAD &>/dev/null && resumes=true
fi
record=$logs/$suite.passed
rows=() failed=() entries=()

# The tests add each entry of $ONLY that they match to a file. Only the outermost suite checks that file.
if [[ -n ${ONLY:-} && -z ${CASTRUM_MATCHED:-} ]]; then
    [[ ,$ONLY, != *,,* ]] || { echo "error: ONLY has an empty entry; remove the extra comma" >&2; exit 1; }
    IFS=, read -ra entries <<<"$ONLY"
    CASTRUM_MATCHED=$(mktemp -p "$logs")
    export CASTRUM_MATCHED
    trap 'rm "$CASTRUM_MATCHED"' EXIT
fi

add_row() { rows+=("$(printf '  %-24s %3d min %02d s  %s' "$1" $(($2 / 60)) $(($2 % 60)) "$3")"); }

# Identifies what the step tests: its input files, and the choice of providers, stack and upstream mirror.
fingerprint() {
    {
        "$(dirname "$0")/inputs.sh" hash "${step#test-}"
        echo "${PROVIDERS:-} ${CASTRUM_TEST_STACK:-} ${CASTRUM_TEST_UPSTREAM:-}"
    } | sha256sum | cut -d' ' -f1
}

# Prints the first lines of each panic, and the error lines of the commands that the test ran.
print_digest() {
    awk '/^(stack backtrace:|note: run with|---- |failures:|== )/ { line = 0 }
         /panicked at/ { line = 1 }
         /: NOT RUN, / || line && (line++ <= 5 || /^ *(! |error)/) { print substr($0, 1, 300) }' "$1"
}

for step in "$@"; do
    if $resumes; then
        sources=$(fingerprint) || exit
        if earlier=$(grep -sm1 "^$sources $step " "$record"); then
            add_row "$step" "${earlier##* }" "passed earlier"
            continue
        fi
    fi

    echo "== make $step"
    started=$SECONDS result=passed
    "${MAKE:-make}" --no-print-directory "$step" 2>&1 | tee "$logs/$step.log" || result=FAILED
    seconds=$((SECONDS - started))
    add_row "$step" $seconds $result

    if [[ $result == FAILED ]]; then
        failed+=("$step")
        [[ $step == run-* || $step == test* ]] || break
    elif $resumes && [[ $(fingerprint) == "$sources" ]]; then
        echo "$sources $step $seconds" >>"$record"
    fi
done

result=passed
for step in "${failed[@]}"; do
    result=FAILED
    echo "== \`make $step\` failed. Full output: $logs/$step.log"
    [[ $step == test* ]] || print_digest "$logs/$step.log"
done

for entry in "${entries[@]}"; do
    if ((${#failed[@]} == 0)) && ! grep -qxF -- "$entry" "$CASTRUM_MATCHED"; then
        result=FAILED
        echo "error: ONLY=$entry matches no test or scenario of \`make $suite\`; docs/testing.md shows the syntax" >&2
    fi
done

add_row total $SECONDS $result
printf '%s\n' "== make $suite" "${rows[@]}"
[[ $result == passed ]]
