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

if [[ ! -d $(rustc --print target-libdir --target "$triple") ]]; then
    if command -v micromamba >/dev/null; then
        # A release for which conda-forge has the standard libraries of all our targets.
        version=1.94.0
        prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/rust-$triple")
        [[ -d $prefix ]] || micromamba create --quiet --yes --no-deps --prefix "$prefix" --channel conda-forge \
            {rust,"rust-std-$triple","rust-std-$(rustc --print host-tuple)"}=$version
        PATH=$prefix/bin:$PATH exec "$@" --target "$triple" --ignore-rust-version
    fi
    rustup target add "$triple"
fi
exec "$@" --target "$triple"
