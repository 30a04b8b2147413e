#!/bin/bash
# release-notes.sh TAG: prints the changelog's section for a release. Fails unless the tag names the workspace's version.
set -euo pipefail
tag=${1:?usage: release-notes.sh TAG}
cd "$(dirname "$0")/../.."

fail() {
    echo "error: $1; see docs/releasing.md" >&2
    exit 1
}

version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"$/\1/p' Cargo.toml)
[[ $tag == "v$version" ]] || fail "the tag is $tag, but Cargo.toml has version $version"
notes=$(awk -v version="$version" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md)
[[ -n $notes ]] || fail "CHANGELOG.md has no section \`## $version - DATE\`"
echo "$notes"
