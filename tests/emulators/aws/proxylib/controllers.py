"""Acts on one node as cloud-provider-aws and the EBS CSI driver do. clouds/fake.py describes `/_test/controllers`."""

import re

NODE_PORT = 31000
CLIENT_RULE = "kubernetes.io/rule/nlb/client=web"


class Controllers:
    def __init__(self, account, variables, node):
        self.account = account
        self.cluster_tag = f"kubernetes.io/cluster/{variables['clusterName']}"
        self.zone, self.id = re.fullmatch("aws:///([^/]+)/(i-[0-9a-f]+)", node["provider_id"]).groups()
        self.instance = self.tagged("instance")[self.id]
        assert self.zone == self.instance["placement"]["availabilityZone"] and self.zone[:-1] == variables["region"]

        # The controller adds its rules to the only security group of the instance that has the cluster's tag.
        (self.group,) = {group["groupId"] for group in self.instance["groupSet"]} & self.tagged("security-group").keys()
        for role in ("elb", "internal-elb"):
            subnets = self.tagged("subnet", f"kubernetes.io/role/{role}").values()
            assert [subnet["availabilityZone"] for subnet in subnets].count(self.zone) == 1, f"no single subnet for {role}"

    def tagged(self, kind, *keys):
        return {key: one for _, key, tags, one in self.account.objects(kind) if {self.cluster_tag, *keys} <= tags.keys()}

    def tag(self, resource, name):
        tags = {"Tag.1.Key": self.cluster_tag, "Tag.1.Value": "owned", "Tag.2.Key": "Name", "Tag.2.Value": name}
        self.account.ec2("CreateTags", **{"ResourceId.1": resource}, **tags)

    def allow(self, rule):
        fields = {f"IpPermissions.1.{name}": value for name, value in rule.items()}
        self.account.ec2("AuthorizeSecurityGroupIngress", GroupId=self.group, **fields)

    def add(self):
        """Adds the rule for a Classic Load Balancer, the rule and the target for a Network Load Balancer, and a volume."""
        vpc = self.instance["vpcId"]
        classic = self.account.ec2("CreateSecurityGroup", VpcId=vpc, GroupName="k8s-elb-web", GroupDescription="web")["groupId"]
        self.tag(classic, "k8s-elb-web")
        self.allow({"IpProtocol": "-1", "Groups.1.GroupId": classic})

        clients = {"IpRanges.1.CidrIp": "0.0.0.0/0", "IpRanges.1.Description": CLIENT_RULE}
        self.allow({"IpProtocol": "tcp", "FromPort": NODE_PORT, "ToPort": NODE_PORT, **clients})
        (targets,) = self.account.elb("CreateTargetGroup", Name="k8s-web", Protocol="TCP", Port=NODE_PORT, VpcId=vpc)["TargetGroups"]
        self.account.elb("RegisterTargets", TargetGroupArn=targets["TargetGroupArn"], **{"Targets.member.1.Id": self.id})

        volume = self.account.ec2("CreateVolume", Size=1, AvailabilityZone=self.zone)["volumeId"]
        self.tag(volume, "pvc-data")
        self.account.ec2("AttachVolume", VolumeId=volume, InstanceId=self.id, Device="/dev/xvdaa")

    def tamper(self):
        """Detaches Castrum's volume, and adds a rule that differs from the controller's only in its source."""
        self.account.ec2("DetachVolume", VolumeId=self.volumes()["/dev/sdf"], InstanceId=self.id, Device="/dev/sdf")
        self.allow({"IpProtocol": "-1", "Groups.1.GroupId": self.group})

    def volumes(self):
        return {one["deviceName"]: one["ebs"]["volumeId"] for one in self.tagged("instance")[self.id]["blockDeviceMapping"]}

    def additions(self):
        rules = self.tagged("security-group")[self.group]["ipPermissions"]
        groups = [arn for _, arn, _, one in self.account.objects("TargetGroup") if one["TargetGroupName"] == "k8s-web"]
        return {
            "disk": "/dev/xvdaa" in self.volumes(),
            "membership": any(one["Target"]["Id"] == self.id for arn in groups for one in self.account.targets(arn)),
            "rule": CLIENT_RULE in str(rules) and any(rule["ipProtocol"] == "-1" for rule in rules),
        }
