"""The `/_test/` endpoints of the harness that all clouds share. tests/emulators/clouds/fake.py describes them."""

import base64
import ipaddress
import itertools
import re

from . import account
from .traffic import Traffic
from .controllers import Controllers
from .upgrade import Upgrade

ZONES = ["eu-central-1a", "eu-central-1b"]
IMAGE = "ami-0c1e0a8e5d3f4b202"
KMS_FAILURE = "Client.InvalidKMSKey.InvalidState"
# For each type of EC2 object: the action that lists it, the list in the response, and the field with its ID.
TYPES = {
    "vpc": ("DescribeVpcs", "vpcSet", "vpcId"),
    "subnet": ("DescribeSubnets", "subnetSet", "subnetId"),
    "internet-gateway": ("DescribeInternetGateways", "internetGatewaySet", "internetGatewayId"),
    "route-table": ("DescribeRouteTables", "routeTableSet", "routeTableId"),
    "nat-gateway": ("DescribeNatGateways", "natGatewaySet", "natGatewayId"),
    "address": ("DescribeAddresses", "addressesSet", "allocationId"),
    "security-group": ("DescribeSecurityGroups", "securityGroupInfo", "groupId"),
    "volume": ("DescribeVolumes", "volumeSet", "volumeId"),
    "interface": ("DescribeNetworkInterfaces", "networkInterfaceSet", "networkInterfaceId"),
    "instance": ("DescribeInstances", "reservationSet", "instanceId"),
}
# The fields, at any depth, that make up an object's essential configuration.
ESSENTIAL = {
    *("vpcId", "subnetId", "instanceId", "groupId", "gatewayId", "natGatewayId", "allocationId", "volumeId"),
    *("cidrBlock", "destinationCidrBlock", "availabilityZone", "size", "device", "instanceType", "imageId"),
    *("instanceLifecycle", "Scheme", "SubnetId", "Protocol", "Port", "HealthCheckPort", "TargetGroupArn", "Id"),
    *("HealthCheckProtocol", "HealthCheckPath"),
}


def fields(node):
    """Yields the essential fields of an object as `name=value`."""
    for name, value in node.items() if isinstance(node, dict) else enumerate(node):
        if not isinstance(value, str):
            yield from fields(value)
        elif name in ESSENTIAL and value:
            yield f"{name}={value}"


def rules(group):
    """Yields one line for each rule and source of a security group."""
    for direction in ("ipPermissions", "ipPermissionsEgress"):
        for rule in group.get(direction) or []:
            for kind, field in (("ipRanges", "cidrIp"), ("ipv6Ranges", "cidrIpv6"), ("groups", "groupId")):
                for source in rule.get(kind) or []:
                    yield f"{direction} {rule['ipProtocol']} {rule.get('fromPort')}-{rule.get('toPort')} {source[field]}"


def form(prefix, tags):
    """Encodes tags as request parameters."""
    pairs = enumerate(tags.items(), 1)
    return {f"{prefix}.{n}.{name}": text for n, pair in pairs for name, text in zip(("Key", "Value"), pair)}


class Harness(Traffic, Upgrade):
    """Each method `test_NAME` serves `/_test/NAME`."""

    def __init__(self, emulator, region):
        self.emulator, self.region = emulator, region
        self.numbers, self.blocker, self.url = itertools.count(), None, None

    def call(self, service, version, action, params):
        """Calls the API as another user of the account. Reads are never stale."""
        send = self.emulator.execute if action.startswith("Describe") else self.emulator.perform
        result = account.describe(send, self.region, service, version, action, params)
        assert not isinstance(result, str) or not result, f"{action}: {result}"
        return result

    def ec2(self, action, **params):
        return self.call("ec2", "2016-11-15", action, params)

    def elb(self, action, **params):
        return (self.call("elasticloadbalancing", "2015-12-01", action, params) or {}).get(f"{action}Result") or {}

    def objects(self, *kinds):
        """Yields (type, ID, tags, description) for the existing objects of some types, or of all."""
        for kind in kinds or [*TYPES, "LoadBalancer", "TargetGroup", "Listener"]:
            if kind in TYPES:
                action, items, field = TYPES[kind]
                found = (self.ec2(action) or {}).get(items) or []
                for one in [one for group in found for one in group["instancesSet"]] if kind == "instance" else found:
                    if one.get("state") != "deleted" and one.get("instanceState", {}).get("name") != "terminated":
                        yield kind, one[field], {tag["key"]: tag["value"] for tag in one.get("tagSet") or []}, one
                continue
            parents = [{"LoadBalancerArn": one[1]} for one in self.objects("LoadBalancer")] if kind == "Listener" else [{}]
            for one in (one for parent in parents for one in self.elb(f"Describe{kind}s", **parent).get(f"{kind}s") or []):
                tags = self.elb("DescribeTags", **{"ResourceArns.member.1": one[f"{kind}Arn"]})["TagDescriptions"][0]
                yield kind, one[f"{kind}Arn"], {tag["Key"]: tag["Value"] for tag in tags.get("Tags") or []}, one

    def owned(self, *kinds, cluster=None):
        """Like `objects`, but only those that Castrum created."""
        for kind, key, tags, one in self.objects(*kinds):
            is_copy = "copy" in tags or tags.get("castrum-id", key) not in (key, "pending")
            if "castrum-part" in tags and not is_copy and cluster in (None, tags["castrum-cluster"]):
                yield kind, key, tags, one

    def find(self, cluster, kind, resource="", part=""):
        """The ID of one of a cluster's objects."""
        for _, key, tags, _ in self.owned(kind, cluster=cluster):
            if tags["castrum-resource"].endswith(resource) and tags["castrum-part"].startswith(part):
                return key
        raise LookupError(f"the cluster has no {kind} {resource} {part}")

    def targets(self, group):
        return self.elb("DescribeTargetHealth", TargetGroupArn=group).get("TargetHealthDescriptions") or []

    def test_site(self, url):
        environment = {
            "AWS_ACCESS_KEY_ID": "AKIAIOSFODNN7EXAMPLE",
            "AWS_SECRET_ACCESS_KEY": "not-a-secret",
            "AWS_REGION": self.region,
            "AWS_ENDPOINT_URL": url,
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        settings = {"region": self.region, "zones": ZONES, "admin": ["100.64.113.0/24"], "stale": 0}
        return {"settings": settings, "environment": environment}

    def test_inventory(self):
        names, entries = {}, []
        for kind, key, tags, one in self.objects():
            state = ":pending" if tags.get("castrum-id") == "pending" else ":copy" if "copy" in tags else ""
            names[key] = f"{kind}<{tags.get('Name', '')}{state}>"
            links = rules(one) if kind == "security-group" else []
            if kind == "TargetGroup":
                links = [f"target {target['Target']['Id']}" for target in self.targets(key)]
            shallow = {"vpcId": one["vpcId"]} if kind == "security-group" else one
            entries += [(key, list(fields(shallow))), *((key, [link]) for link in links)]

        def named(text):
            return re.sub(r"arn:\S+|\b[a-z]+-[0-9a-f]{8,17}\b", lambda found: names.get(found.group(), "<>"), text)

        return sorted(" ".join([names[key], *sorted({named(text) for text in texts})]) for key, texts in entries)

    def test_instances(self):
        backend = self.emulator.ec2(self.region)
        return [
            {
                "node": tags["castrum-resource"].rpartition("/")[2],
                "id": key,
                "address": one["privateIpAddress"],
                "public_address": one.get("ipAddress") or None,
                "running": one["instanceState"]["name"] == "running",
                "user_data": base64.b64decode(backend.get_instance_by_id(key).received_user_data).decode(),
            }
            for _, key, tags, one in self.owned("instance")
        ]

    def test_untagged(self, tags):
        return [f"{kind} {found['Name']}" for kind, _, found, _ in self.owned() if not tags.items() <= found.items()]

    def test_public_addresses(self):
        balancers = [one["DNSName"] for *_, one in self.owned("LoadBalancer") if one["Scheme"] != "internal"]
        return balancers + [one["ipAddress"] for *_, one in self.owned("instance") if one.get("ipAddress")]

    def test_existing_network(self, cidr):
        vpc = self.ec2("CreateVpc", CidrBlock=cidr)["vpc"]["vpcId"]
        self.ec2("AssociateVpcCidrBlock", VpcId=vpc, CidrBlock="100.64.0.0/24")
        private, public = (self.create_subnet(vpc, block) for block in (cidr, "100.64.0.0/24"))
        for address in itertools.islice(ipaddress.ip_network(cidr).hosts(), 9):
            self.emulator.ec2(self.region).get_subnet(private).request_ip(str(address), None)
        gateway = self.ec2("CreateInternetGateway")["internetGateway"]["internetGatewayId"]
        self.ec2("AttachInternetGateway", InternetGatewayId=gateway, VpcId=vpc)
        table = self.ec2("CreateRouteTable", VpcId=vpc)["routeTable"]["routeTableId"]
        self.ec2("CreateRoute", RouteTableId=table, DestinationCidrBlock="0.0.0.0/0", GatewayId=gateway)
        self.ec2("AssociateRouteTable", RouteTableId=table, SubnetId=public)
        return {"settings": {"network": {"id": vpc, "subnets": [private], "publicSubnets": [public]}, "zones": ZONES[:1]}}

    def create_subnet(self, vpc, cidr):
        return self.ec2("CreateSubnet", VpcId=vpc, CidrBlock=cidr, AvailabilityZone=ZONES[0])["subnet"]["subnetId"]

    def launch(self, subnet):
        launched = self.ec2("RunInstances", ImageId=IMAGE, InstanceType="t3.micro", MinCount=1, MaxCount=1, SubnetId=subnet)
        return launched["instancesSet"][0]["instanceId"]

    def create_each_type(self):
        """Creates a VPC with one object of each type, and returns their IDs by type."""
        number = next(self.numbers)
        name, vpc = f"theirs-{number}", self.ec2("CreateVpc", CidrBlock=f"172.16.{number}.0/24")["vpc"]["vpcId"]
        subnet = self.create_subnet(vpc, f"172.16.{number}.0/24")
        address = self.ec2("AllocateAddress", Domain="vpc")["allocationId"]
        balancer = self.elb("CreateLoadBalancer", Name=name, Type="network", **{"Subnets.member.1": subnet})
        targets = self.elb("CreateTargetGroup", Name=name, Protocol="TCP", Port=80, VpcId=vpc)
        return {
            "vpc": vpc,
            "subnet": subnet,
            "address": address,
            "internet-gateway": self.ec2("CreateInternetGateway")["internetGateway"]["internetGatewayId"],
            "route-table": self.ec2("CreateRouteTable", VpcId=vpc)["routeTable"]["routeTableId"],
            "nat-gateway": self.ec2("CreateNatGateway", SubnetId=subnet, AllocationId=address)["natGateway"]["natGatewayId"],
            "security-group": self.ec2("CreateSecurityGroup", VpcId=vpc, GroupName=name, GroupDescription=name)["groupId"],
            "volume": self.ec2("CreateVolume", Size=1, AvailabilityZone=ZONES[0])["volumeId"],
            "instance": self.launch(subnet),
            "LoadBalancer": balancer["LoadBalancers"][0]["LoadBalancerArn"],
            "TargetGroup": targets["TargetGroups"][0]["TargetGroupArn"],
        }

    def test_foreign(self, cluster):
        clones = {kind: {**tags, "copy": "true"} for kind, _, tags, _ in self.owned(cluster=cluster)}
        other = {"castrum-cluster": "ffffffffffff", "castrum-resource": "here/network/nodes"}
        for tags_of in (lambda _: None, lambda _: other, clones.get):
            for kind, key in self.create_each_type().items():
                if tags_of(kind) and kind in TYPES:
                    self.ec2("CreateTags", **{"ResourceId.1": key}, **form("Tag", tags_of(kind)))
                elif tags_of(kind):
                    self.elb("AddTags", **{"ResourceArns.member.1": key}, **form("Tags.member", tags_of(kind)))

    def test_block(self, cluster):
        self.blocker = self.launch(self.find(cluster, "subnet"))
        return {"name": self.blocker}

    def test_unblock(self, **_):
        self.ec2("TerminateInstances", **{"InstanceId.1": self.blocker})

    def test_drift(self, cluster, what):
        if what == "rule":
            rule = {"IpProtocol": "tcp", "FromPort": 23, "ToPort": 23, "IpRanges.1.CidrIp": "0.0.0.0/0"}
            rule = {f"IpPermissions.1.{name}": value for name, value in {**rule, "IpRanges.1.Description": "mine"}.items()}
            self.ec2("AuthorizeSecurityGroupIngress", GroupId=self.find(cluster, "security-group", part="agent"), **rule)
        elif what == "target":
            target = {"Targets.member.1.Id": self.find(cluster, "instance", "/edges-1")}
            self.elb("DeregisterTargets", TargetGroupArn=self.find(cluster, "TargetGroup", "/public"), **target)
        else:
            self.ec2("TerminateInstances", **{"InstanceId.1": self.find(cluster, "instance", "/agents-1")})

    def test_controllers(self, action, variables, node):
        controllers = Controllers(self, variables, node)
        if action != "find":
            getattr(controllers, action)()
        return {"id": controllers.id, "additions": [name for name, present in controllers.additions().items() if present]}

    def test_fail_launch(self, on):
        self.emulator.limits["launch_failure"] = on and KMS_FAILURE
        return {"reason": KMS_FAILURE}

    def test_vendor_list(self):
        """Runs without the account's lock, because boto3 calls this server."""
        import boto3

        options = {"region_name": self.region, "endpoint_url": self.url, "aws_access_key_id": "A", "aws_secret_access_key": "B"}
        ec2, elb = boto3.client("ec2", **options), boto3.client("elbv2", **options)
        for action, _, _ in TYPES.values():
            getattr(ec2, re.sub(r"(?<!^)(?=[A-Z])", "_", action).lower())()
        elb.describe_load_balancers()
        elb.describe_target_groups()
        found = [one for group in ec2.describe_instances()["Reservations"] for one in group["Instances"]]
        found = [one for one in found if one["State"]["Name"] != "terminated"]
        tags = {one["InstanceId"]: {tag["Key"]: tag["Value"] for tag in one.get("Tags", [])} for one in found}
        return sorted(one["castrum-resource"].rpartition("/")[2] for key, one in tags.items() if one.get("castrum-id") == key)
