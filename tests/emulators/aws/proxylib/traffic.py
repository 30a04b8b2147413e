"""The `/_test/` endpoints for real nodes: how the account's objects affect packets.

See vpc/latest/userguide/security-group-rules.html, and load-balancer-security-groups.html and target-group-health-checks.html in
elasticloadbalancing/latest/network.
"""

import sys
from dataclasses import asdict
from ipaddress import ip_network
from pathlib import Path

from moto.ec2.models import elastic_ip_addresses

sys.path.append(str(Path(__file__).resolve().parents[2] / "clouds"))
from topology import ALLOW_ALL, ANYWHERE, HealthCheck, Interface, Listener, Rule, Topology, port_range  # noqa: E402

MTU = 9001
IDLE_SECONDS = 350


def group_ids(holder):
    return [group["groupId"] for group in holder.get("groupSet") or []]


def describe_check(group):
    port = group.get("HealthCheckPort", "traffic-port")
    return HealthCheck(
        protocol=group["HealthCheckProtocol"].lower(),
        port=int(group["Port"] if port == "traffic-port" else port),
        path=group.get("HealthCheckPath", "/"),
        interval=int(group["HealthCheckIntervalSeconds"]),
        timeout=int(group["HealthCheckTimeoutSeconds"]),
        rise=int(group["HealthyThresholdCount"]),
        fall=int(group["UnhealthyThresholdCount"]),
        statuses=(group.get("Matcher") or {}).get("HttpCode", "200-399"),
    )


class Vpc:
    """A snapshot of the VPC that has `instances`."""

    def __init__(self, harness, instances):
        self.harness = harness
        self.instances = instances
        self.id = instances[0]["vpcId"]
        self.groups = self.read("security-group")
        self.tables = self.read("route-table").values()
        self.nat_gateways = self.read("nat-gateway")
        self.balancer_interfaces = [one for one in self.read("interface").values() if one.get("description", "").startswith("ELB ")]
        self.group_members = self.instances + self.balancer_interfaces

    def read(self, kind):
        return {key: one for _, key, _, one in self.harness.objects(kind) if self.id in (one.get("vpcId"), one.get("VpcId"))}

    def default_route(self, subnet):
        """A subnet without a route table of its own uses the main one."""
        links = [(link, table) for table in self.tables for link in table.get("associationSet") or []]
        tables = [table for link, table in links if link.get("subnetId") == subnet]
        tables += [table for link, table in links if link.get("main") == "true"]
        return next((route for route in tables[0]["routeSet"] if route.get("destinationCidrBlock") == ANYWHERE), {})

    def is_public(self, subnet):
        return self.default_route(subnet).get("gatewayId", "").startswith("igw-")

    def nat_address(self, subnet):
        gateway = self.nat_gateways.get(self.default_route(subnet).get("natGatewayId"))
        if gateway and self.is_public(gateway["subnetId"]):
            return gateway["natGatewayAddressSet"][0]["publicIp"]
        return None

    def rules(self, groups, direction):
        for rule in (rule for group in groups for rule in self.groups[group].get(direction) or []):
            peers = [one["cidrIp"] for one in rule.get("ipRanges") or []]
            for source in rule.get("groups") or []:
                peers += [one["privateIpAddress"] for one in self.group_members if source["groupId"] in group_ids(one)]
            protocol = None if rule["ipProtocol"] == "-1" else rule["ipProtocol"]
            yield Rule(peers, protocol, [port_range(rule["fromPort"], rule["toPort"])] if protocol in ("tcp", "udp") else [])

    def interface(self, holder):
        return Interface(
            address=holder["privateIpAddress"],
            ingress=list(self.rules(group_ids(holder), "ipPermissions")),
            egress=list(self.rules(group_ids(holder), "ipPermissionsEgress")),
            public_address=holder.get("ipAddress") if self.is_public(holder["subnetId"]) else None,
            nat_address=self.nat_address(holder["subnetId"]),
        )

    def targets(self, balancer, group):
        """A target gets no traffic in a zone that the balancer lacks."""
        zones = [zone["ZoneName"] for zone in balancer["AvailabilityZones"]]
        registered = [one["Target"]["Id"] for one in self.harness.targets(group) if one["TargetHealth"]["State"] != "draining"]
        reachable = [one for one in self.instances if one["placement"]["availabilityZone"] in zones]
        return sorted(one["privateIpAddress"] for one in reachable if one["instanceId"] in registered)

    def listeners(self):
        """A balancer is emulated by one of its interfaces, as with cross-zone balancing and without client IP preservation."""
        target_groups = self.read("TargetGroup")
        for arn, balancer in self.read("LoadBalancer").items():
            interfaces = [one for one in self.balancer_interfaces if f"/{balancer['LoadBalancerName']}/" in one["description"]]
            if balancer["Scheme"] == "internal" or not all(self.is_public(one["subnetId"]) for one in interfaces):
                continue
            source = interfaces[0]["privateIpAddress"]
            groups = balancer.get("SecurityGroups")
            for listener in self.harness.elb("DescribeListeners", LoadBalancerArn=arn).get("Listeners") or []:
                group = listener["DefaultActions"][0]["TargetGroupArn"]
                if listener["Protocol"] in ("TCP", "TCP_UDP"):
                    yield Listener(
                        address="198.19." + source.split(".", 2)[2],
                        dns_name=balancer["DNSName"],
                        port=int(listener["Port"]),
                        clients=list(self.rules(groups, "ipPermissions")) if groups else [ALLOW_ALL],
                        targets=self.targets(balancer, group),
                        target_port=int(target_groups[group]["Port"]),
                        check=describe_check(target_groups[group]),
                        source=source,
                        keeps_client_address=False,
                        idle_timeout=IDLE_SECONDS,
                    )


class Traffic:
    def test_isolate(self):
        """moto's Elastic IP addresses are in 127.0.0.0/8. That keeps other tests on this machine, but cannot lead to a node."""
        addresses = ip_network("198.18.0.0/16").hosts()
        elastic_ip_addresses.random_ip = lambda: str(next(addresses))
        return []

    def test_network(self):
        instances = [one for *_, one in self.owned("instance")]
        if not instances:
            return asdict(Topology())
        vpc = Vpc(self, instances)
        interfaces = [vpc.interface(holder) for holder in vpc.group_members]
        return asdict(Topology(vpc.read("vpc")[vpc.id]["cidrBlock"], MTU, interfaces, list(vpc.listeners())))

    def test_provider_ids(self):
        return {
            tags["castrum-resource"].rpartition("/")[2]: f"aws:///{one['placement']['availabilityZone']}/{key}"
            for _, key, tags, one in self.owned("instance")
        }
