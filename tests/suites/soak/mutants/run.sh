#!/bin/bash
# run.sh WORK_DIR: shows that the simulator detects every mutant, that is, every deliberate bug in the patches beside this script.
# run.sh --check: only shows that the patches apply.
#
# Each patch guards its bug with `mutant("NAME")`, so one build of a patched copy of the sources serves all mutants.
set -euo pipefail
cd "$(dirname "$0")/../../../.."
patches=$PWD/tests/suites/soak/mutants

copy_and_patch() {
    mkdir -p "$1"
    tar -c --exclude=.castrum Cargo.toml Cargo.lock .cargo blueprints docs installer node-agent providers tests | tar -x -C "$1"
    for patch in "$patches"/*.patch; do
        patch --silent --strip=1 --fuzz=0 --forward --no-backup-if-mismatch --directory="$1" <"$patch" ||
            { echo "$patch does not apply; update it to match the code" >&2; exit 1; }
    done
}

if [[ $1 == --check ]]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    copy_and_patch "$work"
    exit
fi

work=$(realpath -m "$1")
rm -rf "$work/src"
copy_and_patch "$work/src"
cd "$work/src"
cat >>blueprints/model/src/lib.rs <<'RUST'

/// Whether `CASTRUM_MUTANT` selects the mutant `name`.
pub fn mutant(name: &str) -> bool {
    static SELECTED: std::sync::LazyLock<String> =
        std::sync::LazyLock::new(|| std::env::var("CASTRUM_MUTANT").unwrap_or_default());
    *SELECTED == name
}
RUST
export CARGO_TARGET_DIR=$work/target
cargo build --bin simulate --test sim

survivors=()
# shellcheck disable=SC2013 # Each name is one word.
for mutant in $(sed -n 's/.*mutant("\([a-z-]*\)").*/\1/p' "$patches"/*.patch); do
    output=$(CASTRUM_MUTANT=$mutant "$work/target/debug/simulate" --seeds 0..2000 --fail-fast) || true
    violation=$(grep -m1 '^seed [0-9]*: ' <<<"$output") || true
    seed=${violation%%:*}
    # A violation counts only if the same scenario passes without the mutant.
    if [[ -n $violation ]] && "$work/target/debug/simulate" --seed "${seed#seed }" >/dev/null; then
        echo "$mutant: ${violation:0:160}"
    else
        survivors+=("$mutant")
    fi
done
CASTRUM_MUTANT=deadlock-not-detected cargo test --test sim -- deadlocks::run_ends_after_no_progress
((${#survivors[@]} == 0)) || { echo "the simulator did not detect: ${survivors[*]}" >&2; exit 1; }
