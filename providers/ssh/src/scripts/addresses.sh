# Prints one line: the host's main IPv4 address or `none`, then each IPv4 address as `INTERFACE=CIDR`. The main one is the source
# of the default route, or else the first address of an interface that also has IPv6, unlike Docker's bridge. This file precedes
# every script. `route get` sends no packet.
(
    PATH=$PATH:/usr/sbin:/sbin
    {
        ip -4 -oneline route get 203.0.113.1 | sed -n 's/.* src \([0-9.]*\).*/\1/p'
        ip -oneline address show scope global | awk -F '[ /]+' '$3 == "inet" && !first[$2] { first[$2] = $4 } $3 == "inet6" && first[$2] { print first[$2] }'
        echo none
    } | head -n 1
    ip -4 -oneline address show | awk '{ print $2 "=" $4 }'
) 2>/dev/null | paste -s -d ' '
