"""The rules of Microsoft.Network: validation, defaults, addresses and the read-only links between objects."""

from ipaddress import ip_network
from itertools import combinations, count

from store import error, other_case, references, top_level

CHILD_LISTS = (
    "subnets",
    "securityRules",
    "ipConfigurations",
    "frontendIPConfigurations",
    "backendAddressPools",
    "probes",
    "loadBalancingRules",
)
IN_USE = {
    "applicationSecurityGroups": "InUseApplicationSecurityGroupCannotBeDeleted",
    "loadBalancers": "LoadBalancerInUse",
    "natGateways": "InUseNatGatewayCannotBeDeleted",
    "networkInterfaces": "NicInUse",
    "networkSecurityGroups": "InUseNetworkSecurityGroupCannotBeDeleted",
    "publicIPAddresses": "PublicIPAddressCannotBeDeleted",
    "virtualNetworks": "InUseSubnetCannotBeDeleted",
}
PUBLIC_ADDRESS_LIMIT = 1000


def children(resource, *keys):
    """Yields the ID and the body of each child in the lists `keys`."""
    for key in keys or CHILD_LISTS:
        for child in resource.properties.get(key, []):
            yield f"{resource.id}/{key}/{child['name']}", child


def links(ids):
    return [{"id": other_case(target)} for target in ids]


def require_unique(values, code):
    if len(set(values)) != len(values):
        raise error(400, code, f"These values must differ: {values}.")


class Network:
    def __init__(self, store):
        self.store = store
        self.public_addresses = (f"198.18.{number // 250}.{number % 250 + 1}" for number in count())

    def prepare(self, resource, previous):
        """Validates the body of a PUT, and adds what Azure adds."""
        # Azure ignores this link, although the description does not mark it as read-only.
        resource.properties.pop("virtualMachine", None)
        for _, child in children(resource):
            child.pop("id", None)
            child.setdefault("properties", {})
        own = {child_id.lower() for child_id, _ in children(resource)}
        for holder, target in references(resource.body, resource.id):
            if target.lower() not in own:
                self.check_reference(resource, holder, target)
        for child_id, _ in children(previous) if previous else []:
            users = [user for user in self.store.users(child_id) if top_level(user) != resource.id.lower()]
            if child_id.lower() not in own and users:
                raise error(400, IN_USE[resource.kind], f"{child_id} is in use by {users[0]} and cannot be deleted.")
        if resource.kind in ("publicIPAddresses", "loadBalancers", "natGateways"):
            if resource.body.get("sku", {}).get("name") != "Standard":
                raise error(400, "InvalidSku", "The Basic SKU is retired.")
        match resource.kind:
            case "publicIPAddresses":
                self.prepare_public_ip(resource, previous)
            case "virtualNetworks":
                self.prepare_network(resource)
            case "networkSecurityGroups":
                self.prepare_security_group(resource)
            case "loadBalancers":
                self.prepare_load_balancer(resource)
            case "networkInterfaces":
                self.assign_addresses(resource, "ipConfigurations", first=10)

    def check_reference(self, resource, holder, target):
        found, body = self.store.resolve(target)
        if body is None or top_level(target) == resource.id.lower():
            raise error(400, "InvalidResourceReference", f"Resource {target} referenced by {holder} was not found.")
        if found.state in ("Deleting", "Failed"):
            raise error(400, "ReferencedResourceNotProvisioned", f"{target} is in the state {found.state}.")
        others = [user for user in self.store.users(target) if top_level(user) != resource.id.lower()]
        if found.kind == "publicIPAddresses" and others:
            raise error(400, "PublicIPAddressInUse", f"{target} is already allocated to {others[0]}.")

    def prepare_public_ip(self, resource, previous):
        if resource.properties.get("publicIPAllocationMethod") != "Static":
            raise error(400, "StandardAndDynamicAllocationNotSupported", "A Standard address must be static.")
        if not previous:
            if len(self.store.all("publicIPAddresses")) >= PUBLIC_ADDRESS_LIMIT:
                raise error(400, "PublicIPCountLimitReached", "Cannot create more public IP addresses.")
            resource.generated["address"] = next(self.public_addresses)
        resource.properties.pop("ipAddress", None)
        resource.properties.setdefault("idleTimeoutInMinutes", 4)

    def prepare_network(self, resource):
        space = [ip_network(prefix) for prefix in resource.properties["addressSpace"]["addressPrefixes"]]
        ranges = [ip_network(subnet["properties"]["addressPrefix"]) for _, subnet in children(resource)]
        if not all(any(one.subnet_of(outer) for outer in space) for one in ranges):
            raise error(400, "NetcfgSubnetRangeOutsideVnet", "A subnet is outside of the address space.")

    def prepare_security_group(self, resource):
        rules = [rule["properties"] for _, rule in children(resource)]
        require_unique([(rule["direction"], rule["priority"]) for rule in rules], "SecurityRuleConflict")
        for rule in rules:
            if not 100 <= rule["priority"] <= 4096:
                raise error(400, "SecurityRuleInvalidPriority", "The priority must be from 100 to 4096.")
            for side in ("source", "destination"):
                addresses = [f"{side}AddressPrefix", f"{side}AddressPrefixes", f"{side}ApplicationSecurityGroups"]
                for forms in (addresses, [f"{side}PortRange", f"{side}PortRanges"]):
                    if sum(bool(rule.get(form)) for form in forms) != 1:
                        raise error(400, "SecurityRuleParametersMissing", f"Set exactly one of {forms}.")
                    rule.setdefault(forms[1], [])
                prefixes = map(ip_network, rule[f"{side}AddressPrefixes"])
                if any(one.overlaps(other) for one, other in combinations(prefixes, 2)):
                    raise error(400, "OverlappingSubnetsNotPermittedInSecurityRule", "The address prefixes overlap.")

    def prepare_load_balancer(self, resource):
        rules = [rule["properties"] for _, rule in children(resource, "loadBalancingRules")]
        require_unique([(rule["protocol"], rule["backendPort"]) for rule in rules], "RulesUseSameBackendPortProtocolAndPool")
        probes = [probe["properties"] for _, probe in children(resource, "probes")]
        require_unique([probe["port"] for probe in probes], "ProbesUseSamePort")
        if any(probe["protocol"] not in ("Tcp", "Http", "Https") for probe in probes):
            raise error(400, "InvalidRequestFormat", "A probe must use Tcp, Http or Https.")
        for rule in rules:
            rule.setdefault("idleTimeoutInMinutes", 4)
        self.assign_addresses(resource, "frontendIPConfigurations", first=4)

    def assign_addresses(self, resource, key, first):
        for child_id, child in children(resource, key):
            properties = child["properties"]
            properties.setdefault("privateIPAllocationMethod", "Dynamic")
            properties.pop("privateIPAddress", None)
            if "subnet" in properties and child["name"] not in resource.generated:
                subnet_id = properties["subnet"]["id"]
                subnet = ip_network(self.store.resolve(subnet_id)[1]["properties"]["addressPrefix"])
                taken = {self.store.get(user).generated.get(user.split("/")[-1]) for user in self.store.users(subnet_id)}
                free = (str(subnet[index]) for index in range(first, subnet.num_addresses - 1))
                address = next((address for address in free if address not in taken), None)
                if address is None:
                    raise error(400, "SubnetIsFull", f"Subnet {subnet_id} has no address for {child_id}.")
                resource.generated[child["name"]] = address

    def check_delete(self, resource):
        targets = [resource.id, *(child_id for child_id, _ in children(resource))]
        for user in (user for target in targets for user in self.store.users(target)):
            if top_level(user) != resource.id.lower():
                raise error(400, IN_USE[resource.kind], f"{resource.id} is in use by {user} and cannot be deleted.")

    def render(self, resource, body):
        """Adds the read-only fields to `body`, a copy of the resource's own."""
        properties, users = body["properties"], self.store.users
        body["etag"] = f'W/"{resource.guid}-{resource.etag}"'
        properties["resourceGuid"] = resource.guid
        for key in CHILD_LISTS:
            for child in properties.get(key, []):
                child["id"] = f"{resource.id}/{key}/{child['name']}"
                child["properties"]["provisioningState"] = resource.state
                if key.lower().endswith("ipconfigurations") and child["name"] in resource.generated:
                    child["properties"]["privateIPAddress"] = resource.generated[child["name"]]
                if key == "subnets" and users(child["id"]):
                    child["properties"]["ipConfigurations"] = links(users(child["id"]))
                if key == "backendAddressPools" and (members := users(child["id"], "networkInterfaces")):
                    child["properties"]["backendIPConfigurations"] = links(members)
        for link in links(users(resource.id)):
            match resource.kind, link["id"].split("/")[7]:
                case "publicIPAddresses", user:
                    properties["natGateway" if user == "natGateways" else "ipConfiguration"] = link
                case "networkInterfaces", _:
                    properties["virtualMachine"] = link
                case "natGateways" | "networkSecurityGroups", user:
                    properties.setdefault("subnets" if user == "virtualNetworks" else user, []).append(link)
        if resource.kind == "publicIPAddresses":
            properties["ipAddress"] = resource.generated["address"]
