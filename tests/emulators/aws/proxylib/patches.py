"""Patches for differences between moto and AWS. Comments cite the real behaviour from docs.aws.amazon.com.

`OVERRIDES` handlers replace moto's. `AFTER` handlers correct the state after moto has run.
"""

import re

from moto.ec2.models.instances import StateReason
from moto.ec2.models.security_groups import SecurityGroupRule

from .query import Response, done, failed

STATE_CODES = {"pending": 0, "running": 16, "shutting-down": 32, "terminated": 48, "stopping": 64, "stopped": 80}
# moto needs seconds to list all of its instance types.
INSTANCE_TYPES = "t3.nano t3.micro t3.small t3.medium t3.large t3.xlarge m5.large m5.xlarge c5.4xlarge t4g.micro t4g.small".split()


# AWSEC2/latest/APIReference/API_RevokeSecurityGroupIngress.html: the description is not part of a rule's identity.
def rule_identity(rule):
    """The fields that make two security group rules equal."""
    source = {**rule.ip_range, **rule.source_group}
    ports = () if rule.ip_protocol == "-1" else (rule.from_port, rule.to_port)
    return rule.ip_protocol, ports, rule.prefix_list_id, [source.get(key) for key in ("CidrIp", "CidrIpv6", "GroupId")]


SecurityGroupRule.__eq__ = lambda one, other: rule_identity(one) == rule_identity(other)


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
    backend.tags.pop(eni.id, None)


# AWSEC2/latest/APIReference/API_RunInstances.html: a new instance is pending for a while. moto reports `pending` only
# in the response.
def after_run(emulator, call, backend, response):
    """Adds the tags and groups that moto omits. Then keeps the new instance pending, or lets it die."""
    for one in re.findall(rb"<instanceId>(i-[0-9a-f]+)</instanceId>", response.body):
        instance = backend.get_instance_by_id(one.decode())
        instance.received_user_data = call.params.get("UserData", "")
        instance.nics[0].add_tags(tags_for(call, "network-interface"))
        instance.security_groups = list(instance.nics[0]._group_set)
        if code := emulator.limits.get("launch_failure"):
            # ebs/latest/userguide/how-ebs-encryption-works.html: the call succeeds although the KMS key is unusable.
            finish_termination(backend, instance)
            instance.state_reason = StateReason(f"{code}: The KMS key provided is in an incorrect state", code)
        elif emulator.limits.get("pending_ms"):
            state(instance, "pending")
            emulator.schedule(emulator.limits["pending_ms"], lambda created=instance: finish_launch(created))
    return response


def tags_for(call, resource_type):
    """The tags that a call specifies for one type of resource."""
    prefixes = tuple(key.removesuffix("ResourceType") for key, value in call.params.items() if value == resource_type)
    keys = (key for key in call.params if key.startswith(prefixes) and key.endswith(".Key"))
    return {call.params[key]: call.params[key.removesuffix("Key") + "Value"] for key in keys}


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


# AWSEC2/latest/APIReference/API_ModifyInstanceAttribute.html: an instance's groups are those of its primary interface.
def after_modify_instance(_, call, backend, response):
    """Gives the primary interface the instance's new security groups."""
    if "GroupId.1" in call.params:
        instance = backend.get_instance_by_id(call.params["InstanceId"])
        instance.nics[0]._group_set = list(instance.security_groups)
    return response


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


def describe_instance_types(emulator, call, _):
    """Lists only `INSTANCE_TYPES`."""
    names = {f"InstanceType.{number}": name for number, name in enumerate(INSTANCE_TYPES, 1)}
    return emulator.call_moto(call.with_params({**call.params, **names}))


def describe_offerings(emulator, call, _):
    """Lists only the offerings of `INSTANCE_TYPES`. Supports one filter."""
    names = {f"Filter.2.Value.{number}": name for number, name in enumerate(INSTANCE_TYPES, 1)}
    return emulator.call_moto(call.with_params({**call.params, "Filter.2.Name": "instance-type", **names}))


def describe_account_attributes(emulator, call, _):
    """Reports the Elastic IP quota that the emulator enforces."""
    value = f"<item><attributeValue>{emulator.limits.get('addresses', 1 << 30)}</attributeValue></item>"
    attribute = f"<attributeName>vpc-max-elastic-ips</attributeName><attributeValueSet>{value}</attributeValueSet>"
    return done(call, f"<accountAttributeSet><item>{attribute}</item></accountAttributeSet>")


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
    "DescribeInstanceTypes": describe_instance_types,
    "DescribeInstanceTypeOfferings": describe_offerings,
    "DescribeAccountAttributes": describe_account_attributes,
}
AFTER = {
    "RunInstances": after_run,
    "ModifyInstanceAttribute": after_modify_instance,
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
