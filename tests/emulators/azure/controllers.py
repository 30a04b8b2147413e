"""Acts on one node as cloud-provider-azure and the Azure Disk CSI driver do. clouds/fake.py describes `/_test/controllers`."""

from store import resource_id

NODE_PORT = 31000


def covers(rule, port):
    texts = rule.get("destinationPortRanges") or [rule["destinationPortRange"].replace("*", "0-65535")]
    ranges = [text.split("-") for text in texts]
    return rule["protocol"] in ("Tcp", "*") and any(int(ends[0]) <= port <= int(ends[-1]) for ends in ranges)


class Controllers:
    def __init__(self, account, variables, node):
        self.account = account
        self.cluster = variables["clusterName"]
        groups = f"/subscriptions/{variables['subscription']}/resourceGroups"
        group = f"{groups}/{variables['resourceGroup'].lower()}"
        # The name of the Node is that of the virtual machine.
        machine_id = resource_id("virtualMachines", node["node_name"], group)
        assert node["provider_id"] == f"azure://{machine_id}"
        self.machine = account.store.get(machine_id)
        self.id = self.machine.guid
        assert node["zone"] == f"{variables['region']}-{self.machine.body['zones'][0]}"

        self.disks = self.machine.properties["storageProfile"].setdefault("dataDisks", [])
        self.interface = account.store.get(self.machine.properties["networkProfile"]["networkInterfaces"][0]["id"])
        self.ip = self.interface.properties["ipConfigurations"][0]["properties"]
        network = resource_id("virtualNetworks", variables["network"], f"{groups}/{variables['networkResourceGroup']}")
        assert self.ip["subnet"]["id"].lower() == f"{network}/subnets/{variables['subnet']}".lower()
        self.firewall = account.store.get(resource_id("networkSecurityGroups", variables["securityGroup"], group))
        assert account.store.get(self.interface.properties["networkSecurityGroup"]["id"]) is self.firewall

    def save(self):
        for resource in (self.firewall, self.interface, self.machine):
            self.account.write(resource.id, resource.body)

    def add(self):
        rule = {"priority": 500, "direction": "Inbound", "access": "Allow", "protocol": "Tcp"}
        rule |= {"sourceAddressPrefix": "Internet", "sourcePortRange": "*"}
        rule |= {"destinationAddressPrefix": "198.51.100.200", "destinationPortRanges": ["80"]}
        self.firewall.properties["securityRules"].append({"name": "k8s-azure-lb_allow_IPv4_0123", "properties": rule})

        # The load balancer and its pool are named after the cluster. The controller skips a machine that is in another one.
        pools = {"backendAddressPools": [{"name": self.cluster}]}
        balancer = self.account.add("loadBalancers", self.cluster, pools, sku={"name": "Standard"})
        if not self.ip.get("loadBalancerBackendAddressPools"):
            self.ip["loadBalancerBackendAddressPools"] = [{"id": f"{balancer.id}/backendAddressPools/{self.cluster}"}]

        empty = {"creationData": {"createOption": "Empty"}, "diskSizeGB": 1}
        disk = self.account.add("disks", "pvc-data", empty, zones=self.machine.body["zones"])
        self.disks.append({"name": disk.name, "lun": len(self.disks), "createOption": "Attach", "managedDisk": {"id": disk.id}})
        self.save()

    def tamper(self):
        """Detaches Castrum's disk, and takes the interface out of its role's group."""
        del self.disks[0]
        self.ip["applicationSecurityGroups"] = []
        self.save()

    def admits(self, service_tag, port):
        matching = [
            (rule["priority"], rule["access"])
            for rule in (child["properties"] for child in self.firewall.properties["securityRules"])
            if rule.get("sourceAddressPrefix") in (service_tag, "*")
            and rule.get("destinationApplicationSecurityGroups") in (None, self.ip["applicationSecurityGroups"])
            and covers(rule, port)
        ]
        return min(matching)[1] == "Allow"

    def additions(self):
        return {
            "disk": any(disk.get("name") == "pvc-data" for disk in self.disks),
            "membership": any(pool["id"].endswith(self.cluster) for pool in self.ip.get("loadBalancerBackendAddressPools", [])),
            "rule": self.admits("Internet", 80) and self.admits("AzureLoadBalancer", NODE_PORT),
        }
