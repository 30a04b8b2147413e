"""Patches for differences between moto and AWS. Comments cite the real behaviour from docs.aws.amazon.com.

`OVERRIDES` handlers replace moto's. `AFTER` handlers correct the state after moto has run.
"""

import random
import re
from xml.sax.saxutils import escape

from .query import Response, done, failed

STATE_CODES = {"pending": 0, "running": 16, "shutting-down": 32, "terminated": 48, "stopping": 64, "stopped": 80}


def state(instance, name):
    """Sets an instance's state."""
    instance._state.name, instance._state.code = name, STATE_CODES[name]


def drop_eni(backend, eni):
    """Deletes a network interface and frees its addresses."""
    for address in backend.addresses:
        if address.eni is eni:
            address.eni = address.instance = address.association_id = None
    eni.subnet.del_subnet_ip(eni.private_ip_address)
    backend.enis.pop(eni.id, None)


# AWSEC2/latest/APIReference/API_RunInstances.html: a new instance is pending for a while. moto reports `pending` only
# in the response.
def after_run(emulator, call, backend, response):
    """Keeps a new instance pending, and records its placement group, which moto drops."""
    for one in re.findall(rb"<instanceId>(i-[0-9a-f]+)</instanceId>", response.body):
        instance = backend.get_instance_by_id(one.decode())
        instance._placement.group_name = call.params.get("Placement.GroupName", "")
        if emulator.limits.get("pending_ms"):
            state(instance, "pending")
            emulator.schedule(emulator.limits["pending_ms"], lambda created=instance: finish_launch(created))
    return response


def finish_launch(instance):
    """Moves an instance to `running` if it is still pending."""
    if instance.state == "pending":
        state(instance, "running")


# AWSEC2/latest/UserGuide/terminating-instances.html: an instance keeps its interfaces while it shuts down.
def terminate(emulator, call, backend):
    """Terminates instances after the configured delay, then frees their interfaces and addresses."""
    wait, ids = emulator.limits.get("terminating_ms", 0), call.many("InstanceId")
    instances = [backend.get_instance_by_id(one) for one in ids]
    if any(one is None for one in instances):
        return None
    if any(one.disable_api_termination for one in instances):
        return None
    items = []
    for instance in instances:
        before = instance.state
        if before != "terminated":
            if before != "shutting-down":
                state(instance, "shutting-down")
                emulator.schedule(wait, lambda removed=instance: finish_termination(backend, removed))
        items.append((instance, before))
    emulator.run_due()
    return done(call, f"<instancesSet>{''.join(state_change_xml(*item) for item in items)}</instancesSet>")


def state_change_xml(instance, before):
    """Renders an instance's state change as XML."""
    now = instance.state
    return (
        f"<item><instanceId>{instance.id}</instanceId>"
        f"<currentState><code>{STATE_CODES[now]}</code><name>{now}</name></currentState>"
        f"<previousState><code>{STATE_CODES[before]}</code><name>{before}</name></previousState></item>"
    )


def finish_termination(backend, instance):
    """Completes the termination of an instance."""
    interfaces = list(instance.nics.values())
    volumes = set(backend.volumes)
    instance.terminate()
    for eni in interfaces:
        drop_eni(backend, eni)
    for removed in volumes - set(backend.volumes):
        backend.tags.pop(removed, None)
    backend.iam_instance_profile_associations.pop(instance.id, None)


# vpc/latest/userguide/nat-gateway-working-with.html: a NAT gateway is pending, available, deleting, then deleted.
# Deletion also removes its interface and its address association.
def after_create_nat(emulator, call, backend, response):
    """Keeps a new NAT gateway pending for the configured delay."""
    gateway = backend.nat_gateways[re.search(rb"\bnat-[0-9a-f]{17}\b", response.body).group().decode()]
    gateway._eni.description = f"Interface for NAT Gateway {gateway.id}"
    if emulator.limits.get("pending_ms"):
        gateway.state = "pending"
        emulator.schedule(emulator.limits["pending_ms"], lambda: finish_nat_creation(gateway))
    return Response(response.status, response.body.replace(b"<state>available<", b"<state>pending<"), response.headers)


def finish_nat_creation(gateway):
    """Moves a pending NAT gateway to `available`."""
    if gateway.state == "pending":
        gateway.state = "available"


def delete_nat(emulator, call, backend):
    """Deletes a NAT gateway after the configured delay."""
    gateway = backend.nat_gateways.get(call.params.get("NatGatewayId"))
    if gateway is None or gateway.state == "deleted":
        text = f"The Nat Gateway {call.params.get('NatGatewayId')} was not found"
        return failed(call, "NatGatewayNotFound", text)
    if gateway.state != "deleting":
        gateway.state = "deleting"
        emulator.schedule(emulator.limits.get("terminating_ms", 0), lambda: finish_nat_deletion(backend, gateway))
    emulator.run_due()
    return done(call, f"<natGatewayId>{gateway.id}</natGatewayId>")


def finish_nat_deletion(backend, gateway):
    """Completes the deletion of a NAT gateway."""
    gateway.state = "deleted"
    drop_eni(backend, gateway._eni)


# AWSEC2/latest/APIReference/API_DeleteSubnet.html: deleting a subnet also deletes its route table associations.
def after_delete_subnet(_, call, backend, response):
    """Removes a deleted subnet's associations and tags."""
    removed = call.params.get("SubnetId")
    for table in backend.route_tables.values():
        table._associations = {name: subnet for name, subnet in table._associations.items() if subnet != removed}
    for acl in backend.network_acls.values():
        acl._associations = {name: one for name, one in acl._associations.items() if one.subnet_id != removed}
    backend.tags.pop(removed, None)
    return response


# AWSEC2/latest/APIReference/API_DeleteKeyPair.html: AWS accepts a name or an ID; moto accepts only a name.
def delete_key(_, call, backend):
    """Deletes a key pair by its id."""
    one = call.params.get("KeyPairId")
    if not one or call.params.get("KeyName"):
        return None
    for name, pair in list(backend.key_pairs.items()):
        if pair.id == one:
            del backend.key_pairs[name]
            backend.tags.pop(one, None)
    return done(call)


# AWSEC2/latest/APIReference/API_DeleteTags.html: deleting a resource also deletes its tags.
def after_delete(_, call, backend, response):
    """Deletes the tags of a deleted resource."""
    for value in call.params.values():
        if re.fullmatch(r"(vpc|sg|rtb|igw|vol|eipalloc|eni)-[0-9a-f]+", value):
            backend.tags.pop(value, None)
    return response


# vpc/latest/userguide/delete-vpc.html: deleting a VPC also deletes its default resources; moto keeps the network ACL.
def after_delete_vpc(emulator, call, backend, response):
    """Deletes the network ACLs of a deleted VPC."""
    removed = call.params.get("VpcId")
    for name, acl in list(backend.network_acls.items()):
        if acl.vpc_id == removed:
            del backend.network_acls[name]
            backend.tags.pop(name, None)
    return after_delete(emulator, call, backend, response)


# AWSEC2/latest/UserGuide/placement-groups.html; moto has none.
def create_placement(_, call, backend):
    """Creates a placement group."""
    name = call.params.get("GroupName", "")
    if name in backend.placement_groups:
        return failed(call, "InvalidPlacementGroup.Duplicate", f"The placement group '{name}' already exists.")
    group = {"id": f"pg-{random.getrandbits(68):017x}", "strategy": call.params.get("Strategy", "cluster")}
    group["partitions"] = call.params.get("PartitionCount")
    group["spread"] = call.params.get("SpreadLevel")
    backend.placement_groups[name] = group
    keys = sorted(key for key in call.params if re.fullmatch(r"TagSpecification\.1\.Tag\.\d+\.Key", key))
    for key in keys:
        backend.tags[group["id"]][call.params[key]] = call.params[key[:-3] + "Value"]
    return done(call, f"<return>true</return><placementGroup>{placement(backend, name)}</placementGroup>")


def placement(backend, name):
    """Renders a placement group as XML."""
    group = backend.placement_groups[name]
    tags = "".join(
        f"<item><key>{escape(key)}</key><value>{escape(value)}</value></item>"
        for key, value in sorted(backend.tags.get(group["id"], {}).items())
    )
    more = f"<partitionCount>{group['partitions']}</partitionCount>" if group["partitions"] else ""
    more += f"<spreadLevel>{group['spread'] or 'rack'}</spreadLevel>" if group["strategy"] == "spread" else ""
    return (
        f"<groupName>{escape(name)}</groupName><groupId>{group['id']}</groupId><state>available</state>"
        f"<strategy>{group['strategy']}</strategy>{more}<tagSet>{tags}</tagSet>"
    )


def describe_placement(_, call, backend):
    """Lists placement groups, by name, id, or filters."""
    names, ids = call.many("GroupName"), call.many("GroupId")
    unknown = set(names) - set(backend.placement_groups)
    known = {group["id"] for group in backend.placement_groups.values()}
    if unknown or set(ids) - known:
        text = f"The placement group '{sorted(unknown | set(ids) - known)[0]}' is unknown."
        return failed(call, "InvalidPlacementGroup.Unknown", text)
    items = ""
    for name, group in sorted(backend.placement_groups.items()):
        requested = (not names or name in names) and (not ids or group["id"] in ids)
        if requested and all(matches_filter(backend, name, group, number) for number in filters(call)):
            items += f"<item>{placement(backend, name)}</item>"
    return done(call, f"<placementGroupSet>{items}</placementGroupSet>")


def filters(call):
    """Returns a call's filters as (name, accepted values) pairs."""
    numbers = sorted(key.split(".")[1] for key in call.params if re.fullmatch(r"Filter\.\d+\.Name", key))
    return [(call.params[f"Filter.{one}.Name"], call.many(f"Filter.{one}.Value")) for one in numbers]


def matches_filter(backend, name, group, wanted):
    """Whether a placement group passes a filter."""
    key, values = wanted
    tags = backend.tags.get(group["id"], {})
    has = {"group-name": name, "group-id": group["id"], "strategy": group["strategy"], "state": "available"}
    if key == "tag-key":
        return bool(set(values) & set(tags))
    return (tags.get(key[4:]) if key.startswith("tag:") else has.get(key)) in values


def delete_placement(_, call, backend):
    """Deletes a placement group unless it has instances."""
    name = call.params.get("GroupName", "")
    if name not in backend.placement_groups:
        return failed(call, "InvalidPlacementGroup.Unknown", f"The placement group '{name}' is unknown.")
    users = [one for one in backend.all_instances() if one._placement.group_name == name]
    if any(one.state != "terminated" for one in users):
        return failed(call, "InvalidPlacementGroup.InUse", f"The placement group '{name}' is in use.")
    backend.tags.pop(backend.placement_groups.pop(name)["id"], None)
    return done(call)


# AWSEC2/latest/APIReference/errors-overview.html: RunInstances reports an unknown instance type as an invalid
# parameter.
def translate_error(call, response):
    """Replaces moto's error with the one that AWS returns."""
    if call.action == "RunInstances" and b"InvalidInstanceType.NotFound" in response.body:
        text = f"Invalid value '{call.params.get('InstanceType')}' for InstanceType."
        return failed(call, "InvalidParameterValue", text)
    return response


OVERRIDES = {
    "TerminateInstances": terminate,
    "DeleteNatGateway": delete_nat,
    "DeleteKeyPair": delete_key,
    "CreatePlacementGroup": create_placement,
    "DescribePlacementGroups": describe_placement,
    "DeletePlacementGroup": delete_placement,
}
AFTER = {
    "RunInstances": after_run,
    "CreateNatGateway": after_create_nat,
    "DeleteSubnet": after_delete_subnet,
    "DeleteVpc": after_delete_vpc,
    "DeleteSecurityGroup": after_delete,
    "DeleteRouteTable": after_delete,
    "DeleteInternetGateway": after_delete,
    "DeleteVolume": after_delete,
    "ReleaseAddress": after_delete,
    "DeleteNetworkInterface": after_delete,
}
