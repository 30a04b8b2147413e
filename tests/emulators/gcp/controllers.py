"""Acts on one node as cloud-provider-gcp and the Persistent Disk CSI driver do. clouds/fake.py describes `/_test/controllers`."""

import re
from ipaddress import ip_address, ip_network

from compute import interface
from store import name_of, relative

CLIENT = "198.51.100.200"
PROBE = "35.191.0.1"
AGENT_PORT = 7443
HEALTH_PORT = 10256


def covers(traffic, port):
    ranges = [text.split("-") for text in traffic.get("ports", ["0-65535"])]
    return traffic["IPProtocol"] in ("tcp", "all") and any(int(ends[0]) <= port <= int(ends[-1]) for ends in ranges)


class Controllers:
    def __init__(self, account, variables, node):
        self.account = account
        self.compute = account.compute
        self.variables = variables
        project, zone, name = re.fullmatch("gce://([^/]+)/([^/]+)/([^/]+)", node["provider_id"]).groups()
        # Load balancers find their instances by the names of the Nodes.
        assert project == variables["project"] and name == node["node_name"]
        self.zone = f"projects/{project}/zones/{zone}"
        self.link = f"{self.zone}/instances/{name}"
        self.instance = self.compute.get(self.link)
        self.id = self.instance["id"]

        self.network = "projects/{networkProject}/global/networks/{network}".format(**variables)
        subnet = "projects/{networkProject}/regions/{region}/subnetworks/{subnetwork}".format(**variables)
        assert [relative(interface(self.instance)[key]) for key in ("network", "subnetwork")] == [self.network, subnet]

    def add(self):
        """The Service also asks for the node agent's port, which no rule with the default priority may open."""
        allowed = [{"IPProtocol": "tcp", "ports": ["80", str(AGENT_PORT)]}]
        rule = {"network": self.network, "priority": 1000, "allowed": allowed, "targetTags": [self.variables["nodeTag"]]}
        self.account.seed(f"projects/{self.variables['networkProject']}/global/firewalls", "k8s-fw-web", rule)
        assert not self.admits(CLIENT, AGENT_PORT)

        group = self.account.seed(f"{self.zone}/instanceGroups", "k8s-ig", {"network": self.network})
        self.compute.instanceGroups_addInstances(group, {}, {"instances": [{"instance": self.link}]})
        disk = self.account.seed(f"{self.zone}/disks", "pvc-data", {"sizeGb": "10", "type": f"{self.zone}/diskTypes/pd-balanced"})
        self.compute.instances_attachDisk(self.link, {}, {"source": disk, "deviceName": "pvc-data"})
        self.compute.finish_due()

    def tamper(self):
        """Adds a network tag that only Castrum may use."""
        self.instance["tags"]["items"].append(f"{self.variables['clusterName']}-master")

    def admits(self, source, port):
        """The lowest priority wins, and a denial wins a tie."""
        matching = [
            (rule["priority"], bool(rule.get("allowed")))
            for rule in self.compute.all("firewalls").values()
            if set(rule["targetTags"]) & set(self.instance["tags"]["items"])
            and any(ip_address(source) in ip_network(text) for text in rule.get("sourceRanges", []))
            and any(covers(traffic, port) for traffic in rule.get("allowed") or rule["denied"])
        ]
        return min(matching)[1]

    def additions(self):
        return {
            "disk": any(name_of(disk["source"]) == "pvc-data" for disk in self.instance["disks"]),
            "membership": (f"{self.zone}/instanceGroups/k8s-ig", self.link) in self.compute.members,
            "rule": self.admits(CLIENT, 80) and self.admits(PROBE, HEALTH_PORT),
        }
