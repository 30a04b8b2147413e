"""The methods of Compute Engine that Castrum uses, with the rules that Google documents for each object type."""

import ipaddress
import itertools
import re

from store import URL, ApiError, Store, collection_of, name_of, page, relative, require, scope_of, strings

PROJECT, REGION = "castrum-test", "europe-west3"
ZONES = [f"{REGION}-{letter}" for letter in "abc"]
IMAGE = "projects/debian-cloud/global/images/debian-13-trixie-v20260101"
ARM64_IMAGE = "projects/debian-cloud/global/images/debian-13-trixie-arm64-v20260101"
# CPUs and memory in MiB.
MACHINE_TYPES = {
    "e2-medium": (2, 4096),
    "e2-highcpu-2": (2, 2048),
    "e2-standard-2": (2, 8192),
    "e2-standard-4": (4, 16384),
    "e2-standard-8": (8, 32768),
    "n2-standard-2": (2, 8192),
    "n4-standard-2": (2, 8192),
    "t2a-standard-2": (2, 8192),
}
PUBLIC_RANGES = [ipaddress.ip_network(text) for text in ("198.51.100.0/24", "192.0.2.0/24")]
LAUNCH_FAILURE = "Cloud KMS error when using key 'disks': the key is disabled"


def check_labels(labels):
    require(len(labels) <= 64, "Too many labels.")
    for key, value in labels.items():
        require(re.fullmatch("[a-z][a-z0-9_-]{0,62}", key) and re.fullmatch("[a-z0-9_-]{0,63}", value), f"Invalid label '{key}'.")


def interface(instance):
    return instance["networkInterfaces"][0]


class Compute(Store):
    """A method `RESOURCE.VERB` is served by `RESOURCE_VERB`, or else by `any_VERB`. Each takes a link, a query and a body."""

    def __init__(self):
        super().__init__()
        self.members = set()  # The links of an instance group and of an instance.
        self.limits = {"CPUS": 2000, "N2_CPUS": 2000, "INSTANCES": 1000, "SSD_TOTAL_GB": 50000, "IN_USE_ADDRESSES": 200}
        self.fails_launches = False
        self.unreachable_zone = None
        self.add(IMAGE, {"family": "debian-13", "status": "READY", "architecture": "X86_64", "diskSizeGb": "10"})
        self.add(ARM64_IMAGE, {"family": "debian-13-arm64", "status": "READY", "architecture": "ARM64", "diskSizeGb": "10"})

    # Methods of all types

    def any_get(self, link, query, body):
        return self.render({link: self.get(link)})[0]

    def any_list(self, link, query, body):
        found, rest = page({key: value for key, value in self.objects.items() if key.rsplit("/", 1)[0] == link}, query)
        return {"items": self.render(found), **rest} if found else {}

    def any_aggregatedList(self, link, query, body):
        collection, project, lost = name_of(link), scope_of(link), f"zones/{self.unreachable_zone}"
        reachable = {key: value for key, value in self.all(collection).items() if key.startswith(f"{project}/") and lost not in key}
        found, rest = page(reachable, query)
        items = {"zones/us-east1-b": {"warning": {"code": "NO_RESULTS_ON_PAGE"}}}
        for key, value in zip(found, self.render(found)):
            items.setdefault(scope_of(key).removeprefix(f"{project}/"), {collection: []})[collection].append(value)
        return {"items": items, **rest, **({"unreachables": [lost]} if self.unreachable_zone else {})}

    def any_insert(self, link, query, body):
        link = f"{link}/{body['name']}"
        self.require_free(link)
        require(len(body.get("description", "")) <= 2048, "The description is too long.")
        check_labels(body.get("labels", {}))
        effect = getattr(self, f"prepare_{collection_of(link)}")(link, body)
        self.add(link, body)
        return self.start(link, effect)

    def any_update(self, link, query, body):
        old = self.ready(link)
        if "fingerprint" in old:
            self.check_fingerprint(body.get("fingerprint"), old["fingerprint"])
        getattr(self, f"prepare_{collection_of(link)}")(link, body)
        for key in ("name", "network", "direction", "loadBalancingScheme"):
            require(body.get(key) == old.get(key), f"The field '{key}' cannot be changed.")
        generated = {key: old[key] for key in ("id", "selfLink", "creationTimestamp", "region") if key in old}
        return self.start(link, lambda: self.objects.update({link: {**body, **generated}}))

    def any_delete(self, link, query, body):
        target = self.ready(link)
        references = {URL + link, target.get("address")}
        if collection_of(link) != "networks":
            self.require_unused(link, references)
            return self.start(link, lambda: self.objects.pop(link))

        # The API accepts the deletion of a network that is in use, and its operation then fails.
        def delete():
            self.require_unused(link, references)
            del self.objects[link]

        return self.start(link, delete)

    def any_setLabels(self, link, query, body):
        target = self.ready(link)
        self.check_fingerprint(body.get("labelFingerprint"), target["labelFingerprint"])
        check_labels(body.get("labels", {}))
        return self.start(link, lambda: target.update(labels=body.get("labels", {}), labelFingerprint=self.fingerprint()))

    def any_wait(self, link, query, body):
        if link not in self.operations:
            raise ApiError(404, "notFound", f"The resource '{link}' was not found")
        # `wait` may return early. It does so once for each operation on a network.
        operation = self.operations[link]
        if collection_of(operation["targetLink"]) == "networks" and "progress" not in operation:
            operation["progress"] = 0
            return operation
        return self.finish(link)

    def require_unused(self, link, references):
        for user, other in self.objects.items():
            if user != link and not references.isdisjoint(strings(other)):
                message = f"The resource '{link}' is already being used by '{user}'"
                raise ApiError(400, "resourceInUseByAnotherResource", message)

    def render(self, objects):
        """Adds the fields that derive from other objects, and omits empty lists as the API does."""
        users = self.users() if any(collection_of(link) in ("addresses", "disks") for link in objects) else {}
        rendered = []
        for link, body in objects.items():
            body = {**body, "users": users.get(body.get("address", URL + link), [])}
            if collection_of(link) == "addresses" and body["users"]:
                body["status"] = "IN_USE"
            rendered.append({key: value for key, value in body.items() if value != []})
        return rendered

    def users(self):
        """The users of each disk, by URL, and of each address, by IP address."""
        users = {}
        for instance in self.all("instances").values():
            addresses = [config.get("natIP") for config in interface(instance).get("accessConfigs", [])]
            for used in [disk["source"] for disk in instance["disks"]] + addresses:
                users.setdefault(used, []).append(instance["selfLink"])
        for rule in self.all("forwardingRules").values():
            users.setdefault(rule["IPAddress"], []).append(rule["selfLink"])
        return users

    # The catalog and quotas

    def regions_get(self, link, query, body):
        quotas = [{"metric": metric, "limit": limit, "usage": self.usage(metric)} for metric, limit in self.limits.items()]
        return {"name": REGION, "zones": [f"{URL}projects/{PROJECT}/zones/{zone}" for zone in ZONES], "quotas": quotas}

    def projects_get(self, link, query, body):
        networks = {"metric": "NETWORKS", "limit": 15, "usage": len(self.all("networks"))}
        return {"name": PROJECT, "quotas": [networks, {"metric": "CPUS_ALL_REGIONS", "limit": -1, "usage": 0}]}

    def machineTypes_list(self, link, query, body):
        def describe(name, cpus, memory):
            traits = {"isSharedCpu": name == "e2-medium", "architecture": "ARM64" if name.startswith("t2a") else "X86_64"}
            return {"name": name, "selfLink": f"{URL}{link}/{name}", "guestCpus": cpus, "memoryMb": memory, **traits}

        found, rest = page({name: describe(name, *size) for name, size in MACHINE_TYPES.items()}, query)
        return {"items": list(found.values()), **rest}

    def images_getFromFamily(self, link, query, body):
        images, family = link.split("/family/")
        found = [key for key, image in self.all("images").items() if key.startswith(images) and image["family"] == family]
        return self.get(max(found, default=link))

    def usage(self, metric):
        instances = self.all("instances").values()
        if metric.endswith("CPUS"):
            series = "n2-" if metric == "N2_CPUS" else "e2-"
            types = [name_of(instance["machineType"]) for instance in instances if instance["status"] != "TERMINATED"]
            return sum(MACHINE_TYPES[name][0] for name in types if name.startswith(series))
        if metric == "SSD_TOTAL_GB":
            return sum(int(disk["sizeGb"]) for disk in self.all("disks").values())
        if metric == "IN_USE_ADDRESSES":
            return sum(len(interface(instance).get("accessConfigs", [])) for instance in instances)
        return len(instances)

    def taken_addresses(self):
        nics = [interface(instance) for instance in self.all("instances").values()]
        public = {config.get("natIP") for nic in nics for config in nic.get("accessConfigs", [])}
        return public | {nic["networkIP"] for nic in nics} | {address["address"] for address in self.all("addresses").values()}

    def allocate(self, candidates):
        taken = self.taken_addresses()
        for address in map(str, candidates):
            if address not in taken:
                return address
        raise ApiError(400, "ipSpaceExhausted", "The IP space is exhausted.")

    def public_address(self):
        return self.allocate(address for network in PUBLIC_RANGES for address in network.hosts())

    # `prepare_COLLECTION` checks and completes the body of an insert or update. It may return the operation's effect.

    def prepare_networks(self, link, body):
        require("autoCreateSubnetworks" in body, "Creation of legacy mode networks is deprecated.")

    def prepare_subnetworks(self, link, body):
        body.update(network=self.resolve(body["network"]), purpose="PRIVATE")
        require(ipaddress.ip_network(body["ipCidrRange"]).prefixlen <= 29, "The range is too small.")

    def prepare_routers(self, link, body):
        body["network"] = self.resolve(body["network"])
        for nat in body.get("nats", []):
            exclusive = nat.get("enableDynamicPortAllocation") and nat.get("enableEndpointIndependentMapping")
            require(not exclusive, "Dynamic port allocation excludes endpoint-independent mapping.")
            nat["type"] = "PUBLIC"

    def prepare_firewalls(self, link, body):
        body.update(network=self.resolve(body["network"]), logConfig=body.get("logConfig", {"enable": False}))
        require(relative(body["network"]).startswith(scope_of(link)), "The network is in another project.")
        require(bool(body.get("allowed")) != bool(body.get("denied")), "Exactly one of allowed and denied must be specified.")
        # A rule without a source is open to everyone.
        if not body.get("sourceTags"):
            body.setdefault("sourceRanges", ["0.0.0.0/0"])
        # The API does not promise an order.
        for key in ("sourceRanges", "sourceTags", "targetTags"):
            body.get(key, []).sort(reverse=True)

    def prepare_addresses(self, link, body):
        body.pop("labels", None)
        if body.setdefault("addressType", "EXTERNAL") == "INTERNAL":
            subnet = self.ready(body["subnetwork"])
            hosts = ipaddress.ip_network(subnet["ipCidrRange"])
            body.update(subnetwork=subnet["selfLink"], address=self.allocate(hosts[-n] for n in range(3, hosts.num_addresses)))
        else:
            body["address"] = self.public_address()
        body.update(status="RESERVING", labelFingerprint=self.fingerprint())
        return lambda: self.get(link).update(status="RESERVED")

    def prepare_instanceGroups(self, link, body):
        if "network" in body:
            body["network"] = self.resolve(body["network"])

    def prepare_healthChecks(self, link, body):
        probe = f"{body['type'].lower()}HealthCheck"
        require([key for key in body if key.endswith("HealthCheck")] == [probe], "The type must match the health check.")
        require(body["timeoutSec"] <= body["checkIntervalSec"], "The timeout must not exceed the interval.")
        body[probe].setdefault("proxyHeader", "NONE")

    def prepare_backendServices(self, link, body):
        require(len(body.get("healthChecks", [])) == 1, "A backend service needs exactly one health check.")
        body.update(healthChecks=[self.resolve(body["healthChecks"][0])], fingerprint=self.fingerprint())
        if "network" in body:
            require(body["loadBalancingScheme"] == "INTERNAL", "Only an internal backend service has a network.")
            body["network"] = self.resolve(body["network"])
        for backend in body.get("backends", []):
            require(backend.get("balancingMode") == "CONNECTION", "A passthrough load balancer needs the mode CONNECTION.")
            require("network" in self.ready(backend["group"]), "The instance group must have a network.")
            backend["group"] = self.resolve(backend["group"])

    def prepare_forwardingRules(self, link, body):
        body.pop("labels", None)
        service = self.ready(body["backendService"])
        body.update({key: self.resolve(body[key]) for key in ("backendService", "network", "subnetwork") if key in body})
        body["labelFingerprint"] = self.fingerprint()
        scheme = body["loadBalancingScheme"]
        require((body["IPProtocol"], scheme) == (service["protocol"], service["loadBalancingScheme"]), "The backend service differs.")
        address = self.reserved(body["IPAddress"], scheme)
        for other in self.all("forwardingRules").values():
            if other["IPAddress"] == body["IPAddress"]:
                require(scheme == "EXTERNAL" or address.get("purpose") == "SHARED_LOADBALANCER_VIP", "The address is in use.")
                require(other["IPProtocol"] != body["IPProtocol"] or set(other["ports"]).isdisjoint(body["ports"]), "Port in use.")

    def reserved(self, ip, address_type):
        addresses = self.all("addresses").items()
        found = [link for link, address in addresses if (address["address"], address["addressType"]) == (ip, address_type)]
        require(found, f"The specified IP address '{ip}' is not reserved.")
        return self.ready(found[0])

    # Disks

    def prepare_disks(self, link, body):
        require(body["type"].startswith(f"{scope_of(link)}/diskTypes/"), "The disk type is in another zone.")
        body.update(type=URL + body["type"], status="CREATING", labelFingerprint=self.fingerprint())
        return lambda: self.get(link).update(status="READY")

    def disks_resize(self, link, query, body):
        disk = self.ready(link)
        require(int(body["sizeGb"]) > int(disk["sizeGb"]), "The new size must be larger than the existing size.")

        def grow():
            disk["sizeGb"] = body["sizeGb"]
            for attached in (attached for instance in self.all("instances").values() for attached in instance["disks"]):
                if attached["source"] == disk["selfLink"]:
                    attached["diskSizeGb"] = body["sizeGb"]

        return self.start(link, grow)

    def attachment(self, instance_link, attached):
        disk = self.ready(attached["source"])
        require(relative(disk["zone"]) == scope_of(instance_link), "The disk is in another zone.")
        self.require_unused(relative(disk["selfLink"]), {disk["selfLink"]})
        return {"boot": False, **attached, "source": disk["selfLink"], "diskSizeGb": disk["sizeGb"]}

    # Instances

    def prepare_instances(self, link, body):
        machine_type, nic, (root, *others) = relative(body["machineType"]), interface(body), body["disks"]
        require(scope_of(machine_type) == scope_of(link) and name_of(machine_type) in MACHINE_TYPES, "Unknown machine type.")
        scheduling = body.get("scheduling", {})
        require(scheduling.get("provisioningModel") != "SPOT" or not scheduling.get("automaticRestart"), "Spot VMs cannot restart.")
        subnet = self.ready(nic["subnetwork"])
        private = self.allocate(itertools.islice(ipaddress.ip_network(subnet["ipCidrRange"]).hosts(), 9, None))
        nic.update(name="nic0", network=subnet["network"], subnetwork=subnet["selfLink"], networkIP=private)
        for config in nic.get("accessConfigs", []):
            self.assign(config)
        others = [self.attachment(link, attached) for attached in others]
        parameters, root_link = root.pop("initializeParams"), f"{scope_of(link)}/disks/{name_of(link)}"
        image, size = self.get(parameters["sourceImage"]), parameters["diskSizeGb"]
        require(int(size) >= int(image["diskSizeGb"]), "The disk cannot be smaller than the image.")
        self.require_free(root_link)
        disk = {"sizeGb": size, "type": parameters["diskType"], "sourceImage": image["selfLink"], "labels": parameters.get("labels", {})}
        self.prepare_disks(root_link, disk)
        self.add(root_link, {**disk, "status": "READY"})
        root.update(source=URL + root_link, deviceName="persistent-disk-0", diskSizeGb=size)
        body.update(disks=[root, *others], machineType=URL + machine_type, status="PROVISIONING", labelFingerprint=self.fingerprint())
        body.setdefault("tags", {})["fingerprint"] = self.fingerprint()
        return lambda: self.launch(link)

    def launch(self, link):
        """An instance that cannot start disappears, and only its operation has the reason."""
        exceeded = [metric for metric, limit in self.limits.items() if self.usage(metric) > limit]
        if exceeded or self.fails_launches:
            self.remove_instance(link)
        if exceeded:
            raise ApiError(403, "quotaExceeded", f"Quota '{exceeded[0]}' exceeded. Limit: {self.limits[exceeded[0]]} in region {REGION}.")
        if self.fails_launches:
            raise ApiError(400, "kmsPermissionDenied", LAUNCH_FAILURE)
        self.get(link)["status"] = "RUNNING"

    def assign(self, config):
        if "natIP" in config:
            self.reserved(config["natIP"], "EXTERNAL")
            require(config["natIP"] not in self.users(), "The specified external IP address is already in use.")
        else:
            config["natIP"] = self.public_address()

    def remove_instance(self, link):
        for disk in self.objects.pop(link)["disks"]:
            if disk.get("autoDelete"):
                del self.objects[relative(disk["source"])]
        self.members = {(group, member) for group, member in self.members if member != link}

    def instances_delete(self, link, query, body):
        self.ready(link)["status"] = "STOPPING"
        return self.start(link, lambda: self.remove_instance(link))

    def instances_getSerialPortOutput(self, link, query, body):
        name = self.ready(link.removesuffix("/serialPort"))["name"]
        return {"kind": "compute#serialPortOutput", "contents": f"Booting from Hard Disk 0...\r\n{name} login: "}

    def instances_stop(self, link, query, body):
        instance = self.ready(link)
        instance["status"] = "STOPPING"
        static = {address["address"] for address in self.all("addresses").values()}
        for config in interface(instance).get("accessConfigs", []):
            if config.get("natIP") not in static:
                config.pop("natIP", None)
        return self.start(link, lambda: instance.update(status="TERMINATED"))

    def instances_start(self, link, query, body):
        instance = self.ready(link)
        require(instance["status"] != "SUSPENDED", "A suspended instance must be resumed.")
        instance["status"] = "STAGING"
        for config in interface(instance).get("accessConfigs", []):
            config.setdefault("natIP", self.public_address())
        return self.start(link, lambda: instance.update(status="RUNNING"))

    def instances_resume(self, link, query, body):
        instance = self.ready(link)
        require(instance["status"] == "SUSPENDED", "The instance is not suspended.")
        return self.start(link, lambda: instance.update(status="RUNNING"))

    def instances_setTags(self, link, query, body):
        instance = self.ready(link)
        self.check_fingerprint(body.get("fingerprint"), instance["tags"]["fingerprint"])
        return self.start(link, lambda: instance.update(tags={**body, "fingerprint": self.fingerprint()}))

    def instances_attachDisk(self, link, query, body):
        instance, attached = self.ready(link), self.attachment(link, body)
        return self.start(link, lambda: instance["disks"].append(attached), busy=[link, relative(attached["source"])])

    def instances_detachDisk(self, link, query, body):
        instance = self.ready(link)
        found = [disk for disk in instance["disks"] if disk["deviceName"] == query["deviceName"]]
        require(found, "No attached disk has this device name.")
        return self.start(link, lambda: instance["disks"].remove(found[0]))

    def instances_addAccessConfig(self, link, query, body):
        nic = interface(self.ready(link))
        require(not nic.get("accessConfigs"), "At most one access config is supported.")
        self.assign(body)
        nic["accessConfigs"] = [body]
        return self.start(link)

    def instances_deleteAccessConfig(self, link, query, body):
        nic = interface(self.ready(link))
        require([config["name"] for config in nic.get("accessConfigs", [])] == [query["accessConfig"]], "No such access config.")
        return self.start(link, lambda: nic.pop("accessConfigs"))

    # Instance groups

    def instanceGroups_delete(self, link, query, body):
        operation = self.any_delete(link, query, body)
        self.members = {(group, member) for group, member in self.members if group != link}
        return operation

    def instanceGroups_listInstances(self, link, query, body):
        self.get(link)
        members = {member: self.get(member)["status"] for group, member in self.members if group == link}
        listed = {member: status for member, status in members.items() if body.get("instanceState") in ("ALL", status)}
        found, rest = page(listed, query)
        return {"items": [{"instance": URL + member, "status": status} for member, status in found.items()], **rest}

    def instanceGroups_addInstances(self, link, query, body):
        group, added = self.ready(link), {(link, relative(entry["instance"])) for entry in body["instances"]}
        for _, member in added:
            same_place = scope_of(member) == scope_of(link) and interface(self.ready(member))["network"] == group["network"]
            require(same_place, "The instance is in another zone or network.")
        if added & self.members:
            raise ApiError(400, "memberAlreadyExists", f"The instance is already a member of '{link}'.")
        self.members |= added
        return self.start(link, busy=[])

    def instanceGroups_removeInstances(self, link, query, body):
        self.ready(link)
        removed = {(link, relative(entry["instance"])) for entry in body["instances"]}
        if not removed <= self.members:
            raise ApiError(400, "memberNotFound", f"The instance is not a member of '{link}'.")
        return self.start(link, lambda: self.members.difference_update(removed), busy=[])
