#!/bin/bash
# dashboard.sh start|stop CASTRUM BLUEPRINT: runs the demo's dashboard in the background, for at most an hour.
set -euo pipefail
[[ $# == 3 && $1 =~ ^(start|stop)$ ]] || { echo "usage: $0 start|stop CASTRUM BLUEPRINT" >&2; exit 64; }
castrum=$2 blueprint=$3
files=$(dirname "$blueprint")/.castrum/dashboard-$(basename "$blueprint" .yaml)

if [[ -f $files.pid ]]; then
    pid=$(<"$files.pid")
    # The id may belong to another process by now.
    [[ $(ps -o args= -p "$pid") != "timeout 1h "*" ui -f "* ]] || kill "$pid"
    rm -f "$files".{pid,json,log}
fi
[[ $1 == start ]] || exit 0

# The URL contains the access token.
umask 077
setsid timeout 1h "$castrum" ui -f "$blueprint" -o json </dev/null >"$files.json" 2>"$files.log" &
echo $! >"$files.pid"
until url=$(python3 -c 'import json, sys; print(json.load(open(sys.argv[1]))["url"])' "$files.json" 2>/dev/null); do
    kill -0 $! 2>/dev/null || { echo "error: the dashboard did not start: $(<"$files.log")" >&2; exit 1; }
    sleep 0.2
done
echo "dashboard  $url (for one hour; the link works once)"
