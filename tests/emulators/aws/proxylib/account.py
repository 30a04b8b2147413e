"""Dumps all resources of an account as the API reports them, sorted and without per-request fields.

In named mode, generated values (IDs, addresses, timestamps) are replaced with stable names, so that two accounts
with equivalent resources produce identical dumps.
"""

import json
import re
import xml.etree.ElementTree as ET
from urllib.parse import urlencode

from .query import Call

EC2 = [
    "DescribeVpcs",
    "DescribeSubnets",
    "DescribeRouteTables",
    "DescribeInternetGateways",
    "DescribeEgressOnlyInternetGateways",
    "DescribeNatGateways",
    "DescribeNetworkAcls",
    "DescribeNetworkInterfaces",
    "DescribeSecurityGroups",
    "DescribeSecurityGroupRules",
    "DescribeAddresses",
    "DescribeVolumes",
    "DescribeInstances",
    "DescribeLaunchTemplates",
    "DescribeVpcEndpoints",
    "DescribeTags",
]
ELB = ["DescribeLoadBalancers", "DescribeTargetGroups"]
# Per-balancer and per-target-group queries: the action, and the parameter that identifies the parent.
OF_BALANCER = [("DescribeListeners", "LoadBalancerArn"), ("DescribeLoadBalancerAttributes", "LoadBalancerArn")]
OF_TARGETS = [("DescribeTargetHealth", "TargetGroupArn"), ("DescribeTargetGroupAttributes", "TargetGroupArn")]
STATE = "castrum-state"


def dump(send, region, named):
    """Returns the resources of one region, keyed by the action that lists them."""
    resources = {action: describe(send, region, "ec2", "2016-11-15", action, {}) for action in EC2}
    for action in ELB:
        resources[action] = balancers(send, region, action, {})
    for action, field in OF_BALANCER + OF_TARGETS:
        parent_action = "DescribeLoadBalancers" if field == "LoadBalancerArn" else "DescribeTargetGroups"
        arns = re.findall(rf'"{field}": "(arn:[^"]+)"', json.dumps(resources[parent_action]))
        resources[action] = [[arn, balancers(send, region, action, {field: arn})] for arn in sorted(set(arns))]
    arns = sorted(set(re.findall(r'"(arn:aws:elasticloadbalancing:[^"]+)"', json.dumps(resources))))
    resources["DescribeElbTags"] = [balancers(send, region, "DescribeTags", {"ResourceArns.member.1": arn}) for arn in arns]
    resources = without_deleted(resources)
    return ordered(rename(resources) if named else resources)


def balancers(send, region, action, more):
    """Sends one query to the load balancing API."""
    return describe(send, region, "elasticloadbalancing", "2015-12-01", action, more)


def describe(send, region, service, version, action, more):
    """Sends one query and returns the response as plain data."""
    raw = urlencode({"Action": action, "Version": version, "MaxResults": "1000", **more}).encode()
    scope = f"AWS4-HMAC-SHA256 Credential=DUMP/20260101/{region}/{service}/aws4_request, Signature=0"
    headers = {
        "authorization": scope,
        "content-type": "application/x-www-form-urlencoded; charset=utf-8",
        "content-length": str(len(raw)),
        "host": "127.0.0.1",
    }
    response = send(Call.read("POST", "/", headers, raw))
    if not response.ok():
        return f"{response.status}: {response.body[:300]!r}"
    return plain(ET.fromstring(response.body))


def plain(element):
    """Converts XML to lists and dicts, without the request ID."""
    children = [child for child in element if not child.tag.lower().endswith(("requestid", "responsemetadata"))]
    if not children:
        return (element.text or "").strip()
    names = [child.tag.rpartition("}")[2] for child in children]
    if set(names) <= {"item", "member"}:
        return [plain(child) for child in children]
    return {name: plain(child) for name, child in zip(names, children)}


def without_deleted(resources):
    """Removes terminated instances and deleted gateways, which AWS keeps listing for a while."""
    gone = set()

    def keep(node):
        if not isinstance(node, dict):
            return True
        state = node.get("state", node.get("instanceState", ""))
        state = state.get("name") if isinstance(state, dict) else state
        if state in ("terminated", "deleted") or (node.get("instanceState") or {}) and state == "terminated":
            gone.add(node.get("instanceId") or node.get("natGatewayId"))
            return False
        return node.get("instancesSet") != ""

    def walk(node):
        if isinstance(node, dict):
            return {name: walk(value) for name, value in node.items()}
        if isinstance(node, list):
            return [one for one in (walk(one) for one in node) if keep(one)] or ""
        return node

    resources = walk(resources)
    tags = resources["DescribeTags"].get("tagSet") if isinstance(resources["DescribeTags"], dict) else None
    if isinstance(tags, list):
        resources["DescribeTags"]["tagSet"] = [tag for tag in tags if tag["resourceId"] not in gone] or ""
    return resources


def ordered(node):
    """Recursively sorts all dicts and lists."""
    if isinstance(node, dict):
        return {name: ordered(value) for name, value in sorted(node.items())}
    if isinstance(node, list):
        return sorted((ordered(one) for one in node), key=lambda one: json.dumps(one, sort_keys=True))
    return node


def mask_digests(node):
    """Masks the tag values that are computed from IDs."""
    if isinstance(node, dict):
        key = node.get("key", node.get("Key"))
        return {
            name: "<>" if key == STATE and name in ("value", "Value") else mask_digests(value)
            for name, value in node.items()
        }
    return [mask_digests(one) for one in node] if isinstance(node, list) else node


def rename(resources):
    """Replaces IDs with their `Name` tags, and other random values with placeholders."""
    names = {}
    tags = resources["DescribeTags"].get("tagSet", []) if isinstance(resources["DescribeTags"], dict) else []
    for tag in tags:
        if tag["key"] == "Name":
            names[tag["resourceId"]] = f"{tag['resourceId'].rpartition('-')[0]}<{tag['value']}>"
    text = json.dumps(mask_digests(resources), sort_keys=True)
    text = re.sub(
        r"\b([a-z]{1,3}[a-z-]{0,12})-(?:[0-9a-f]{17}|[0-9a-f]{8})\b",
        lambda found: names.get(found.group(), f"{found.group(1)}<>"),
        text,
    )
    text = re.sub(r"\bip-\d+-\d+-\d+-\d+|\bec2-\d+-\d+-\d+-\d+", "dns<>", text)
    text = re.sub(r"(?<![\d./])\d+\.\d+\.\d+\.\d+(?![\d/])", "ip<>", text)
    text = re.sub(r"(?<![\d./])\d+\.\d+\.\d+\.\d+/20\b", "subnet<>", text)
    text = re.sub(r"\d{4}-\d\d-\d\dT[0-9:.]+Z?", "time<>", text)
    text = re.sub(r"\b[0-9a-f]{2}(:[0-9a-f]{2}){5}\b", "mac<>", text)
    text = re.sub(r"/[0-9a-f]{16}\b", "/<>", text)
    text = re.sub(r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "uuid<>", text)
    text = re.sub(r'"clientToken": "[^"]*"', '"clientToken": "<>"', text)
    return json.loads(text)
