"""A stateful fake of one Azure subscription. This file has the `/_test/` endpoints, which clouds/fake.py describes.

api.py serves Azure's own API, with the rules in compute.py and network.py. These rules come from Azure's documentation
and have not been compared with the real service.
"""

import copy
import json
import re
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clouds"))

import compute
from api import IDENTITY_HEADER, TOKEN, Api
from controllers import Controllers
from fake import serve
from network import children
from store import GROUP, REGION, SUBSCRIPTION, Resource, resource_id
from traffic import Traffic

SUBSCRIPTION_ID, GROUP_NAME = SUBSCRIPTION.split("/")[-1], GROUP.split("/")[-1]


def without_empty(value):
    """Azure does not distinguish an empty list from a missing one."""
    if isinstance(value, dict):
        return {key: without_empty(item) for key, item in value.items() if item != []}
    return [without_empty(item) for item in value] if isinstance(value, list) else value


class Azure(Traffic, Api):
    def add(self, kind, name, properties, group=GROUP, **fields):
        """Creates an object of another owner."""
        body = {"location": REGION, "properties": properties, **fields}
        return self.write(resource_id(kind, name, group), body, is_foreign=True)

    def add_network(self, name, cidr, group=GROUP, **subnet):
        subnets = [{"name": "default", "properties": {"addressPrefix": cidr, **subnet}}]
        return self.add("virtualNetworks", name, {"addressSpace": {"addressPrefixes": [cidr]}, "subnets": subnets}, group)

    def add_interface(self, name, subnet_id, **fields):
        configuration = {"name": "primary", "properties": {"subnet": {"id": subnet_id}}}
        return self.add("networkInterfaces", name, {"ipConfigurations": [configuration]}, **fields)

    def created(self, kind=None):
        """The objects that a client created through the API."""
        resources = self.store.all(kind) if kind else self.store.resources.values()
        return [resource for resource in resources if not resource.is_foreign]

    def of_cluster(self, cluster, kind, name="nodes"):
        tags = {"castrum-cluster": cluster, "castrum-name": name}
        return next(resource for resource in self.created(kind) if tags.items() <= resource.tags.items())

    def test_site(self, url):
        settings = {"subscription": SUBSCRIPTION_ID, "resourceGroup": GROUP_NAME, "region": REGION, "zones": ["1", "2"]}
        return {
            "settings": {**settings, "admin": ["100.64.113.0/24"], "endpoint": url},
            "environment": {
                "IDENTITY_ENDPOINT": f"{url}/msi/token",
                "IDENTITY_HEADER": IDENTITY_HEADER,
                # These would take precedence if the developer's environment has them.
                **dict.fromkeys(["AZURE_CLIENT_SECRET", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_CLIENT_CERTIFICATE_PATH"], ""),
            },
        }

    def test_inventory(self):
        self.store.settle(everything=True)
        return sorted(
            f"{resource.kind} {resource.name} {json.dumps(without_empty(resource.body), sort_keys=True).lower()}"
            for resource in self.store.resources.values()
        )

    def test_instances(self):
        self.store.settle()
        instances = []
        for machine in self.created("virtualMachines"):
            interface = self.store.get(machine.properties["networkProfile"]["networkInterfaces"][0]["id"])
            configuration = interface.properties["ipConfigurations"][0]
            public = configuration["properties"].get("publicIPAddress")
            instances.append(
                {
                    "node": machine.properties["osProfile"]["computerName"],
                    "id": machine.guid,
                    "address": interface.generated[configuration["name"]],
                    "public_address": public and self.store.get(public["id"]).generated["address"],
                    "running": machine.generated["power"] == "running",
                    "user_data": machine.generated["user_data"],
                }
            )
        return instances

    def test_untagged(self, tags):
        return [resource.id for resource in self.created() if not tags.items() <= resource.tags.items()]

    def test_public_addresses(self):
        addresses = self.store.all("publicIPAddresses")
        return sorted(ip.generated["address"] for ip in addresses if not self.store.users(ip.id, "natGateways"))

    def test_existing_network(self, cidr):
        group, standard = f"{SUBSCRIPTION}/resourceGroups/shared", {"name": "Standard"}
        address = self.add("publicIPAddresses", "egress", {"publicIPAllocationMethod": "Static"}, group, sku=standard)
        gateway = self.add("natGateways", "egress", {"publicIpAddresses": [{"id": address.id}]}, group, sku=standard)
        network = self.add_network("company", cidr, group, natGateway={"id": gateway.id}, defaultOutboundAccess=False)
        return {"settings": {"network": {"id": network.id, "subnets": ["default"]}}}

    def test_foreign(self, cluster):
        originals = [resource for resource in self.created() if resource.tags.get("castrum-cluster") == cluster]
        ids = re.compile("|".join(re.escape(resource.id) + '(?=["/])' for resource in originals), re.IGNORECASE)
        for resource in originals:
            # The clones refer to each other, so they do not keep the originals from being deleted.
            body = json.loads(ids.sub(r"\g<0>-clone", json.dumps(resource.body)))
            self.store.save(Resource(f"{resource.id}-clone", body, copy.deepcopy(resource.generated), is_foreign=True))
        subnet_id = f"{self.add_network('unlabelled', '192.168.0.0/24').id}/subnets/default"
        self.add_interface("unlabelled", subnet_id)
        name = "castrum-ffffffffffff-0000-agents-1"
        labels = {"cluster": "f" * 12, "site": "here", "kind": "machine", "name": "agents-1", "object": name}
        self.add_interface(name, subnet_id, tags={f"castrum-{key}": value for key, value in labels.items()})

    def test_block(self, cluster):
        subnet_id, _ = next(children(self.of_cluster(cluster, "virtualNetworks")))
        return {"name": self.add_interface("blocker", subnet_id).name}

    def test_unblock(self):
        self.store.remove(self.store.get(resource_id("networkInterfaces", "blocker")))

    def test_drift(self, cluster, what):
        if what == "instance":
            return self.compute.delete(self.of_cluster(cluster, "virtualMachines", "agents-1"))
        if what == "rule":
            resource = self.of_cluster(cluster, "networkSecurityGroups")
            rule = {"priority": 900, "direction": "Inbound", "access": "Allow", "protocol": "Tcp", "description": "by hand"}
            rule |= {"sourceAddressPrefix": "*", "sourcePortRange": "*", "destinationAddressPrefix": "*"}
            resource.properties["securityRules"].append({"name": "rdp", "properties": {**rule, "destinationPortRange": "3389"}})
        elif what == "target":
            resource = self.of_cluster(cluster, "networkInterfaces", "edges-1")
            del resource.properties["ipConfigurations"][0]["properties"]["loadBalancerBackendAddressPools"]
        self.write(resource.id, resource.body)

    def test_controllers(self, action, variables, node):
        controllers = Controllers(self, variables, node)
        if action != "find":
            getattr(controllers, action)()
        return {"id": controllers.id, "additions": [name for name, present in controllers.additions().items() if present]}

    def test_fail_launch(self, on):
        self.compute.fails_launch = on
        return {"reason": compute.LAUNCH_ERROR["message"]}

    def test_quota(self, cpus):
        self.compute.cpu_limit = cpus

    def test_vendor_list(self):
        from azure.core.credentials import AccessToken
        from azure.mgmt.compute import ComputeManagementClient
        from azure.mgmt.network import NetworkManagementClient

        class Credential:
            def get_token(self, *scopes, **options):
                return AccessToken(TOKEN, int(time.time()) + 3600)

        def listed(method):
            return [entry.as_dict() for entry in method(GROUP_NAME, enforce_https=False)]

        computes = ComputeManagementClient(Credential(), SUBSCRIPTION_ID, base_url=self.url)
        networks = NetworkManagementClient(Credential(), SUBSCRIPTION_ID, base_url=self.url)
        machines = listed(computes.virtual_machines.list)
        others = listed(computes.disks.list_by_resource_group)
        for kind in (
            networks.application_security_groups,
            networks.load_balancers,
            networks.nat_gateways,
            networks.network_interfaces,
            networks.network_security_groups,
            networks.public_ip_addresses,
            networks.virtual_networks,
        ):
            others += listed(kind.list)
        assert len(machines) + len(others) == len(self.store.resources), "the SDK did not list every object"
        return [machine["properties"]["osProfile"]["computerName"] for machine in machines]

    # Only the tests in only_azure.rs use the remaining endpoints.

    def test_objects(self, kind):
        return [self.render(resource) for resource in self.store.all(kind)]

    def test_put(self, id, body):
        """Creates or replaces an object as another user would."""
        operation = self.description.find("PUT", id)
        self.write(id, operation.schemas.writable(operation.body, body), is_foreign=True)

    def test_family_quotas(self, **limits):
        self.compute.family_limits.update(limits)

    def test_revoke(self, action):
        self.group_actions.remove(action)

    def test_throttle_polls(self, count):
        self.throttled_polls = count


if __name__ == "__main__":
    serve(Azure())
