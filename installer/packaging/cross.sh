#!/bin/bash
# cross.sh TRIPLE COMMAND...: runs a Cargo command with the standard library and the C compiler for a target.
set -euo pipefail
triple=$1
shift

if [[ $triple == *-linux-gnu && $triple != "$(rustc --print host-tuple)" ]]; then
    compiler=${triple/-unknown/}-gcc
    command -v "$compiler" >/dev/null || { echo "error: the cross compiler $compiler is not installed" >&2; exit 1; }
    export "CARGO_TARGET_$(tr a-z- A-Z_ <<<"$triple")_LINKER=$compiler"
fi

[[ -d $(rustc --print target-libdir --target "$triple") ]] || rustup target add "$triple"
exec "$@" --target "$triple"
