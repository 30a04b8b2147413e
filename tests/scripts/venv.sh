#!/bin/bash
# venv.sh DIR REQUIREMENTS: creates a Python virtual environment in DIR with exactly these packages, and prints its interpreter's path.
# The environment is built in a temporary directory and then renamed. A lock serializes concurrent runs.
set -euo pipefail
requirements=$2
mkdir -p "$(dirname "$1")"
venv=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
stamp=$(cat "$requirements" <(python3 --version) | sha256sum | cut -d' ' -f1)
exec 9>"$venv.lock"
flock 9
if [[ $(cat "$venv/stamp" 2>/dev/null) != "$stamp" ]]; then
    rm -rf "$venv" "$venv".made.*
    staging=$(mktemp -d "$venv.made.XXXXXX")
    python3 -m venv "$staging"
    "$staging/bin/python" -m pip install --quiet --disable-pip-version-check --no-deps --no-input --requirement "$requirements" >&2
    "$staging/bin/python" -m pip check --disable-pip-version-check >&2
    echo "$stamp" > "$staging/stamp"
    mv "$staging" "$venv"
fi
echo "$venv/bin/python"
