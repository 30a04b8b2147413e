#!/bin/bash
# build-old.sh DIR: builds the programs of Castrum 0.1.0 from this repository's history into DIR, unless they are there.
set -euo pipefail
[[ $# == 1 ]] || { echo "usage: $0 DIR" >&2; exit 64; }
commit=5aa9720976cff564cf851962739d55d096f0dc15
dir=$1
[[ ! -x $dir/castrum ]] || exit 0

git cat-file -e "$commit" 2>/dev/null || {
    echo "error: this clone lacks the commit of version 0.1.0; run \`git fetch --unshallow\`" >&2
    exit 1
}

source=$dir.source
mkdir -p "$source"
git archive "$commit" | tar -x -C "$source"
env -u CARGO_TARGET_DIR -u MAKEFLAGS make -C "$source" build-quick

mv -T "$source/target/dist" "$dir"
rm -r "$source"
