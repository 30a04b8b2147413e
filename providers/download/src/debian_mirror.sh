# Prints `mirror URL` for a Debian mirror that this machine's files name, if there is one. $1 replaces the root directory.
urls() {
    grep -hsv '^[[:space:]]*#' "$@" | grep -oE 'https?://[A-Za-z0-9._:/~-]+' | sed 's,/*$,,'
}

# Castrum expects the security archive beside the main one. That also rules out other vendors' archives, and URLs with a login.
sources=$(urls "${1-}"/etc/apt/sources.list "${1-}"/etc/apt/sources.list.d/*.list "${1-}"/etc/apt/sources.list.d/*.sources "${1-}"/etc/apt/mirrors/*)
for url in $sources; do
    if echo "$sources" | grep -qFx "$url-security"; then
        echo "mirror $url"
        exit
    fi
done

# The defaults of Debian's tools. Ubuntu installs the last file with `python-apt-common`.
urls "${1-}"/usr/bin/mmdebstrap "${1-}"/usr/sbin/debootstrap "${1-}"/usr/share/python-apt/templates/Debian.info |
    awk '/\/debian$/ && !found++ { print "mirror " $0 }'
