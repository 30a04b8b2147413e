"""The `/_test/` endpoints for real nodes: how the project's objects affect packets, with Octavia's amphora provider.

See https://docs.openstack.org/api-ref/network/v2/ and https://docs.openstack.org/api-ref/load-balancer/v2/.
"""

from dataclasses import asdict

from populate import AUTH_URL, ENDPOINTS
from topology import ALLOW_ALL, ANYWHERE, HealthCheck, Interface, Listener, Rule, Topology, port_range


def address_of(port):
    return port["fixed_ips"][0]["ip_address"]


def describe_check(monitor, member):
    return HealthCheck(
        protocol=monitor["type"].lower(),
        port=member["monitor_port"] or member["protocol_port"],
        path=monitor["url_path"],
        interval=monitor["delay"],
        timeout=monitor["timeout"],
        rise=monitor["max_retries"],
        fall=monitor["max_retries_down"],
        statuses=monitor["expected_codes"],
        http_version=str(monitor["http_version"] or "1.0"),
    )


class Snapshot:
    """The project's objects. The provider changes them between two listings, so a reference may lead nowhere."""

    def __init__(self, project, ports):
        self.project = project
        self.ports = ports
        self.rules = [rule for group in project.list("security_groups") for rule in group["security_group_rules"]]
        self.public = {one["port_id"]: one["floating_ip_address"] for one in project.list("floatingips")}
        self.gateways = {router["id"]: router["external_gateway_info"] for router in project.list("routers")}
        self.balancers = {balancer["id"]: balancer for balancer in project.list("loadbalancers")}

    def rules_of(self, port, direction):
        if not port["port_security_enabled"]:
            yield ALLOW_ALL
        for rule in sorted(self.rules, key=lambda rule: rule["id"]):
            if rule["security_group_id"] in port["security_groups"] and (rule["direction"], rule["ethertype"]) == (direction, "IPv4"):
                peers = [rule["remote_ip_prefix"] or ANYWHERE]
                if group := rule["remote_group_id"]:
                    peers = [address_of(other) for other in self.ports if group in other["security_groups"]]
                has_ports = rule["protocol"] in ("tcp", "udp") and rule["port_range_min"]
                yield Rule(peers, rule["protocol"], [port_range(rule["port_range_min"], rule["port_range_max"])] if has_ports else [])

    def nat_address(self, network):
        for port in self.ports:
            gateway = self.gateways.get(port["device_id"])
            if port["network_id"] == network and gateway and gateway.get("enable_snat", True):
                return gateway["external_fixed_ips"][0]["ip_address"]
        return None

    def interface(self, port):
        return Interface(
            address=address_of(port),
            ingress=list(self.rules_of(port, "ingress")),
            egress=list(self.rules_of(port, "egress")),
            public_address=self.public.get(port["id"]),
            nat_address=self.nat_address(port["network_id"]),
        )

    def listeners(self):
        """The testbed has no amphorae. The balancer's own address, which is in the same subnet, stands in for theirs."""
        monitors = {monitor["pools"][0]["id"]: monitor for monitor in self.project.list("healthmonitors")}
        for listener in self.project.list("listeners"):
            pool = listener["default_pool_id"]
            balancer = self.balancers.get(listener["loadbalancers"][0]["id"])
            address = balancer and self.public.get(balancer["vip_port_id"])
            if not address or pool not in monitors or listener["protocol"] != "TCP":
                continue
            if members := self.project.cloud.load_balancer.get(f"lbaas/pools/{pool}/members").json().get("members"):
                yield Listener(
                    address=address,
                    port=listener["protocol_port"],
                    clients=[Rule(listener["allowed_cidrs"] or [ANYWHERE])],
                    targets=sorted(member["address"] for member in members if member["admin_state_up"] and member["weight"]),
                    target_port=members[0]["protocol_port"],
                    check=describe_check(monitors[pool], members[0]),
                    source=balancer["vip_address"],
                    keeps_client_address=False,
                    idle_timeout=min(listener["timeout_client_data"], listener["timeout_member_data"]) // 1000,
                )


class Traffic:
    def test_isolate(self):
        return [AUTH_URL, *ENDPOINTS.values()]

    def test_network(self):
        ports = [port for port in self.list("ports") if port["fixed_ips"]]
        machines = [port for port in ports if port["device_owner"].startswith("compute:")]
        if not machines:
            return asdict(Topology())
        subnet = self.cloud.network.get_subnet(machines[0]["fixed_ips"][0]["subnet_id"])
        mtu = self.cloud.network.get_network(subnet.network_id).mtu

        snapshot = Snapshot(self, ports)
        interfaces = [snapshot.interface(port) for port in machines]
        interfaces += [Interface(one["vip_address"], [], [ALLOW_ALL]) for one in snapshot.balancers.values() if one["vip_address"]]
        return asdict(Topology(subnet.cidr, mtu, interfaces, list(snapshot.listeners())))

    def test_provider_ids(self):
        return {node: f"openstack:///{server['id']}" for node, server in self.servers().items()}
