#!/bin/bash
# package-macos.sh BINARIES OUTPUT: writes a tarball for macOS to the directory OUTPUT. `make dist-macos` runs this script.
# package.sh needs GNU tools and Bash 4, which macOS lacks. All programs are in one directory, where the CLI looks for them.
set -euo pipefail
binaries=$1
output=$2

version=$("$binaries/castrum" --version | cut -d' ' -f2)
name=castrum-$version-macos-$(uname -m)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/$name" "$output"

for program in castrum castrum-provider-{aws,azure,gcp,openstack} castrum-{agent,kube}-{amd64,arm64}; do
    [ -f "$binaries/$program" ] || { echo "error: \`$binaries/$program\` does not exist; see docs/install.md" >&2; exit 1; }
    install -m 755 "$binaries/$program" "$work/$name"
done
install -m 644 "$(dirname "$0")/../../LICENSE" "$work/$name"

# The variable keeps Apple's tar from adding `._` files.
COPYFILE_DISABLE=1 tar -czf "$output/$name.tar.gz" -C "$work" "$name"
echo "$output/$name.tar.gz"
