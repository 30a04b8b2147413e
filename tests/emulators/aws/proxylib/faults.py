"""Fault injection: scripted and random failures, API rate limits, and denied permissions.

A fault rule has these fields: `action` (a glob), `changes` (mutating calls only), `nth` (only the nth matching
call), `count` (maximum occurrences), `chance` (percent), `when` (`before`: reject the call; `after`: execute it and
lose the response), `code`, `status`, `close` (close the connection) and `delay_ms`.
"""

import fnmatch
import random
import time

from .query import failed

# Bucket size and refill rate per second, from "Request throttling for the Amazon EC2 API"
# (docs.aws.amazon.com/ec2/latest/devguide/ec2-api-throttling.html). The first matching pattern applies. Each action has
# its own bucket.
REQUESTS = [
    ("RunInstances", 5, 2),
    ("StartInstances", 5, 2),
    ("TerminateInstances", 100, 5),
    ("CreateNatGateway", 10, 1),
    ("DeleteNatGateway", 10, 1),
    ("CreateTags", 100, 10),
    ("DeleteTags", 100, 10),
    ("CreateVolume", 100, 5),
    ("DeleteVolume", 100, 5),
    ("CreateNetworkInterface", 100, 5),
    ("DeleteNetworkInterface", 100, 5),
    ("ModifyNetworkInterfaceAttribute", 100, 5),
    ("ModifyInstanceMetadataOptions", 100, 5),
    ("AssociateIamInstanceProfile", 100, 5),
    ("DisassociateIamInstanceProfile", 100, 5),
    ("Describe*", 100, 20),
    ("Get*", 100, 20),
    ("*", 50, 5),
]
# These actions use a smaller bucket when called without a filter or pagination.
UNFILTERED_ACTIONS = {
    "DescribeInstances",
    "DescribeInstanceStatus",
    "DescribeNetworkInterfaces",
    "DescribeSecurityGroups",
    "DescribeSnapshots",
    "DescribeSpotInstanceRequests",
    "DescribeVolumes",
}
UNFILTERED_BUCKET = (50, 10)
# These actions also cost one resource token per instance.
INSTANCES = {
    "RunInstances": (1000, 2),
    "TerminateInstances": (1000, 20),
    "StartInstances": (1000, 2),
    "StopInstances": (1000, 20),
}
# "Request throttling for the Elastic Load Balancing API" (docs.aws.amazon.com/elasticloadbalancing/latest/userguide/
# load-balancer-api-throttling.html), version 2; one more bucket is shared by all its actions.
BALANCERS = [
    ("CreateLoadBalancer", 10, 0.2),
    ("SetSubnets", 10, 0.2),
    ("RegisterTargets", 20, 4),
    ("DeregisterTargets", 20, 4),
    ("Describe*", 40, 10),
    ("*", 20, 3),
]
ALL_BALANCERS = (40, 10)


def buckets(call):
    """Returns a call's cost as a list of (bucket name, size, refill rate, tokens)."""
    if call.service == "elasticloadbalancing":
        return [(call.action, *bucket_for(BALANCERS, call.action), 1), ("balancers", *ALL_BALANCERS, 1)]
    if call.service != "ec2":
        return []
    narrowed = any(key.startswith("Filter.") or key in ("MaxResults", "NextToken") for key in call.params)
    if call.action in UNFILTERED_ACTIONS and not narrowed:
        return [(f"{call.action}, whole", *UNFILTERED_BUCKET, 1)]
    taken = [(call.action, *bucket_for(REQUESTS, call.action), 1)]
    if call.action in INSTANCES:
        count = int(call.params.get("MaxCount", 0)) or len(call.many("InstanceId"))
        taken.append((f"{call.action}, instances", *INSTANCES[call.action], count))
    return taken


def bucket_for(table, action):
    """Returns the size and refill rate of the first matching pattern."""
    return next((size, rate) for name, size, rate in table if fnmatch.fnmatch(action, name))


class Buckets:
    """Token buckets for API rate limits."""

    def __init__(self):
        self.levels = {}

    def take(self, call, now):
        """Consumes the call's tokens and returns true, unless a bucket has too few."""
        costs = buckets(call)
        for name, size, rate, _ in costs:
            level, since = self.levels.get(name, (size, now))
            self.levels[name] = (min(size, level + (now - since) * rate), now)
        available = all(self.levels[name][0] >= count for name, _, _, count in costs)
        if available:
            for name, _, _, count in costs:
                self.levels[name] = (self.levels[name][0] - count, now)
        return available


class Faults:
    """The faults that a test has configured."""

    def __init__(self):
        self.clear()

    def clear(self):
        """Removes all faults."""
        self.rules, self.match_counts = [], []
        self.buckets, self.limited = Buckets(), False
        self.forbidden = set()
        # For each action, the `NAME=VALUE` globs that a service control policy requires among its parameters.
        self.required = {}
        self.rng = random.Random(1)

    def add(self, rules):
        """Adds fault rules."""
        self.rules += rules
        self.match_counts += [0] * len(rules)

    def choose(self, call):
        """Returns the first fault rule that fires for this call."""
        for number, rule in enumerate(self.rules):
            if not fnmatch.fnmatch(call.action, rule.get("action", "*")):
                continue
            if rule.get("changes") and call.is_read_only():
                continue
            self.match_counts[number] += 1
            if rule.get("nth") not in (None, self.match_counts[number]) or rule.get("count", 1) <= 0:
                continue
            if self.rng.random() * 100 >= rule.get("chance", 100):
                continue
            if "count" in rule or "chance" not in rule:
                rule["count"] = rule.get("count", 1) - 1
            return dict(rule)
        return None

    def refusal(self, call, now):
        """Returns the dry-run, authorization or throttling error for a call, if any."""
        parameters = [f"{name}={value}" for name, value in call.params.items()]
        if not all(fnmatch.filter(parameters, glob) for glob in self.required.get(call.action, [])):
            message = f"Not authorized to perform: ec2:{call.action} with an explicit deny in a service control policy."
            return failed(call, "UnauthorizedOperation", message, 403)
        forbidden = call.action in self.forbidden
        if call.params.get("DryRun", "").lower() == "true" and not forbidden:
            return failed(call, "DryRunOperation", "Request would have succeeded, but DryRun flag is set.", 412)
        if forbidden:
            code = "UnauthorizedOperation" if call.service == "ec2" else "AccessDenied"
            return failed(call, code, "You are not authorized to perform this operation.", 403)
        if self.limited and not self.buckets.take(call, now):
            if call.service == "ec2":
                return failed(call, "RequestLimitExceeded", "Request limit exceeded.", 503)
            return failed(call, "Throttling", "Rate exceeded", 400)
        return None


def fault_response(call, fault):
    """Returns the response for an injected fault. `None` closes the connection."""
    if fault.get("close"):
        return None
    code, status = fault.get("code", "InternalError"), fault.get("status", 500)
    return failed(call, code, "An internal error has occurred", status)


def delay(fault):
    """Sleeps for the fault's delay."""
    time.sleep(fault.get("delay_ms", 0) / 1000)
