"""Applies the network of an emulated account to real packets, until standard input closes.

Creates the namespaces `internet` and `cloud`, and prints their paths as JSON. After each change in the account, applies the rules
and then prints the instances. tests/suites/clouds-boot/harness.rs boots their nodes on a bridge in `cloud`.
"""

import argparse
import json
import select
import socket
import sys
import time
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import firewall
from balancer import Balancer
from namespace import Namespace
from services import Relay, Resolver
from topology import Topology

POLL_SECONDS = 0.3
# Reading an account costs CPU time, so the polls end this long after the last API call.
SETTLE_SECONDS = 3

INTERNET = """
ip link add uplink type veth peer name uplink netns {cloud}
ip address add {admin}/32 dev uplink
ip address add {non_admin}/32 dev uplink
ip link set uplink up
ip route add default via 100.64.0.1 dev uplink onlink src {admin}
sysctl net.ipv4.ip_forward=1
"""
CLOUD = """
ip address add 100.64.0.1/32 dev uplink
ip link set uplink up
ip route add default via {admin} dev uplink onlink
ip rule add fwmark {mark} table 100
ip route add local default dev lo table 100
# Frames between nodes must pass through the chain `forward` too.
test -d /proc/sys/net/bridge || modprobe br_netfilter
sysctl net.bridge.bridge-nf-call-iptables=1 net.ipv4.ip_forward=1 net.ipv4.conf.all.arp_announce=2
sysctl net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
"""


def ask(emulator, endpoint):
    """Calls `/_test/ENDPOINT`. Returns `None` if the emulator does not implement it."""
    try:
        with build_opener(ProxyHandler({})).open(f"{emulator}/_test/{endpoint}", b"{}") as response:
            return json.load(response)
    except HTTPError as error:
        if error.code == 501:
            return None
        sys.exit(f"error: `/_test/{endpoint}` failed: {error.read().decode()}")


class Enforcer:
    def __init__(self, admin, non_admin, peered):
        self.peered = peered
        self.internet = Namespace()
        self.cloud = Namespace()
        self.internet.shell(INTERNET.format(cloud=self.cloud.path, admin=admin, non_admin=non_admin))
        self.cloud.shell(CLOUD.format(admin=admin, mark=firewall.BALANCER_MARK))
        self.resolver = Resolver()
        self.resolver.listen(self.internet)
        self.resolver.listen(self.cloud)
        self.topology = Topology()
        self.balancers = []
        self.known_links = self.links()
        self.known_sources = set()

    def enforce(self, topology):
        self.topology = topology
        self.cloud.shell("nft -f -", firewall.ruleset(topology, self.peered))
        self.resolver.addresses = {one.dns_name.lower(): one.address for one in topology.listeners if one.dns_name}

        for balancer in list(self.balancers):
            if not any(map(balancer.serves, topology.listeners)):
                balancer.stop()
                self.balancers.remove(balancer)
        for listener in topology.listeners:
            balancer = next((one for one in self.balancers if one.serves(listener)), None)
            if balancer is None:
                balancer = Balancer(self.cloud, listener)
                self.balancers.append(balancer)
            balancer.set_targets(listener.targets)

    def links(self):
        with self.cloud.entered():
            return set(socket.if_nameindex())

    def configure_new_links(self):
        """Sets the MTU of the bridge and its ports, so that larger frames are lost whatever a node configures."""
        for index, name in self.links() - self.known_links:
            # Without an address of its own, the bridge would change it when ports come and go.
            self.cloud.shell(f"ip link set {name} mtu {self.topology.mtu} address 06:00:00:00:00:{index:02x}")
            self.known_links.add((index, name))

    def add_new_sources(self):
        """Adds the balancers' source addresses to the bridge, once it has a node.

        The `local` provider refuses a range that another link uses, and expects its own address to be the bridge's first.
        """
        by_prefix = {name[:3]: name for _, name in self.known_links}
        if "cv-" not in by_prefix:
            return
        for source in {listener.source for listener in self.topology.listeners} - self.known_sources:
            self.cloud.shell(f"ip address add {source}/32 dev {by_prefix['cb-']}")
            self.known_sources.add(source)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--emulator", required=True, help="the emulator's URL")
    parser.add_argument("--proxy", required=True, help="the URL at which the provider calls the emulator")
    parser.add_argument("--admin", required=True, help="the default source address in `internet`")
    parser.add_argument("--non-admin", required=True, help="a second address in `internet`")
    parser.add_argument("--peered", action="append", default=[], help="a range in `internet` that is routed to the cloud")
    options = parser.parse_args()

    enforcer = Enforcer(options.admin, options.non_admin, options.peered)
    urls = [options.emulator, options.proxy, *(ask(options.emulator, "isolate") or [])]
    relay = Relay(enforcer.internet, {urlsplit(url).port for url in urls})
    print(json.dumps({"internet": enforcer.internet.path, "cloud": enforcer.cloud.path}), flush=True)

    previous = None
    polled = next_poll = 0
    while not select.select([sys.stdin], [], [], POLL_SECONDS)[0]:
        enforcer.configure_new_links()
        enforcer.add_new_sources()
        if time.monotonic() < next_poll or polled > relay.last_used + SETTLE_SECONDS:
            continue

        polled = time.monotonic()
        # In this order, the rules are never older than the instances.
        instances = ask(options.emulator, "instances")
        topology = Topology.from_json(ask(options.emulator, "network"))
        # Leaves at least half of a slow emulator's time to the provider.
        next_poll = 2 * time.monotonic() - polled

        topology.range = topology.range or enforcer.topology.range
        if topology.range and (instances, topology) != previous:
            enforcer.enforce(topology)
            print(json.dumps({"range": topology.range, "mtu": topology.mtu, "instances": instances}), flush=True)
            previous = instances, topology

    for balancer in enforcer.balancers:
        balancer.stop()


if __name__ == "__main__":
    main()
