#!/bin/bash
# build-old.sh DIR: builds the programs of Castrum 0.1.0 from this repository's history into DIR, unless they are there.
set -euo pipefail
[[ $# == 1 ]] || { echo "usage: $0 DIR" >&2; exit 64; }
commit=5aa9720976cff564cf851962739d55d096f0dc15
dir=$1
variable=CASTRUM_OLD_LIFETIME_SECONDS
if grep -qs "$variable" "$dir/castrum"; then exit 0; fi

git cat-file -e "$commit" 2>/dev/null || {
    echo "error: this clone lacks the commit of version 0.1.0; run \`git fetch --unshallow\`" >&2
    exit 1
}

source=$dir.source
mkdir -p "$source"
git archive "$commit" | tar -x -C "$source"

# With the variable, certificates have that lifetime and are not renewed early. Without it, the programs behave as released.
sed -i "s/, NODE_LIFETIME,/, std::env::var(\"$variable\").map_or(NODE_LIFETIME, |text| text.parse().expect(\"seconds\")),/" \
    "$source/installer/state/src/keyring/certificate.rs"
sed -i "s/record.due_at(node) <= now/& \&\& std::env::var_os(\"$variable\").is_none()/" "$source/blueprints/model/src/keys.rs"

env -u CARGO_TARGET_DIR -u MAKEFLAGS make -C "$source" build-quick

rm -rf "$dir"
mv -T "$source/target/dist" "$dir"
rm -r "$source"
