#!/bin/bash
# build-old.sh DIR: builds the programs of Castrum 0.2.0 from this repository's history into DIR, unless they are there.
set -euo pipefail
[[ $# == 1 ]] || { echo "usage: $0 DIR" >&2; exit 64; }
commit=da42f4b3cb96d9dd06747ccc2d56aacabf07f515
dir=$1
if [[ -x $dir/castrum ]]; then exit 0; fi

git cat-file -e "$commit" 2>/dev/null || {
    echo "error: this clone lacks the commit of version 0.2.0; run \`git fetch --unshallow\`" >&2
    exit 1
}

source=$dir.source
mkdir -p "$source"
git archive "$commit" | tar -x -C "$source"
env -u CARGO_TARGET_DIR -u MAKEFLAGS make -C "$source" build-quick

rm -rf "$dir"
mv -T "$source/target/dist" "$dir"
rm -r "$source"
