#!/bin/bash
# peer.sh DIR: runs the S3 emulator on a free local port. DIR is the Python virtual environment of the emulators.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
tests=$here/../../../../tests
python=$("$tests/scripts/venv.sh" "$1" "$tests/emulators/aws/requirements.txt")
exec "$python" "$here/peer.py"
