"""Translates a topology into nftables rules for the namespace that has the nodes' bridge and the link `uplink`."""

# Marks the connections of load balancers, whose replies go to HAProxy even if they are addressed to a client.
BALANCER_MARK = 1

TABLE = """
add table ip cloud
flush table ip cloud
table ip cloud {{
    # Only for the report of a failed test.
    set dropped {{ type ipv4_addr . ipv4_addr . inet_proto . inet_service; flags dynamic, timeout; timeout 10m; }}
    chain refuse {{
        meta l4proto {{ tcp, udp }} update @dropped {{ ip saddr . ip daddr . meta l4proto . th dport }}
        drop
    }}
    chain check_egress {{
        {egress}
        goto refuse
    }}
    chain check_ingress {{
        {ingress}
        goto refuse
    }}
    chain check_client {{
        {clients}
        goto refuse
    }}
    chain forward {{
        type filter hook forward priority filter
        ct state established,related accept
        {peered}
        iifname uplink ct status & dnat == 0 goto refuse
        iifname != uplink jump check_egress
        oifname != uplink jump check_ingress
        {isolated}
    }}
    chain input {{
        type filter hook input priority filter
        ct state established,related accept
        iifname != uplink udp dport 53 accept
        jump check_client
    }}
    chain output {{
        type filter hook output priority filter
        ct state established,related accept
        oifname uplink accept
        ip saddr {range} jump check_egress
        ct mark set {mark} jump check_ingress
    }}
    chain divert {{
        type filter hook prerouting priority mangle
        ct mark {mark} meta mark set {mark}
    }}
    chain inbound {{
        type nat hook prerouting priority dstnat
        {inbound}
    }}
    chain outbound {{
        type nat hook postrouting priority srcnat
        {outbound}
    }}
}}
"""


def statements(subject, peer_field, rules):
    """Yields a statement for each rule. `subject` selects the packets to which the rules apply."""
    for rule in rules:
        if not rule.peers:
            continue
        protocol = f"meta l4proto {rule.protocol}" if rule.protocol else ""
        ports = f"th dport {{ {', '.join(rule.ports)} }}" if rule.ports else ""
        verdict = "return" if rule.allow else "goto refuse"
        yield f"{subject} ip {peer_field} {{ {', '.join(rule.peers)} }} {protocol} {ports} {verdict}"


def ruleset(topology, peered):
    """A script that replaces all rules at once. Established connections stay.

    The ranges in `peered` are behind `uplink`, and are routed without NAT, as through a VPN.
    """
    parts = {name: [] for name in ("ingress", "egress", "clients", "isolated", "inbound", "outbound", "peered")}
    for other in peered:
        parts["peered"].append(f"iifname uplink ip saddr {other} goto check_ingress")
        parts["peered"].append(f"oifname uplink ip daddr {other} goto check_egress")
        parts["outbound"].append(f"ip daddr {other} return")

    for interface in topology.interfaces:
        address = interface.address
        parts["ingress"] += statements(f"ip daddr {address}", "saddr", interface.ingress)
        parts["egress"] += statements(f"ip saddr {address}", "daddr", interface.egress)
        if interface.public_address:
            parts["inbound"].append(f"iifname uplink ip daddr {interface.public_address} dnat to {address}")
        if source := interface.public_address or interface.nat_address:
            parts["outbound"].append(f"oifname uplink ip saddr {address} snat to {source}")
        else:
            parts["isolated"].append(f"oifname uplink ip saddr {address} goto refuse")

    for listener in topology.listeners:
        parts["clients"] += statements(f"ip daddr {listener.address} tcp dport {listener.port}", "saddr", listener.clients)

    texts = {name: "\n".join(lines) for name, lines in parts.items()}
    return TABLE.format(range=topology.range, mark=BALANCER_MARK, **texts)
