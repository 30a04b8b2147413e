"""Realistic load balancers: idempotent creation, a network interface per subnet, and delayed deletion.

See "CreateLoadBalancer", "CreateTargetGroup" and "CreateListener" in elasticloadbalancing/latest/APIReference. A
repeated create succeeds if its settings are the same, and fails otherwise. moto would create a duplicate.
"""

import re
import time

from .patches import drop_eni
from .query import Response, failed

CREATE_ACTIONS = {
    "CreateLoadBalancer": ("Name", "LoadBalancerArn", "DuplicateLoadBalancerName"),
    "CreateTargetGroup": ("Name", "TargetGroupArn", "DuplicateTargetGroupName"),
    "CreateListener": ("LoadBalancerArn", "ListenerArn", "DuplicateListener"),
}


class Balancers:
    """Records the parameters that each resource was created with."""

    def __init__(self):
        self.created, self.draining = {}, {}

    def clear(self):
        """Clears the records."""
        self.created.clear()
        self.draining.clear()

    # elasticloadbalancing/latest/network/edit-target-group-attributes.html: a deregistered target is `draining` at first.
    def drain(self, call, wait_ms):
        """Starts draining the target of a `DeregisterTargets` call."""
        self.draining[call.params["TargetGroupArn"], call.params["Targets.member.1.Id"]] = time.monotonic() + wait_ms / 1000

    def with_draining(self, call, response):
        """Adds the draining targets to a `DescribeTargetHealth` response."""
        members = "".join(
            f"<member><Target><Id>{target}</Id></Target><TargetHealth><State>draining</State></TargetHealth></member>"
            for (group, target), until in self.draining.items()
            if group == call.params.get("TargetGroupArn") and until > time.monotonic()
        )
        end = b"</TargetHealthDescriptions>"
        body = response.body.replace(b"<TargetHealthDescriptions/>", b"<TargetHealthDescriptions>" + end)
        return Response(response.status, body.replace(end, members.encode() + end), response.headers)

    def perform(self, call, backend, execute):
        """Executes a call, making creates idempotent."""
        if call.action not in CREATE_ACTIONS:
            return execute(call)
        name, arn, code = CREATE_ACTIONS[call.action]
        key = (call.region, call.action, call.params.get(name), call.params.get("Port"))
        if call.action == "CreateTargetGroup":
            key = key[:3]
        requested = {field: value for field, value in call.params.items() if not field.startswith("Tags.")}
        if key in self.created:
            before, response, created = self.created[key]
            if exists(backend, created):
                return response if before == requested else failed(call, code, "It exists already, with other settings.")
        response = execute(call)
        found = re.search(rf"<{arn}>([^<]+)</{arn}>".encode(), response.body)
        if response.ok() and found:
            self.created[key] = (requested, response, found.group(1).decode())
        return response


def exists(backend, arn):
    """Whether a resource with this ARN exists."""
    if ":listener/" in arn:
        return any(arn in one.listeners for one in backend.load_balancers.values())
    return arn in backend.load_balancers or arn in backend.target_groups


# elasticloadbalancing/latest/network/network-load-balancers.html: one interface in each subnet, in the balancer's groups.
def after_create(emulator, response, backend, ec2):
    """Creates a balancer's interfaces, which block the deletion of its subnets and security groups."""
    found = re.search(rb"<LoadBalancerArn>([^<]+)</LoadBalancerArn>", response.body)
    balancer = backend.load_balancers.get(found.group(1).decode())
    if balancer is None or getattr(balancer, "interfaces", None):
        return
    balancer.interfaces = []
    create_interfaces(balancer, ec2)
    if emulator.limits.get("pending_ms"):
        balancer.state = "provisioning"
        emulator.schedule(emulator.limits["pending_ms"], lambda: setattr(balancer, "state", "active"))


def create_interfaces(balancer, ec2):
    """Creates an interface in each of the balancer's subnets that lacks one."""
    known = {eni.subnet.id for eni in balancer.interfaces}
    for subnet in (one for one in balancer.subnets if one.id not in known):
        groups = balancer.security_groups or [ec2.get_default_security_group(subnet.vpc_id).id]
        eni = ec2.create_network_interface(subnet, [], group_ids=groups)
        eni.description = f"ELB net/{balancer.name}/{balancer.arn.rpartition('/')[2]}"
        eni.requester_managed, eni.status, eni.interface_type = True, "in-use", "network_load_balancer"
        balancer.interfaces.append(eni)


# elasticloadbalancing/latest/APIReference/API_SetSubnets.html: the given subnets replace the previous ones.
def after_move(balancer, ec2):
    """Deletes the balancer's interfaces in removed subnets, and creates interfaces in added subnets."""
    wanted = {subnet.id for subnet in balancer.subnets}
    for eni in [one for one in balancer.interfaces if one.subnet.id not in wanted]:
        drop_eni(ec2, eni)
        balancer.interfaces.remove(eni)
    create_interfaces(balancer, ec2)
