"""The rules of Microsoft.Compute: machines, disks, sizes, images and CPU quotas."""

import base64

from store import REGION, Resource, error, other_case, references, resource_id

ZONES = ["1", "2", "3"]
REGION_WITHOUT_ZONES = "westcentralus"
# By name: the quota family, CPUs, memory in GiB, and the capabilities that differ from the usual ones.
SIZES = {
    "Standard_A2_v2": ("standardAv2Family", 2, 4, {"PremiumIO": "False", "HyperVGenerations": "V1"}),
    "Standard_B1ls": ("standardBSFamily", 1, 0.5, {"LowPriorityCapable": "False"}),
    "Standard_D2ls_v5": ("standardDLSv5Family", 2, 4, {}),
    "Standard_D2ps_v5": ("standardDPSv5Family", 2, 8, {"CpuArchitectureType": "Arm64"}),
    "Standard_D2s_v5": ("standardDSv5Family", 2, 8, {}),
    "Standard_D4s_v5": ("standardDSv5Family", 4, 16, {}),
    "Standard_D8s_v5": ("standardDSv5Family", 8, 32, {}),
}
# The subscription may not use this size in this zone.
RESTRICTED = ("Standard_D8s_v5", "2")
IMAGES = {("debian", "debian-13", "13-gen2"): "x64", ("debian", "debian-13", "13-arm64"): "Arm64"}
# In the API's order, which is alphabetical.
IMAGE_VERSIONS = ["0.20250210.1000", "0.20250210.999"]
IMAGE_GIB = 30
LAUNCH_ERROR = {"code": "OSProvisioningClientError", "message": "The guest OS failed to report that it is ready."}


def skus(region):
    zones = {REGION: ZONES, REGION_WITHOUT_ZONES: []}.get(region)
    if zones is None:
        return []
    place = {"locations": [region], "locationInfo": [{"location": region, "zones": zones}]}
    entries = [{"resourceType": "disks", "name": "Premium_LRS", **place}]
    for name, (family, cpus, memory, special) in SIZES.items():
        capabilities = {
            "vCPUs": cpus,
            "MemoryGB": memory,
            "MaxDataDiskCount": 2 * cpus,
            "CpuArchitectureType": "x64",
            "HyperVGenerations": "V1,V2",
            "LowPriorityCapable": "True",
            "PremiumIO": "True",
            **special,
        }
        restriction = {"type": "Zone", "restrictionInfo": {"locations": [region], "zones": [RESTRICTED[1]]}}
        entries.append(
            {
                "resourceType": "virtualMachines",
                "name": name,
                "family": family,
                "capabilities": [{"name": key, "value": str(value)} for key, value in capabilities.items()],
                "restrictions": [restriction] if name == RESTRICTED[0] and zones else [],
                **place,
            }
        )
    return entries


def invalid(message):
    return error(400, "InvalidParameter", message)


def quotas_of(machine):
    """The quotas that a machine counts against, with its CPUs."""
    family, cpus, *_ = SIZES[machine.properties["hardwareProfile"]["vmSize"]]
    is_spot = machine.properties.get("priority") == "Spot"
    return dict.fromkeys(["lowPriorityCores"] if is_spot else ["cores", family], cpus)


class Compute:
    def __init__(self, store):
        self.store = store
        self.cpu_limit = 10_000
        self.family_limits = {}
        self.fails_launch = False

    def limit(self, quota):
        return self.family_limits.get(quota, self.cpu_limit)

    def usages(self):
        used = dict.fromkeys(["cores", "lowPriorityCores", *(size[0] for size in SIZES.values())], 0)
        for machine in self.store.all("virtualMachines"):
            for name, cpus in quotas_of(machine).items():
                used[name] += cpus
        return used

    def prepare(self, resource, previous):
        """Validates the body after a PUT or PATCH, and adds what Azure adds."""
        if previous and resource.body.get("zones") != previous.body.get("zones"):
            raise error(409, "PropertyChangeNotAllowed", "Changing property 'zones' is not allowed.")
        if not set(resource.body.get("zones", [])) <= set(ZONES if resource.body["location"] == REGION else []):
            raise error(400, "InvalidAvailabilityZone", "The zone is not supported in this location.")
        if resource.kind == "disks":
            if previous and resource.properties["diskSizeGB"] < previous.properties["diskSizeGB"]:
                raise error(400, "BadRequest", "Reducing the size of a disk is not supported.")
            return
        self.check_attachments(resource)
        if not previous:
            self.prepare_launch(resource)
        elif "customData" in resource.properties["osProfile"]:
            raise error(409, "PropertyChangeNotAllowed", "Changing property 'customData' is not allowed.")

    def check_attachments(self, machine):
        for _, target in references(machine.body, machine.id):
            found = self.store.get(target)
            if not found:
                raise error(404, "NotFound", f"Resource {target} was not found.")
            if any(user.lower() != machine.id.lower() for user in self.store.users(target)):
                code = "OperationNotAllowed" if found.kind == "disks" else "NicInUse"
                raise error(409, code, f"{target} is attached to another virtual machine.")
            if found.kind == "disks" and found.body.get("zones") != machine.body.get("zones"):
                raise error(400, "BadRequest", f"Disk {target} is not in the zone of the virtual machine.")
        luns = [disk["lun"] for disk in machine.properties["storageProfile"].get("dataDisks", [])]
        if len(set(luns)) != len(luns):
            raise invalid("Two disks have the same LUN.")

    def prepare_launch(self, machine):
        properties = machine.properties
        size, storage, profile = properties["hardwareProfile"]["vmSize"], properties["storageProfile"], properties["osProfile"]
        if size not in SIZES or (size, *machine.body.get("zones", [])) == RESTRICTED:
            raise error(409, "SkuNotAvailable", f"The size {size} is not available in this location or zone.")
        image, os_disk = storage["imageReference"], storage["osDisk"]
        if (image["publisher"].lower(), image["offer"], image["sku"]) not in IMAGES or image["version"] not in IMAGE_VERSIONS:
            raise error(404, "PlatformImageNotFound", "The platform image is not available.")
        if os_disk["diskSizeGB"] < IMAGE_GIB:
            raise error(409, "OperationNotAllowed", "The specified disk size is smaller than that of the image.")
        if not (profile.get("adminPassword") or profile.get("linuxConfiguration", {}).get("ssh", {}).get("publicKeys")):
            raise invalid("Authentication using either SSH or by user name and password must be enabled.")
        identity = machine.body.get("identity", {})
        if identity.get("type") == "UserAssigned" and not identity.get("userAssignedIdentities"):
            raise invalid("The identity IDs must not be empty for the identity type 'UserAssigned'.")
        used = self.usages()
        for name, cpus in quotas_of(machine).items():
            if used[name] + cpus > self.limit(name):
                message = f"Operation could not be completed as it results in exceeding approved {name} quota."
                raise error(409, "OperationNotAllowed", message)
        disk_id = resource_id("disks", os_disk["name"], machine.id.split("/providers/")[0])
        if self.store.get(disk_id):
            raise invalid(f"Disk {os_disk['name']} already exists. Only CreateOption.Attach is supported.")
        disk = {
            **{key: machine.body[key] for key in ("location", "zones") if key in machine.body},
            "sku": {"name": os_disk["managedDisk"]["storageAccountType"]},
            "properties": {
                "osType": "Linux",
                "creationData": {"createOption": "FromImage"},
                "diskSizeGB": os_disk["diskSizeGB"],
            },
        }
        self.store.save(Resource(disk_id, disk, is_foreign=machine.is_foreign))
        os_disk["managedDisk"]["id"] = disk_id
        machine.generated["user_data"] = base64.b64decode(profile.pop("customData", ""), validate=True).decode()
        machine.generated["power"] = "starting"

    def finish_launch(self, machine):
        machine.generated["error"] = LAUNCH_ERROR if self.fails_launch else None
        machine.generated["power"] = "stopped" if self.fails_launch else "running"
        return machine.generated["error"]

    def check_delete(self, resource):
        for user in self.store.users(resource.id):
            raise error(409, "OperationNotAllowed", f"Disk {resource.name} is attached to VM {user}.")

    def delete(self, resource):
        self.store.remove(resource)
        storage = resource.properties.get("storageProfile")
        for disk in [storage["osDisk"], *storage.get("dataDisks", [])] if storage else []:
            if disk.get("deleteOption") == "Delete":
                self.store.remove(self.store.get(disk["managedDisk"]["id"]))

    def instance_view(self, machine):
        provisioning = {"code": f"ProvisioningState/{machine.state.lower()}", "level": "Info"}
        if machine.state == "Failed":
            code, message = machine.generated["error"]["code"], machine.generated["error"]["message"]
            provisioning = {"code": f"ProvisioningState/failed/{code}", "level": "Error", "message": message}
        return {"statuses": [provisioning, {"code": f"PowerState/{machine.generated['power']}", "level": "Info"}]}

    def render(self, resource, body):
        """Adds the read-only fields to `body`, a copy of the resource's own."""
        properties = body["properties"]
        properties["timeCreated"] = resource.created
        if resource.kind == "disks":
            body["id"] = other_case(resource.id)
            for user in self.store.users(resource.id):
                body["managedBy"] = other_case(user)
        else:
            properties["vmId"] = resource.guid
            for disk in properties["storageProfile"].setdefault("dataDisks", []):
                disk["managedDisk"]["id"] = other_case(disk["managedDisk"]["id"])
