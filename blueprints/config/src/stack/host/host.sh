# host.sh apply|check|stop: applies, verifies or undoes the file `settings`, which has one `KIND VALUE` per line.
# Values are only data. File contents are encoded for `printf %b`. The state directory holds the original of everything
# that was changed. `apply` continues after an error. `check` repairs drift, and reports each setting that is still not in
# effect. `apply` starts `host.sh install` in the background if packages are missing.
set -uf
umask 022
export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin
state=/var/lib/castrum/host
# The node agent restores the sysctls in this directory within seconds.
enforced=/run/castrum-sysctls/castrum-host
settings=$(dirname "$0")/settings
[ "$1" = stop ] || [ -r "$settings" ] || { echo "cannot read $settings"; exit 2; }
resolved_conf=/etc/systemd/resolved.conf.d/castrum.conf
timesyncd_conf=/etc/systemd/timesyncd.conf.d/castrum.conf
if [ -d /etc/chrony ]; then chrony_conf=/etc/chrony/chrony.conf; else chrony_conf=/etc/chrony.conf; fi
if [ -d /etc/pki/ca-trust/source/anchors ]; then
    anchors=/etc/pki/ca-trust/source/anchors update_trust=update-ca-trust
    bundle=/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem
else
    anchors=/usr/local/share/ca-certificates update_trust=update-ca-certificates
    bundle=/etc/ssl/certs/ca-certificates.crt
fi

values() { sed -n "s/^$1 //p" "$settings"; }
words() { values "$1" | paste -sd ' ' -; }
is_enabled() { systemctl is-enabled "$1" 2>/dev/null | grep -q '^enabled' || systemctl is-active --quiet "$1" 2>/dev/null; }
shares_kernel() { [ ! -w /proc/sys/kernel/panic ] || systemd-detect-virt --container --quiet; }
sysctl_path() { echo "/proc/sys/$1" | tr . /; }
squeeze() { awk '{$1 = $1; print}'; }
link_of() { ip -o address show to "$1" | awk '{print $2; exit}'; }
time_daemon() {
    for daemon in chrony chronyd systemd-timesyncd; do
        if is_enabled "$daemon.service"; then echo "$daemon"; return; fi
    done
}

# generated PATH: prints the entry of a file whose content is on stdin.
generated() { printf '0644 %s ' "$1"; sed 's/\\/\\\\/g; s/$/\\n/' | tr -d '\n'; echo; }

# Prints `MODE PATH CONTENT` for each file that the settings need.
wanted_files() {
    values file
    values ca | awk -v directory="$anchors" '{print "0644", directory "/castrum-" NR ".crt", $0}'
    if [ -n "$(values dns)" ]; then
        # `~.` sends all queries to these servers, rather than to those from DHCP.
        if is_enabled systemd-resolved.service && grep -qs '^nameserver 127.0.0.53' /etc/resolv.conf ||
            readlink /etc/resolv.conf | grep -q systemd/resolve/; then
            printf '[Resolve]\nDNS=\nDNS=%s\nDomains=%s ~.\n' "$(words dns)" "$(words search)" | generated $resolved_conf
        else
            { values dns | sed 's/^/nameserver /'; words search | sed -n 's/^./search &/p'; } | generated /etc/resolv.conf
        fi
    fi
    [ -z "$(values ntp)" ] || case $(time_daemon) in
        chrony*)
            original=$state/files$chrony_conf
            [ -e $original ] || original=$chrony_conf
            { grep -vE '^(server|pool|sourcedir) ' $original; values ntp | sed 's/.*/server & iburst/'; } | generated $chrony_conf
            ;;
        systemd-timesyncd) printf '[Time]\nNTP=\nNTP=%s\n' "$(words ntp)" | generated $timesyncd_conf ;;
    esac
}

# file_matches MODE PATH CONTENT
file_matches() {
    [ -f "$2" ] && [ ! -L "$2" ] && [ "$(stat -c %04a "$2")" = "$1" ] && printf %b "$3" | cmp -s - "$2"
}

# replace NEW PATH: a bind-mounted file cannot be renamed over, so it is overwritten.
replace() {
    mv -fT "$1" "$2" 2>/dev/null || { cat "$1" >"$2" && chmod --reference="$1" "$2" && rm "$1"; }
}

# Records the service that must read the changed file $1. The record survives an interrupted run.
changed() {
    case $1 in
        "$anchors"/*) echo trust ;;
        "$resolved_conf") echo systemd-resolved ;;
        "$timesyncd_conf" | "$chrony_conf") time_daemon ;;
    esac >>$state/pending
}

apply_files() {
    wanted_files >$state/wanted
    for path in $(cat $state/managed); do
        ! cut -d ' ' -f 2 $state/wanted | grep -qxF "$path" || continue
        changed "$path"
        original=$state/files$path
        if [ -e "$original" ] || [ -L "$original" ]; then
            cp -aT "$original" "$path.castrum-new" && replace "$path.castrum-new" "$path" || continue
        else
            rm -f "$path" || continue
        fi
        grep -vxF "$path" $state/managed >$state/managed.new
        mv $state/managed.new $state/managed
        rm -f "$original"
    done
    while read -r mode path content; do
        [ ! -d "$path" ] || continue
        if ! grep -qxF "$path" $state/managed; then
            if [ -e "$path" ] || [ -L "$path" ]; then
                mkdir -p "$state/files${path%/*}" && cp -aT "$path" "$state/files$path" || continue
            fi
            echo "$path" >>$state/managed
        fi
        ! file_matches "$mode" "$path" "$content" || continue
        changed "$path"
        mkdir -p "${path%/*}/" && rm -f "$path.castrum-new" && (umask 077 && printf %b "$content" >"$path.castrum-new") &&
            chmod "$mode" "$path.castrum-new" && replace "$path.castrum-new" "$path"
    done <$state/wanted
    for service in $(sort -u $state/pending); do
        if [ "$service" = trust ]; then $update_trust; else systemctl try-restart "$service.service"; fi
    done
    : >$state/pending
}

apply_kernel() {
    shares_kernel || values module | xargs -r modprobe -a
    rm -rf $enforced
    mkdir -p $enforced
    for key in $(ls $state/sysctls); do
        values sysctl | cut -d ' ' -f 1 | grep -qxF "$key" ||
            { cat "$state/sysctls/$key" >"$(sysctl_path "$key")"; rm "$state/sysctls/$key"; }
    done
    values sysctl | while read -r key value; do
        # In a container, only the network parameters belong to the node.
        case $key in net.*) ;; *) ! shares_kernel || continue ;; esac
        # These parameters exist only once their module is loaded, which the other components would do too late.
        shares_kernel || case $key in
            net.netfilter.nf_conntrack* | net.nf_conntrack_max) modprobe nf_conntrack ;;
            net.bridge.*) modprobe br_netfilter ;;
            net.ipv4.vs.*) modprobe ip_vs ;;
        esac
        current=$(cat "$(sysctl_path "$key")") || continue
        [ -e "$state/sysctls/$key" ] || printf '%s\n' "$current" >"$state/sysctls/$key"
        printf '%s\n' "$value" >"$(sysctl_path "$key")" && printf '%s\n' "$value" >"$enforced/$key"
    done
    set -- $(values mtu)
    if [ $# = 2 ]; then
        link=$(link_of "$2")
        [ -n "$link" ] || return
        [ -e $state/mtu ] || echo "$link mtu $(cat "/sys/class/net/$link/mtu")" >$state/mtu
        ip link set dev "$link" mtu "$1"
    elif [ -e $state/mtu ]; then
        ip link set dev $(cat $state/mtu)
        rm $state/mtu
    fi
}

# Reads only the local database. A name also counts as installed if an installed package provides it.
missing_packages() {
    for package in $(values package); do
        if command -v apt-get; then
            dpkg-query --show --showformat='${db:Status-Status}: ${Package} ${Provides}\n' |
                sed -nE 's/^(installed|triggers-[a-z]+): //p' | tr ', ' '[\n*]' | grep -xF "$package"
        else
            rpm --query --whatprovides "$package"
        fi >/dev/null || echo "$package"
    done
}

# install_packages NAME...
install_packages() {
    export DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 $(values environment | grep -v '=$')
    if command -v apt-get >/dev/null; then
        # These two may fail: another source may have the packages, and only `install` waits for dpkg's lock.
        apt-get update --quiet --error-on=any
        dpkg --configure --pending --force-confdef --force-confold
        # Without `Pattern-Only`, apt takes an unknown name with `.` or `+` for a regular expression.
        apt-get install --quiet --yes --no-remove --no-install-recommends -o APT::Cmd::Pattern-Only=true \
            -o DPkg::Lock::Timeout=600 -o DPkg::Options::=--force-confdef -o DPkg::Options::=--force-confold "$@"
    else
        dnf install --assumeyes --setopt=install_weak_deps=False "$@"
    fi
}

# In a unit of its own, the package manager delays no boot or check, and no timeout or rollback interrupts it.
# systemd refuses a second unit with this name. A failed installation is repeated after a minute.
apply_packages() {
    [ -n "$(missing_packages)" ] && [ -z "$(find $state -maxdepth 1 -name package-error -mmin -1)" ] || return 0
    systemd-run --quiet --collect --no-block --unit=castrum-host-packages --property=SyslogIdentifier=castrum-host \
        /bin/sh "$0" install 2>/dev/null
}

apply() {
    mkdir -p $state/files $state/sysctls
    chmod 700 $state/files
    touch $state/managed $state/pending
    apply_files
    apply_packages
    apply_kernel
}

# Prints one line for each setting that is not in effect.
problems() {
    container=
    ! shares_kernel || container=" (the node is a container, which cannot change the shared kernel)"
    missing=$(missing_packages | paste -sd ' ' -)
    if [ -n "$missing" ] && [ -e $state/package-error ]; then
        echo "cannot install $missing of host.packages: $(cat $state/package-error)"
    elif [ -n "$missing" ]; then
        echo "waiting for the package manager to install $missing"
    fi
    wanted_files | cut -d ' ' -f 2 | sort | uniq -d | sed 's/.*/`files` and another setting both write &/'
    wanted_files | while read -r mode path content; do
        file_matches "$mode" "$path" "$content" || echo "the file $path differs from the blueprint"
    done
    values ca | while read -r pem; do
        tr -d '\r\n' <$bundle | grep -qF -e "$(printf %b "$pem" | tr -d '\r\n')" ||
            echo "a CA certificate is missing from $bundle (is the package ca-certificates installed?)"
    done
    [ -z "$(values ntp)" ] || [ -n "$(time_daemon)" ] || echo "ntp needs chrony or systemd-timesyncd, and neither is enabled"
    for module in $(values module | tr - _); do
        [ -d "/sys/module/$module" ] || modprobe --dry-run --first-time "$module" 2>&1 | grep -q 'already in kernel' ||
            echo "the kernel module $module is not loaded$container"
    done
    values sysctl | while read -r key value; do
        case $key in net.*) cause= ;; *) cause=$container ;; esac
        if ! current=$(cat "$(sysctl_path "$key")" 2>/dev/null); then
            echo "the node has no sysctl $key (if it belongs to a kernel module, add that to kernelModules)"
        elif [ "$(printf '%s\n' "$current" | squeeze)" != "$(printf '%s\n' "$value" | squeeze)" ]; then
            printf 'the sysctl %s is %s instead of %s%s\n' "$key" "$current" "$value" "$cause"
        fi
    done
    values mtu | while read -r mtu address; do
        current=$(cat "/sys/class/net/$(link_of "$address")/mtu" 2>/dev/null)
        [ "$current" = "$mtu" ] || echo "the MTU of the interface with $address is ${current:-unknown} instead of $mtu"
    done
}

summary() { problems 2>/dev/null | sed 's/$/; /' | tr -d '\n'; }

# Holds the lock until the script exits, so that a repair cannot overlap with the unit's start or stop.
lock() { exec 9>$state/lock && flock "$@" 9; }

# A check repairs only the settings that the active unit has applied. New settings wait for the rollout's restart.
may_repair() {
    [ -d $state ] && lock -n && systemctl is-active --quiet castrum-host.service && cmp -s "$settings" $state/applied
}

case $1 in
    apply)
        lock
        (umask 077 && cat "$settings" >$state/applied)
        rm -f $state/package-error
        apply
        ;;
    install)
        install_packages $(missing_packages) 2>&1 | tee $state/package-log
        rm -f $state/package-error
        # A source's URL may contain a login.
        [ -z "$(missing_packages)" ] || { grep -E '^(E|Error):' $state/package-log || tail -n 1 $state/package-log; } |
            sed 's|://[^/ ]*@|://|g' | sed -n '1p; 1!{$p}' | paste -sd ' ' - >$state/package-error
        ;;
    check)
        drift=$(summary)
        found=$drift
        if [ -n "$drift" ] && may_repair; then
            output=$(apply 2>&1)
            found=$(summary)
            printf 'drift: %sapplied the settings again; %s\n%s\n' "$drift" "${found:-all are restored}" "$output" |
                systemd-cat -t castrum-host
        fi
        if [ -n "$found" ]; then
            printf '%ssee `journalctl -t castrum-host` on the node\n' "$found"
            exit 2
        fi
        echo "every host setting is in effect"
        ;;
    stop)
        # The settings stay in place across a reboot and a restart of the unit.
        [ "$(systemctl is-system-running)" != stopping ] || exit 0
        ! systemctl list-jobs --no-legend castrum-host.service | grep -q restart || exit 0
        lock
        rm -f $state/applied
        settings=/dev/null
        apply
        ;;
esac
exit 0
