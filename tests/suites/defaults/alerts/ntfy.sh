#!/bin/bash
# ntfy.sh DIR: extracts the ntfy server from Debian 13's package into DIR. Installing the package would start a service.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
mkdir -p "$1"
cd "$1"
[[ ! -x ntfy ]] || exit 0

# shellcheck source=/dev/null
source "$here/../../../scripts/apt.sh" trixie
apt-get download -qq ntfy
dpkg-deb --fsys-tarfile ntfy_*.deb | tar -x --strip-components 3 ./usr/bin/ntfy
rm -r ntfy_*.deb apt
