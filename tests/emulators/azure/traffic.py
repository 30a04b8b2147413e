"""The `/_test/` endpoints for real nodes: how the subscription's objects affect packets.

See https://learn.microsoft.com/azure/virtual-network/network-security-groups-overview and
https://learn.microsoft.com/azure/load-balancer/load-balancer-custom-probe-overview.
"""

from dataclasses import asdict
from ipaddress import ip_address, ip_network

from network import children
from store import GROUP, SUBSCRIPTION
from topology import ALLOW_ALL, ANYWHERE, HealthCheck, Interface, Listener, Rule, Topology

PROBE_ADDRESS = "168.63.129.16"
MTU = 1500


def follow(store, reference):
    """The properties of the object or child that a reference names."""
    return store.resolve(reference["id"])[1]["properties"]


def public_address(store, reference):
    return reference and store.get(reference["id"]).generated["address"]


def members(store, reference):
    """The addresses in an application security group or a backend pool."""
    users = store.users(reference["id"], "networkInterfaces")
    return sorted(store.get(user).generated[user.split("/")[-1]] for user in users)


def ranges(store, rule, side, network):
    """The addresses on the `source` or `destination` side of a security rule."""
    if groups := rule.get(f"{side}ApplicationSecurityGroups"):
        return [address for group in groups for address in members(store, group)]
    tags = {
        "*": [ANYWHERE],
        "AzureLoadBalancer": [PROBE_ADDRESS],
        "VirtualNetwork": [network, PROBE_ADDRESS],
        "Internet": [str(part) for part in ip_network(ANYWHERE).address_exclude(ip_network(network))],
    }
    prefixes = rule.get(f"{side}AddressPrefixes") or [rule[f"{side}AddressPrefix"]]
    return [one for prefix in prefixes for one in tags.get(prefix, [prefix])]


def rules(store, group, direction, address, network):
    """Yields the rules of a security group that apply to `address`, by priority, and then Azure's default rules."""
    own_side, peer_side = ("destination", "source") if direction == "Inbound" else ("source", "destination")
    found = [rule["properties"] for rule in follow(store, group)["securityRules"]] if group else []
    for rule in sorted(found, key=lambda rule: rule["priority"]):
        applies = any(ip_address(address) in ip_network(one) for one in ranges(store, rule, own_side, network))
        if applies and rule["direction"] == direction:
            ports = rule.get("destinationPortRanges") or [rule["destinationPortRange"]]
            yield Rule(
                peers=ranges(store, rule, peer_side, network),
                protocol=None if rule["protocol"] == "*" else rule["protocol"].lower(),
                ports=[] if ports == ["*"] else ports,
                allow=rule["access"] == "Allow",
            )
    yield Rule([network, PROBE_ADDRESS]) if direction == "Inbound" else ALLOW_ALL


def describe_interface(store, interface, network):
    configuration = interface.properties["ipConfigurations"][0]
    address = interface.generated[configuration["name"]]
    subnet = follow(store, configuration["properties"]["subnet"])
    assert not subnet.get("networkSecurityGroup"), "a subnet's security group is not emulated"
    group = interface.properties.get("networkSecurityGroup")
    gateway = subnet.get("natGateway")
    return Interface(
        address=address,
        ingress=list(rules(store, group, "Inbound", address, network)),
        egress=list(rules(store, group, "Outbound", address, network)),
        public_address=public_address(store, configuration["properties"].get("publicIPAddress")),
        nat_address=gateway and public_address(store, follow(store, gateway)["publicIpAddresses"][0]),
    )


def describe_check(probe):
    interval = probe.get("intervalInSeconds", 15)
    threshold = probe.get("probeThreshold", 1)
    return HealthCheck(
        protocol=probe["protocol"].lower(),
        port=probe["port"],
        path=probe.get("requestPath"),
        interval=interval,
        timeout=interval,
        rise=threshold,
        fall=threshold,
    )


def listeners(store, balancer):
    for _, child in children(balancer, "loadBalancingRules"):
        rule = child["properties"]
        address = public_address(store, follow(store, rule["frontendIPConfiguration"]).get("publicIPAddress"))
        if address and rule["protocol"] == "Tcp":
            yield Listener(
                address=address,
                port=rule["frontendPort"],
                clients=[ALLOW_ALL],
                targets=members(store, rule["backendAddressPool"]),
                target_port=rule["backendPort"],
                check=describe_check(follow(store, rule["probe"])),
                source=PROBE_ADDRESS,
                keeps_client_address=True,
                idle_timeout=rule["idleTimeoutInMinutes"] * 60,
            )


class Traffic:
    def test_network(self):
        self.store.settle()
        interfaces = self.created("networkInterfaces")
        if not interfaces:
            return asdict(Topology())
        subnet = interfaces[0].properties["ipConfigurations"][0]["properties"]["subnet"]
        [network] = self.store.get(subnet["id"]).properties["addressSpace"]["addressPrefixes"]
        described = [describe_interface(self.store, interface, network) for interface in interfaces]
        ports = [listener for balancer in self.created("loadBalancers") for listener in listeners(self.store, balancer)]
        return asdict(Topology(network, MTU, described, ports))

    def test_provider_ids(self):
        # The cloud controller manager writes the resource group's name in lower case.
        machines = f"{SUBSCRIPTION}/resourceGroups/{GROUP.split('/')[-1].lower()}/providers/Microsoft.Compute/virtualMachines"
        return {machine.name: f"azure://{machines}/{machine.name}" for machine in self.created("virtualMachines")}
