#!/bin/sh
# decrypt-snapshot.sh KEY_FILE NAME OUT: decrypts a snapshot without Castrum. Run it in a store's `cluster-ID` directory.
set -eu

key=$(age --decrypt --identity "$1" keys.age | head -n 1)
passphrase=$(printf 'snapshot %s' "$2" | openssl dgst -sha256 -hmac "$key" -r | cut -c 1-64)

# `age` reads a passphrase only from a terminal.
echo "$passphrase" | script -qec "age --decrypt --output '$3' 'snapshots/$2.age'" /dev/null >/dev/null
