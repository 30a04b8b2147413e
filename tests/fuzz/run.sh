#!/bin/bash
# run.sh TARGET_DIR SECONDS: runs each fuzz target that $ONLY selects for SECONDS. With 0 seconds, it runs only the corpus.
# The corpus grows in TARGET_DIR/fuzz/corpus. An input that fails is saved in TARGET_DIR/test-logs/fuzz.
set -euo pipefail
mkdir -p "$1/test-logs/fuzz"
target_dir=$(realpath "$1") seconds=$2
cd "$(dirname "$0")/../.."

# Fuzz the versions of the dependencies that Castrum ships.
cp Cargo.lock tests/fuzz/
# Castrum has no unsafe code, and without a sanitizer the targets build with stable Rust.
options=(--fuzz-dir tests/fuzz --target-dir "$target_dir/fuzz" --release --sanitizer none --codegen-units 16)
((seconds > 0)) && limit=-max_total_time=$seconds || limit=-runs=0

# The code under test flushes files, which is slow on a disk.
TMPDIR=$(mktemp -d -p /dev/shm)
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT

failed=()
mapfile -t names < <(basename -s .rs tests/fuzz/targets/*.rs | xargs tests/scripts/select.sh)
for name in "${names[@]}"; do
    export FUZZ_CORPUS=$target_dir/fuzz/corpus/$name
    mkdir -p "$FUZZ_CORPUS"
    cargo fuzz run "${options[@]}" "$name" "$FUZZ_CORPUS" -- "$limit" -max_len=16384 -timeout=20 -rss_limit_mb=1024 \
        -print_final_stats=1 -artifact_prefix="$target_dir/test-logs/fuzz/$name-" || failed+=("$name")
done
((${#failed[@]} == 0)) || { echo "error: these fuzz targets failed: ${failed[*]}" >&2 && exit 1; }
