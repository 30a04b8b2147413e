#!/bin/bash
# parts.sh FOLDER: runs all parts of `make test`, keeps what each says in FOLDER, and ends with why tests have failed.
#
#   quick ──┬─▶ nodes     Whole clusters starve all else for seconds when they boot: what has deadlines is over by then.
#   aws ────┘
#   worlds ──────────     Their time is simulated, so they can do with what the others leave of the processors.
set -uo pipefail
told=$1
mkdir -p "$told"
failed=()

aloud() {
    make "test-$1" 2>&1 | tee "$told/$1.txt" || failed+=("$1")
}

# Told of in one piece at its end, since another part speaks meanwhile.
declare -A running
beside() {
    # A script's jobs would not hear Ctrl-C.
    env --default-signal=INT nice -n "$2" make "test-$1" >"$told/$1.txt" 2>&1 &
    running[$1]=$!
}

await() {
    wait "${running[$1]}" || failed+=("$1")
    cat "$told/$1.txt"
}

beside worlds 15
beside aws 3
aloud quick
await aws
aloud nodes
await worlds

for part in "${failed[@]}"; do
    echo "== \`make test-$part\` has failed; all that it said is in $told/$part.txt"
    # Of each panic the first lines, and those in which a run says what went wrong.
    awk '/^(stack backtrace:|note: run with|---- |failures:)/ { line = 0 }
         /panicked at/ { line = 1 }
         line && (line++ <= 5 || /^ *(! |error)/) { print substr($0, 1, 300) }' "$told/$part.txt"
done
((${#failed[@]} == 0))
