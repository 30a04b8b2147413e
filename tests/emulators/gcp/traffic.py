"""The `/_test/` endpoints for real nodes: how the project's objects affect packets. Defaults are those of the discovery document.

See https://cloud.google.com/firewall/docs/firewalls and https://cloud.google.com/load-balancing/docs/health-check-concepts.
"""

from dataclasses import asdict

from compute import PROJECT, interface
from store import name_of, relative
from topology import ALLOW_ALL, ANYWHERE, HealthCheck, Interface, Listener, Rule, Topology

# In one of the ranges from which external passthrough load balancers probe.
PROBE_ADDRESS = "209.85.204.1"
NAT_ADDRESS = "198.18.0.1"
# How long the firewall tracks an idle connection.
IDLE_SECONDS = 600


def has_any_tag(instance, tags):
    return not set(tags).isdisjoint(instance.get("tags", {}).get("items", []))


def in_network(compute, collection, instance):
    network = relative(interface(instance)["network"])
    return [body for body in compute.all(collection).values() if relative(body["network"]) == network]


def peers(compute, firewall):
    if firewall.get("direction") == "EGRESS":
        return firewall.get("destinationRanges") or [ANYWHERE]
    tags = firewall.get("sourceTags", [])
    tagged = [interface(one)["networkIP"] for one in compute.all("instances").values() if has_any_tag(one, tags)]
    ranges = firewall.get("sourceRanges", [])
    return ranges + tagged if ranges or tags else [ANYWHERE]


def rules(compute, instance, direction):
    """Yields the rules by priority. At equal priority, a denial wins."""
    firewalls = in_network(compute, "firewalls", instance)
    for firewall in sorted(firewalls, key=lambda one: (one.get("priority", 1000), not one.get("denied"))):
        is_target = not firewall.get("targetTags") or has_any_tag(instance, firewall["targetTags"])
        if not is_target or firewall.get("disabled") or firewall.get("direction", "INGRESS") != direction:
            continue
        for entry in firewall.get("denied") or firewall["allowed"]:
            protocol = None if entry["IPProtocol"] == "all" else entry["IPProtocol"]
            yield Rule(peers(compute, firewall), protocol, entry.get("ports", []), allow=not firewall.get("denied"))


def describe_interface(compute, instance):
    nats = [nat for router in in_network(compute, "routers", instance) for nat in router.get("nats", [])]
    has_nat = any(nat["sourceSubnetworkIpRangesToNat"].startswith("ALL_SUBNETWORKS") for nat in nats)
    return Interface(
        address=interface(instance)["networkIP"],
        ingress=list(rules(compute, instance, "INGRESS")),
        egress=[*rules(compute, instance, "EGRESS"), ALLOW_ALL],
        public_address=(interface(instance).get("accessConfigs") or [{}])[0].get("natIP"),
        nat_address=NAT_ADDRESS if has_nat else None,
    )


def describe_check(check):
    protocol = check["type"].lower()
    details = check[f"{protocol}HealthCheck"]
    return HealthCheck(
        protocol=protocol,
        port=details["port"],
        path=details.get("requestPath", "/"),
        interval=check.get("checkIntervalSec", 5),
        timeout=check.get("timeoutSec", 5),
        rise=check.get("healthyThreshold", 2),
        fall=check.get("unhealthyThreshold", 2),
    )


def listeners(compute):
    for rule in compute.all("forwardingRules").values():
        if rule["IPProtocol"] != "TCP" or rule["loadBalancingScheme"] != "EXTERNAL":
            continue
        service = compute.get(rule["backendService"])
        groups = [relative(backend["group"]) for backend in service["backends"]]
        targets = sorted(interface(compute.get(member))["networkIP"] for group, member in compute.members if group in groups)
        for port in map(int, rule["ports"]):
            yield Listener(
                address=rule["IPAddress"],
                port=port,
                clients=[ALLOW_ALL],
                targets=targets,
                target_port=port,
                check=describe_check(compute.get(service["healthChecks"][0])),
                source=PROBE_ADDRESS,
                keeps_client_address=True,
                idle_timeout=IDLE_SECONDS,
            )


class Traffic:
    def test_network(self):
        instances = list(self.own("instances").values())
        if not instances:
            return asdict(Topology())
        subnet = self.compute.get(interface(instances[0])["subnetwork"])
        mtu = self.compute.get(subnet["network"]).get("mtu", 1460)
        interfaces = [describe_interface(self.compute, instance) for instance in instances]
        return asdict(Topology(subnet["ipCidrRange"], mtu, interfaces, list(listeners(self.compute))))

    def test_provider_ids(self):
        return {one["name"]: f"gce://{PROJECT}/{name_of(one['zone'])}/{one['name']}" for one in self.own("instances").values()}

    def test_close_port(self, protocol, port):
        for link, firewall in self.own("firewalls").items():
            for entry in list(firewall.get("allowed", [])):
                if entry["IPProtocol"] == protocol and str(port) in entry.get("ports", []):
                    entry["ports"].remove(str(port))
                    if not entry["ports"]:
                        firewall["allowed"].remove(entry)
            if not firewall.get("allowed") and not firewall.get("denied"):
                del self.compute.objects[link]
