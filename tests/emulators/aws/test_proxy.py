#!/usr/bin/env python3
"""Tests each behaviour that the proxy adds to moto, over plain HTTP."""

import json
import re
import subprocess
import sys
import threading
import time
import unittest
import urllib.error
import urllib.request
from http.client import RemoteDisconnected
from pathlib import Path
from urllib.parse import urlencode

IMAGE = "ami-0c1e0a8e5d3f4b202"
API_VERSIONS = {"ec2": "2016-11-15", "elasticloadbalancing": "2015-12-01"}

IDS = r"\b[a-z]+-[0-9a-f]{17}\b"


class ConnectionLost(Exception):
    """The connection closed without a response."""


def setUpModule():
    """Starts one emulator for all tests."""
    global emulator, base_url
    script = Path(__file__).resolve().parent / "proxy.py"
    emulator = subprocess.Popen([sys.executable, script], stdout=subprocess.PIPE, text=True)
    base_url = f"http://127.0.0.1:{int(emulator.stdout.readline())}"


def tearDownModule():
    """Stops the emulator."""
    emulator.kill()
    emulator.wait()
    emulator.stdout.close()


def control(method, path, payload=None):
    """Sends a control request to the proxy."""
    data = None if payload is None else json.dumps(payload).encode()
    request = urllib.request.Request(f"{base_url}/_control/{path}", data, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def call(action, service="ec2", **params):
    """Sends an API call and returns its status and body. `_` in a parameter name stands for a dot."""
    form = {"Action": action, "Version": API_VERSIONS[service]} | {key.replace("_", "."): value for key, value in params.items()}
    scope = f"AWS4-HMAC-SHA256 Credential=TEST/20260101/eu-central-1/{service}/aws4_request, SignedHeaders=x, Signature=0"
    request = urllib.request.Request(f"{base_url}/", urlencode(form).encode(), {"Authorization": scope})
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except (RemoteDisconnected, ConnectionError, urllib.error.URLError) as error:
        raise ConnectionLost from error


def create(action, kind, **params):
    """Creates a resource and returns its ID."""
    status, text = call(action, **params)
    assert status == 200, text
    return re.search(rf"\b{kind}-[0-9a-f]{{8,17}}\b", text).group()


def code(response):
    """Returns the status and the error code of a response."""
    found = re.search(r"<Code>([^<]+)</Code>", response[1])
    return response[0], found and found.group(1)


class ProxyTest(unittest.TestCase):
    """Shared helpers."""

    def setUp(self):
        """Resets the account."""
        control("POST", "reset")

    def network(self):
        """Creates a VPC with a subnet and a security group."""
        self.vpc = create("CreateVpc", "vpc", CidrBlock="10.9.0.0/16")
        self.subnet = create(
            "CreateSubnet", "subnet", VpcId=self.vpc, CidrBlock="10.9.1.0/24", AvailabilityZone="eu-central-1a"
        )
        self.group = create("CreateSecurityGroup", "sg", VpcId=self.vpc, GroupName="g", GroupDescription="d")

    def run_one(self, **more):
        """Runs an instance."""
        params = {"ImageId": IMAGE, "InstanceType": "t3.micro", "MinCount": 1, "MaxCount": 1}
        return call("RunInstances", **params, SubnetId=self.subnet, SecurityGroupId_1=self.group, **more)

    def instance(self, **more):
        """Launches an instance and returns its ID."""
        status, text = self.run_one(**more)
        self.assertEqual(status, 200, text)
        return re.search(r"<instanceId>(i-[0-9a-f]+)", text).group(1)

    def state(self, instance):
        """The state of an instance."""
        text = call("DescribeInstances", InstanceId_1=instance)[1]
        return re.search(r"<instanceState>.*?<name>([a-z-]+)", text, re.S).group(1)

    def assert_error(self, response, *expected):
        """Asserts the status and the error code of a response."""
        self.assertEqual(code(response), expected, response[1])


class Tokens(ProxyTest):
    """Client tokens make calls idempotent."""

    def test_same_token_returns_the_same_instance(self):
        self.network()
        self.assertEqual(self.instance(ClientToken="a"), self.instance(ClientToken="a"))
        self.assertNotEqual(self.instance(ClientToken="a"), self.instance(ClientToken="b"))

    def test_reusing_a_token_with_other_parameters_fails(self):
        self.network()
        self.instance(ClientToken="a")
        self.assert_error(self.run_one(ClientToken="a", UserData="eA=="), 400, "IdempotentParameterMismatch")

    def test_a_token_of_a_terminated_instance_is_refused(self):
        self.network()
        call("TerminateInstances", InstanceId_1=self.instance(ClientToken="a"))
        self.assert_error(self.run_one(ClientToken="a"), 400, "IdempotentInstanceTerminated")

    def test_concurrent_calls_with_one_token_create_one_instance(self):
        self.network()
        found = []
        threads = [threading.Thread(target=lambda: found.append(self.instance(ClientToken="a"))) for _ in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertEqual((len(found), len(set(found))), (6, 1))

    def test_volumes_have_tokens_too(self):
        volume = {"Size": 1, "AvailabilityZone": "eu-central-1a", "ClientToken": "v"}
        self.assertEqual(create("CreateVolume", "vol", **volume), create("CreateVolume", "vol", **volume))


class InUse(ProxyTest):
    """Resources that are in use cannot be deleted."""

    def test_vpc_resources_must_be_deleted_in_dependency_order(self):
        self.network()
        instance = self.instance()
        self.assert_error(call("DeleteVpc", VpcId=self.vpc), 400, "DependencyViolation")
        self.assert_error(call("DeleteSubnet", SubnetId=self.subnet), 400, "DependencyViolation")
        self.assert_error(call("DeleteSecurityGroup", GroupId=self.group), 400, "DependencyViolation")
        self.assertEqual(call("TerminateInstances", InstanceId_1=instance)[0], 200)
        self.assertEqual(call("DeleteSecurityGroup", GroupId=self.group)[0], 200)
        self.assertEqual(call("DeleteSubnet", SubnetId=self.subnet)[0], 200)
        self.assertEqual(call("DeleteVpc", VpcId=self.vpc)[0], 200)

    def test_referenced_security_group_cannot_be_deleted(self):
        self.network()
        other = create("CreateSecurityGroup", "sg", VpcId=self.vpc, GroupName="o", GroupDescription="d")
        rule = {"IpPermissions_1_IpProtocol": "tcp", "IpPermissions_1_FromPort": 1, "IpPermissions_1_ToPort": 2}
        rule |= {"GroupId": other, "IpPermissions_1_Groups_1_GroupId": self.group}
        self.assertEqual(call("AuthorizeSecurityGroupIngress", **rule)[0], 200)
        self.assert_error(call("DeleteSecurityGroup", GroupId=self.group), 400, "InvalidGroup.InUse")

    def test_associated_address_blocks_gateway_detach_and_address_release(self):
        self.network()
        gateway = create("CreateInternetGateway", "igw")
        call("AttachInternetGateway", InternetGatewayId=gateway, VpcId=self.vpc)
        address = create("AllocateAddress", "eipalloc", Domain="vpc")
        instance = self.instance()
        self.assertEqual(call("AssociateAddress", AllocationId=address, InstanceId=instance)[0], 200)
        self.assert_error(call("ReleaseAddress", AllocationId=address), 400, "InvalidIPAddress.InUse")
        leave = {"InternetGatewayId": gateway, "VpcId": self.vpc}
        self.assert_error(call("DetachInternetGateway", **leave), 400, "DependencyViolation")
        call("TerminateInstances", InstanceId_1=instance)
        self.assertEqual(call("DetachInternetGateway", **leave)[0], 200)
        self.assertEqual(call("ReleaseAddress", AllocationId=address)[0], 200)

    def test_a_balancer_and_a_gateway_have_interfaces(self):
        self.network()
        balancer = call("CreateLoadBalancer", "elasticloadbalancing", **self.balancer())
        arn = re.search(r"<LoadBalancerArn>([^<]+)", balancer[1]).group(1)
        self.assert_error(call("DeleteSubnet", SubnetId=self.subnet), 400, "DependencyViolation")
        control("POST", "settings", {"terminating_ms": 500})
        call("DeleteLoadBalancer", "elasticloadbalancing", LoadBalancerArn=arn)
        self.assert_error(call("DeleteSubnet", SubnetId=self.subnet), 400, "DependencyViolation")
        time.sleep(0.6)
        address = create("AllocateAddress", "eipalloc", Domain="vpc")
        gateway = create("CreateNatGateway", "nat", SubnetId=self.subnet, AllocationId=address)
        self.assert_error(call("DeleteSubnet", SubnetId=self.subnet), 400, "DependencyViolation")
        call("DeleteNatGateway", NatGatewayId=gateway)
        self.assertIn("<state>deleting</state>", call("DescribeNatGateways", NatGatewayId_1=gateway)[1])
        self.assert_error(call("ReleaseAddress", AllocationId=address), 400, "InvalidIPAddress.InUse")
        time.sleep(0.6)
        self.assertEqual(call("DeleteSubnet", SubnetId=self.subnet)[0], 200)
        self.assertEqual(call("ReleaseAddress", AllocationId=address)[0], 200)

    def balancer(self, **more):
        """Returns the parameters for creating a load balancer."""
        named = {"Name": "lb", "Type": "network", "Subnets_member_1": self.subnet}
        return named | {"SecurityGroups_member_1": self.group} | more

    def test_load_balancer_creation_is_idempotent(self):
        self.network()
        two = [call("CreateLoadBalancer", "elasticloadbalancing", **self.balancer()) for _ in range(2)]
        self.assertEqual(two[0], two[1])
        other = call("CreateLoadBalancer", "elasticloadbalancing", **self.balancer(Scheme="internal"))
        self.assert_error(other, 400, "DuplicateLoadBalancerName")


class Time(ProxyTest):
    """Delays and eventual consistency."""

    def test_an_instance_is_pending_and_shutting_down_for_a_while(self):
        self.network()
        control("POST", "settings", {"pending_ms": 400, "terminating_ms": 400})
        instance = self.instance()
        self.assertEqual(self.state(instance), "pending")
        address = create("AllocateAddress", "eipalloc", Domain="vpc")
        early = call("AssociateAddress", AllocationId=address, InstanceId=instance)
        self.assert_error(early, 400, "IncorrectInstanceState")
        time.sleep(0.5)
        self.assertEqual(self.state(instance), "running")
        call("TerminateInstances", InstanceId_1=instance)
        self.assertEqual(self.state(instance), "shutting-down")
        self.assert_error(call("DeleteSubnet", SubnetId=self.subnet), 400, "DependencyViolation")
        time.sleep(0.5)
        self.assertEqual(self.state(instance), "terminated")
        self.assertEqual(call("DeleteSubnet", SubnetId=self.subnet)[0], 200)

    def test_reads_are_stale_within_the_lag(self):
        control("POST", "settings", {"stale_ms": 1500, "seed": 5})
        vpc = create("CreateVpc", "vpc", CidrBlock="10.9.0.0/16")
        seen = [vpc in call("DescribeVpcs")[1] for _ in range(20)]
        self.assertIn(False, seen)
        self.assertIn("InvalidVpcID.NotFound", {code(call("DescribeVpcs", VpcId_1=vpc))[1] for _ in range(20)})
        time.sleep(1.6)
        self.assertEqual({vpc in call("DescribeVpcs")[1] for _ in range(20)}, {True})
        call("DeleteVpc", VpcId=vpc)
        self.assertIn(True, [vpc in call("DescribeVpcs")[1] for _ in range(20)])
        time.sleep(1.6)
        self.assertEqual({vpc in call("DescribeVpcs")[1] for _ in range(20)}, {False})

    def test_reads_are_never_older_than_the_lag(self):
        vpc = create("CreateVpc", "vpc", CidrBlock="10.9.0.0/16")
        control("POST", "settings", {"stale_ms": 500, "seed": 5})
        self.assertIn(vpc, call("DescribeVpcs")[1])
        time.sleep(0.6)
        call("CreateTags", ResourceId_1=vpc, Tag_1_Key="changed", Tag_1_Value="yes")
        time.sleep(0.6)
        self.assertIn("changed", call("DescribeVpcs")[1])
        call("DeleteVpc", VpcId=vpc)
        time.sleep(0.6)
        self.assertNotIn(vpc, call("DescribeVpcs")[1])

    def test_a_stale_read_is_a_consistent_snapshot(self):
        control("POST", "settings", {"stale_ms": 800, "seed": 5})
        vpc = create("CreateVpc", "vpc", CidrBlock="10.9.0.0/16")
        time.sleep(0.9)
        call("CreateTags", ResourceId_1=vpc, Tag_1_Key="a", Tag_1_Value="1")
        time.sleep(0.1)
        call("CreateTags", ResourceId_1=vpc, Tag_1_Key="b", Tag_1_Value="1")
        seen = [call("DescribeVpcs", VpcId_1=vpc)[1] for _ in range(40)]
        seen = {("<key>a<" in one, "<key>b<" in one) for one in seen}
        self.assertIn((False, False), seen)
        self.assertNotIn((False, True), seen)

    def test_a_fault_can_delay_a_call(self):
        control("POST", "faults", [{"action": "DescribeVpcs", "delay_ms": 300}])
        began = time.monotonic()
        call("DescribeVpcs")
        late = time.monotonic() - began
        call("DescribeVpcs")
        self.assertTrue(0.3 < late < 2 and time.monotonic() - began - late < 0.3)


class FaultInjection(ProxyTest):
    """Fault injection."""

    def vpcs(self):
        """Returns the number of VPCs besides the default VPC."""
        return len(set(re.findall(r"vpc-[0-9a-f]{17}\b", call("DescribeVpcs")[1]))) - 1

    def test_a_rejected_call_has_no_effect(self):
        control("POST", "faults", [{"action": "CreateVpc", "nth": 2, "code": "InternalError", "status": 500}])
        create("CreateVpc", "vpc", CidrBlock="10.1.0.0/16")
        self.assert_error(call("CreateVpc", CidrBlock="10.2.0.0/16"), 500, "InternalError")
        self.assertEqual(self.vpcs(), 1)
        create("CreateVpc", "vpc", CidrBlock="10.2.0.0/16")

    def test_a_call_with_a_lost_response_takes_effect(self):
        lost = {"action": "CreateVpc", "when": "after", "close": True}
        control("POST", "faults", [lost, {"action": "CreateVpc", "when": "after", "code": "Unavailable", "status": 503}])
        self.assertRaises(ConnectionLost, call, "CreateVpc", CidrBlock="10.1.0.0/16")
        self.assert_error(call("CreateVpc", CidrBlock="10.2.0.0/16"), 503, "Unavailable")
        self.assertEqual(self.vpcs(), 2)

    def test_random_faults_follow_the_rate_and_the_seed(self):
        control("POST", "settings", {"seed": 7})
        control("POST", "faults", [{"action": "Describe*", "chance": 50, "code": "InternalError", "status": 500}])
        statuses = [call("DescribeVpcs")[0] for _ in range(100)]
        self.assertTrue(30 < statuses.count(500) < 70, statuses.count(500))
        control("POST", "settings", {"seed": 7})
        self.assertEqual([call("DescribeVpcs")[0] for _ in range(100)], statuses)

    def test_calls_are_rate_limited(self):
        control("POST", "settings", {"buckets": True})
        self.network()
        responses = [code(self.run_one(ClientToken=str(number))) for number in range(8)]
        self.assertIn((503, "RequestLimitExceeded"), responses)
        self.assertGreaterEqual(responses.count((200, None)), 5)
        time.sleep(0.6)
        self.assertEqual(self.run_one(ClientToken="later")[0], 200)

    def test_unfiltered_reads_and_load_balancers_have_separate_rate_limits(self):
        control("POST", "settings", {"buckets": True})
        unfiltered = [code(call("DescribeVolumes")) for _ in range(80)]
        self.assertIn((503, "RequestLimitExceeded"), unfiltered)
        self.assertGreaterEqual(unfiltered.count((200, None)), 50)
        self.assertEqual(call("DescribeVolumes", MaxResults=50)[0], 200)
        actions = ["DescribeLoadBalancers", "DescribeTargetGroups"] * 35
        reads = [code(call(action, "elasticloadbalancing")) for action in actions]
        self.assertIn((400, "Throttling"), reads)
        self.assertGreaterEqual(reads.count((200, None)), 40)

    def test_forbidden_actions_fail_with_and_without_dry_run(self):
        self.network()
        self.assert_error(self.run_one(DryRun="true"), 412, "DryRunOperation")
        control("POST", "settings", {"forbidden": ["RunInstances", "CreateLoadBalancer"]})
        self.assert_error(self.run_one(DryRun="true"), 403, "UnauthorizedOperation")
        self.assert_error(self.run_one(), 403, "UnauthorizedOperation")
        self.assert_error(call("CreateLoadBalancer", "elasticloadbalancing", Name="x"), 403, "AccessDenied")

    def test_quotas_are_enforced_and_unknown_references_are_rejected(self):
        self.network()
        control("POST", "settings", {"addresses": 1, "instances": 1})
        create("AllocateAddress", "eipalloc", Domain="vpc")
        self.assert_error(call("AllocateAddress", Domain="vpc"), 400, "AddressLimitExceeded")
        unknown = {"InstanceType": "t3.micro", "MinCount": 1, "MaxCount": 1, "SubnetId": self.subnet}
        self.assert_error(call("RunInstances", ImageId="ami-00000000", **unknown), 400, "InvalidAMIID.NotFound")
        unknown |= {"ImageId": IMAGE, "InstanceType": "t99.nope"}
        self.assert_error(call("RunInstances", **unknown), 400, "InvalidParameterValue")
        self.instance()
        self.assert_error(self.run_one(), 400, "VcpuLimitExceeded")

    def test_moto_exceptions_become_aws_errors(self):
        self.network()
        self.instance()
        response = call("DescribeInstances", Filter_1_Name="bogus", Filter_1_Value_1="x")
        self.assert_error(response, 400, "InvalidParameterValue")


class Pausing(ProxyTest):
    """Pausing at a call."""

    def test_single_step_mode_pauses_at_every_phase(self):
        control("POST", "watch")
        callers = [threading.Thread(target=call, args=["CreateVpc"], kwargs={"CidrBlock": f"10.{one}.0.0/16"}) for one in (1, 2)]
        for caller in callers:
            caller.start()
        seen, counts = [], []
        for _ in range(6):
            paused = control("GET", "paused?20")
            time.sleep(0.05)
            self.assertEqual(paused, control("GET", "paused?20"))
            seen.append((paused["nth"], paused["moment"]))
            counts.append(json.dumps(control("GET", "account")).count('"10.'))
            control("POST", "on")
        for caller in callers:
            caller.join()
        self.assertIsNone(control("GET", "paused?0.2"))
        self.assertEqual(sorted(seen), [(one, moment) for one in (1, 2) for moment in ("answer", "before", "effect")])
        self.assertEqual(counts, sorted(counts))
        self.assertEqual(counts[0], 0)
        control("POST", "release")
        create("CreateVpc", "vpc", CidrBlock="10.3.0.0/16")


class Account(ProxyTest):
    """Account dumps and snapshots."""

    def test_restore_returns_to_the_snapshot(self):
        self.create_all_kinds()
        token = {"ClientToken": "again"}
        first = re.search(r"i-[0-9a-f]{17}", self.run_one(**token)[1]).group()
        before, copy = control("GET", "account"), control("POST", "copy")
        self.assertEqual(copy, control("POST", "copy"))
        for _ in range(2):
            self.instance()
            call("DeleteVolume", VolumeId=create("CreateVolume", "vol", Size=1, AvailabilityZone="eu-central-1a"))
            call("TerminateInstances", InstanceId_1=first)
            self.assertNotEqual(before, control("GET", "account"))
            control("POST", "restore", {"state": copy})
            self.assertEqual(before, control("GET", "account"))
            self.assertIn(first, self.run_one(**token)[1])
            self.assertEqual(before, control("GET", "account"))

    def create_all_kinds(self):
        """Creates one resource of each kind."""
        self.network()
        self.instance()
        call("CreateTags", ResourceId_1=self.vpc, Tag_1_Key="Name", Tag_1_Value="here/network/nodes")
        elb = "elasticloadbalancing"
        named = {"Name": "lb", "Type": "network", "Subnets_member_1": self.subnet}
        arn = re.search(r"Arn>(arn[^<]+)", call("CreateLoadBalancer", elb, **named)[1]).group(1)
        group = {"Name": "tg", "Protocol": "TCP_UDP", "Port": 53, "VpcId": self.vpc}
        targets = re.search(r"Arn>(arn[^<]+)", call("CreateTargetGroup", elb, **group)[1]).group(1)
        forward = {"DefaultActions_member_1_Type": "forward", "DefaultActions_member_1_TargetGroupArn": targets}
        call("CreateListener", elb, LoadBalancerArn=arn, Protocol="TCP_UDP", Port=53, **forward)

    def test_dump_is_stable_until_a_resource_changes(self):
        self.create_all_kinds()
        first = control("GET", "account")
        self.assertEqual(first, control("GET", "account"))
        text = json.dumps(first)
        wrong = [one for one in first.values() if isinstance(one, str)]
        self.assertEqual(wrong, [])
        for word in ["lb", "tg", "TCP_UDP", "10.9.1.0/24", "here/network/nodes", "t3.micro"]:
            self.assertIn(word, text)
        call("CreateTags", ResourceId_1=self.group, Tag_1_Key="a", Tag_1_Value="b")
        self.assertNotEqual(first, control("GET", "account"))
        call("DeleteTags", ResourceId_1=self.group, Tag_1_Key="a")
        self.assertEqual(first, control("GET", "account"))

    def test_dump_omits_terminated_instances(self):
        self.network()
        before = control("GET", "account")
        call("TerminateInstances", InstanceId_1=self.instance())
        self.assertEqual(before, control("GET", "account"))

    def test_named_dumps_of_equivalent_accounts_are_equal(self):
        self.create_all_kinds()
        first = control("GET", "account?named")
        control("POST", "reset")
        self.create_all_kinds()
        self.assertEqual(first, control("GET", "account?named"))
        self.assertIn("vpc<here/network/nodes>", json.dumps(first))
        self.assertEqual(re.findall(IDS, json.dumps(first)), [])

    def test_calls_are_recorded(self):
        call("DescribeVpcs")
        create("CreateVpc", "vpc", CidrBlock="10.1.0.0/16")
        calls = [(one["action"], one["access_key"], one["outcome"]) for one in control("GET", "calls")]
        self.assertEqual(calls, [("DescribeVpcs", "TEST", 200), ("CreateVpc", "TEST", 200)])
        control("DELETE", "calls")
        self.assertEqual(control("GET", "calls"), [])


if __name__ == "__main__":
    unittest.main()
