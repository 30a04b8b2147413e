#!/bin/bash
# as-root.sh COMMAND...: runs a command as root, with the caller's environment but with root's home directory.
set -euo pipefail
export PATH=$PATH:/usr/sbin:/sbin
[[ $EUID != 0 ]] || exec "$@"
command -v sudo >/dev/null || { echo "error: \`$1\` needs root, and sudo is not installed" >&2; exit 1; }
exec sudo --preserve-env --set-home env --unset=XDG_{CACHE,CONFIG,DATA,STATE}_HOME "PATH=$PATH" "$@"
