"""The `/_test/` endpoints that inspect the emulated project, or change it as someone other than Castrum would."""

import json
import re

from compute import ARM64_IMAGE, IMAGE, LAUNCH_FAILURE, PROJECT, REGION, ZONES, interface
from controllers import Controllers
from store import collection_of, name_of, relative

TOKEN = "test-access-token"
HOST_PROJECT = "castrum-host"
LABELED = ("addresses", "disks", "forwardingRules", "instances")
# Generated values, user data, and the record, whose digests cover addresses.
VARIABLE_FIELDS = re.compile(
    r"id|selfLink|creationTimestamp|.*[fF]ingerprint|address|IPAddress|natIP|networkIP|metadata|castrum-(state|spec-.)"
)


def labels_of(body):
    description = body.get("description", "")
    return {**(json.loads(description) if description.startswith("{") else {}), **body.get("labels", {})}


def essence(value):
    if isinstance(value, list):
        return [essence(item) for item in value]
    if isinstance(value, dict):
        return {key: essence(item) for key, item in value.items() if not VARIABLE_FIELDS.fullmatch(key)}
    return value


class Scenarios:
    def own(self, collection=None, cluster=None):
        """The objects that Castrum created, by link, once all operations have finished."""
        self.compute.finish_due()

        def is_own(body):
            labels = labels_of(body)
            return labels.get("castrum-object") == body["name"] and cluster in (None, labels["castrum-cluster"])

        objects = self.compute.all(collection) if collection else self.compute.objects
        return {link: body for link, body in objects.items() if is_own(body) and not body["name"].startswith("other-")}

    def instance_of(self, cluster, node):
        return next(link for link, body in self.own("instances", cluster).items() if body["labels"]["castrum-name"] == node)

    def seed(self, collection, name, body):
        """Creates an object of another owner, unless it exists. Returns its link."""
        link = f"{collection}/{name}"
        if link not in self.compute.objects:
            self.compute.finish(relative(self.compute.any_insert(collection, {}, {"name": name, **body})["selfLink"]))
        return link

    def seed_network(self, name, cidr, project=PROJECT, description=""):
        network = self.seed(f"projects/{project}/global/networks", name, {"autoCreateSubnetworks": False, "description": description})
        subnet = {"network": network, "ipCidrRange": cidr, "description": description}
        allow_all = {"network": network, "priority": 1000, "allowed": [{"IPProtocol": "all"}], "description": description}
        self.seed(f"projects/{project}/global/firewalls", name, allow_all)
        return self.seed(f"projects/{project}/regions/{REGION}/subnetworks", name, subnet)

    def seed_instance(self, name, subnet, labels):
        zone = f"projects/{PROJECT}/zones/{ZONES[0]}"
        parameters = {"sourceImage": IMAGE, "diskSizeGb": "10", "diskType": f"{zone}/diskTypes/pd-balanced", "labels": labels}
        instance = {
            "machineType": f"{zone}/machineTypes/n2-standard-2",
            "labels": labels,
            "disks": [{"boot": True, "autoDelete": True, "initializeParams": parameters}],
            "networkInterfaces": [{"subnetwork": subnet}],
        }
        return self.seed(f"{zone}/instances", name, instance)

    def test_inventory(self):
        self.compute.finish_due()
        lines = [f"member {name_of(member)} of {name_of(group)}" for group, member in self.compute.members]
        for link, body in self.compute.objects.items():
            if link not in (IMAGE, ARM64_IMAGE):
                fields = essence({**body, "labels": labels_of(body), "description": None})
                lines.append(f"{collection_of(link)} {name_of(link)} {json.dumps(fields, sort_keys=True)}")
        return sorted(lines)

    def test_instances(self):
        def describe(body):
            nic, metadata = interface(body), {item["key"]: item["value"] for item in body["metadata"]["items"]}
            return {
                "node": body["labels"]["castrum-name"],
                "id": body["id"],
                "address": nic["networkIP"],
                "public_address": nic.get("accessConfigs", [{}])[0].get("natIP"),
                "running": body["status"] == "RUNNING",
                "user_data": metadata["user-data"],
            }

        return [describe(body) for body in self.own("instances").values()]

    def test_terminate(self, node):
        self.compute.remove_instance(self.instance_of(None, node))

    def test_untagged(self, tags):
        labeled = {link: body for link, body in self.own().items() if collection_of(link) in LABELED}
        return [link for link, body in labeled.items() if not tags.items() <= body.get("labels", {}).items()]

    def test_public_addresses(self):
        addresses = {instance["public_address"] for instance in self.test_instances()} - {None}
        return sorted(addresses | {body["address"] for body in self.own("addresses").values() if body["addressType"] == "EXTERNAL"})

    def test_existing_network(self, cidr, shared_vpc=False):
        self.seed_network("company", cidr, HOST_PROJECT if shared_vpc else PROJECT)
        network = f"projects/{HOST_PROJECT}/global/networks/company" if shared_vpc else "company"
        return {"settings": {"network": {"id": network, "subnets": ["company"]}}}

    def test_foreign(self, cluster):
        self.seed_instance("other-plain", self.seed_network("other-plain", "172.16.0.0/24"), {})
        name = "other-cluster"
        owner = {"cluster": "f" * 12, "site": "here", "kind": "machine", "name": "agents-1", "object": name}
        labels = {f"castrum-{key}": value for key, value in owner.items()}
        self.seed_instance(name, self.seed_network(name, "172.16.1.0/24", description=json.dumps(labels)), labels)

        # The clones keep the labels, refer to each other, and have addresses that nothing else has.
        def rename(text):
            text = re.sub(f"castrum-{cluster}-[a-z0-9-]+", lambda name: f"{name[0][:58]}-copy", text)
            return re.sub(r'("(?:address|IPAddress|natIP|networkIP)": ")\d+', r"\g<1>240", text)

        for link, body in self.own(cluster=cluster).items():
            kept = {key: body[key] for key in ("labels", "description") if key in body}
            self.compute.add(rename(link), {**json.loads(rename(json.dumps(body))), **kept})

    def test_block(self, cluster):
        self.blocker = self.seed_instance("other-blocker", next(iter(self.own("subnetworks", cluster))), {})
        return {"name": name_of(self.blocker)}

    def test_unblock(self):
        self.compute.remove_instance(self.blocker)

    def test_drift(self, cluster, what):
        if what == "rule":
            # A separate firewall rule would be another owner's object, so this opens a port in one of Castrum's.
            rule = next(body for body in self.own("firewalls", cluster).values() if "allowed" in body)
            rule["allowed"].append({"IPProtocol": "tcp", "ports": ["3389"]})
            rule["sourceRanges"] = ["0.0.0.0/0"]
        elif what == "target":
            instance = self.instance_of(cluster, "edges-1")
            self.compute.members.remove(next(entry for entry in self.compute.members if entry[1] == instance))
        else:
            self.compute.remove_instance(self.instance_of(cluster, "agents-1"))

    def test_controllers(self, action, variables, node):
        controllers = Controllers(self, variables, node)
        if action != "find":
            getattr(controllers, action)()
        return {"id": controllers.id, "additions": [name for name, present in controllers.additions().items() if present]}

    def test_fail_launch(self, on):
        self.compute.fails_launches = on
        return {"reason": LAUNCH_FAILURE}

    def test_quota(self, cpus):
        self.compute.limits["CPUS"] = cpus

    def test_vendor_list(self):
        from google.oauth2.credentials import Credentials
        from googleapiclient.discovery import build

        sdk = build("compute", "v1", credentials=Credentials(TOKEN), client_options={"api_endpoint": f"{self.url}/compute/v1/"})

        def list_all(resource, **scope):
            collection, items = getattr(sdk, resource)(), []
            request = collection.list(project=PROJECT, **scope)
            while request:
                response = request.execute()
                items += response.get("items", [])
                request = collection.list_next(request, response)
            return items

        for resource in ("networks", "firewalls"):
            list_all(resource)
        for resource in ("subnetworks", "routers", "addresses", "regionHealthChecks", "regionBackendServices", "forwardingRules"):
            list_all(resource, region=REGION)
        for resource in ("disks", "instanceGroups"):
            for zone in ZONES:
                list_all(resource, zone=zone)
        instances = [instance for zone in ZONES for instance in list_all("instances", zone=zone)]
        return sorted(instance["labels"]["castrum-name"] for instance in instances if "castrum-name" in instance.get("labels", {}))

    # The remaining endpoints are for the tests of this provider only.

    def test_objects(self, collection):
        self.compute.finish_due()
        return [body for _, body in sorted(self.compute.all(collection).items())]

    def test_edit(self, link, fields):
        self.compute.get(link).update(fields)

    def test_unreachable(self, zone):
        self.compute.unreachable_zone = zone
