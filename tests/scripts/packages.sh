#!/bin/bash
# packages.sh KIND...: installs the packages that packages.txt lists for these kinds, if any is missing.
set -euo pipefail
kinds=" $* "
here=$(dirname "$0")

if ! command -v apt-get >/dev/null; then
    echo "warning: this system has no apt. Install its equivalents of these Debian packages, if they are missing:"
    awk -v kinds="$kinds" 'index(kinds, " " $1 " ") { print $2 }' "$here/../../packages.txt" | xargs | fold -s
    exit
fi >&2

find_missing() {
    missing=()
    while read -r kind package _; do
        [[ $kind == \#* || -z ${package:-} || $kinds != *" $kind "* ]] && continue
        [[ $(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] && continue
        # Another package may provide it, as a vendor's build does.
        [[ $(dpkg-query -W -f '${db:Status-Status}:, ${Provides},\n' | grep -c "^installed:.*, ${package}[ ,]") -gt 0 ]] || missing+=("$package")
    done < "$here/../../packages.txt"
}

find_missing
# apt's lists are needed for the platform's packages too.
[[ ${#missing[@]} -gt 0 ]] || ! compgen -G '/var/lib/apt/lists/*_Packages*' >/dev/null || exit 0
[[ $EUID == 0 ]] || exec "$here/as-root.sh" "$0" "$@"
echo "installing: ${missing[*]:-package lists only}"
apt-get update -qq
# apt may remove one listed package to install another, such as a backported qemu-utils for qemu-system-x86.
for _ in 1 2; do
    [[ ${#missing[@]} -eq 0 ]] || DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
    find_missing
done
[[ ${#missing[@]} -eq 0 ]] || { echo "error: apt removed ${missing[*]} to install other packages" >&2; exit 1; }
