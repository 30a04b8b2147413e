//! Resources of other owners in the account, which Castrum must leave untouched.

use super::emulator::Emulator;

/// The text of the first XML element with this name.
fn text(response: &str, element: &str) -> String {
    let after_tag = response.split_once(&format!("<{element}>")).map(|(_, rest)| rest);
    let text = after_tag.and_then(|rest| rest.split_once('<')).map(|(text, _)| text.to_owned());
    text.unwrap_or_else(|| panic!("no `{element}` in {response}"))
}

/// Creates a network, security group, instance, address, volume and load balancer for each of three owners:
/// an untagged one, another cluster, and one that uses our cluster id as a name and our resource paths but
/// lacks our cluster tag.
pub async fn create_foreign_resources(emulator: &Emulator, cluster: &str) {
    let path = ("castrum-resource", "here/network/nodes");
    let other = [("castrum-cluster", "ffffffffffff"), path];
    let lookalike = [("Name", cluster), path];
    for (number, tags) in [&[][..], &other[..], &lookalike[..]].into_iter().enumerate() {
        let owner = Owner { emulator, number, tags };
        let (vpc, subnet) = owner.create_network_and_instance().await;
        owner.create_load_balancer(&vpc, &subnet).await;
    }
}

/// Another owner of resources in the account.
struct Owner<'a> {
    emulator: &'a Emulator,
    number: usize,
    tags: &'a [(&'a str, &'a str)],
}

impl Owner<'_> {
    async fn create(&self, action: &str, fields: &[(&str, &str)], element: &str) -> String {
        let id = text(&self.emulator.call("ec2", action, fields).await, element);
        for (key, value) in self.tags {
            let fields = [("ResourceId.1", id.as_str()), ("Tag.1.Key", key), ("Tag.1.Value", value)];
            self.emulator.call("ec2", "CreateTags", &fields).await;
        }
        id
    }

    /// Creates a network with an instance and its related resources. Returns the VPC id and the subnet id.
    async fn create_network_and_instance(&self) -> (String, String) {
        let (range, subnet_range) =
            (format!("172.{}.0.0/16", 20 + self.number), format!("172.{}.1.0/24", 20 + self.number));
        let zone = ("AvailabilityZone", "eu-central-1a");
        let vpc = self.create("CreateVpc", &[("CidrBlock", &range)], "vpcId").await;
        let subnet = self
            .create("CreateSubnet", &[("VpcId", &vpc), ("CidrBlock", &subnet_range), zone], "subnetId")
            .await;
        let fields = [("VpcId", &*vpc), ("GroupName", "theirs"), ("GroupDescription", "of another owner")];
        let group = self.create("CreateSecurityGroup", &fields, "groupId").await;
        let fields = [
            ("ImageId", "ami-0c1e0a8e5d3f4b202"),
            ("InstanceType", "t3.micro"),
            ("MinCount", "1"),
            ("MaxCount", "1"),
            ("SubnetId", &subnet),
            ("SecurityGroupId.1", &group),
        ];
        let instance = self.create("RunInstances", &fields, "instanceId").await;
        let address = self.create("AllocateAddress", &[("Domain", "vpc")], "allocationId").await;
        let fields = [("AllocationId", &*address), ("InstanceId", &instance)];
        self.emulator.call("ec2", "AssociateAddress", &fields).await;
        self.create("CreateVolume", &[("Size", "1"), zone], "volumeId").await;
        (vpc, subnet)
    }

    async fn create_load_balancer(&self, vpc: &str, subnet: &str) {
        let (service, name) = ("elasticloadbalancing", format!("theirs-{}", self.number));
        let fields = [("Name", &*name), ("Type", "network"), ("Subnets.member.1", subnet)];
        let balancer = self.emulator.call(service, "CreateLoadBalancer", &fields).await;
        let fields = [("Name", &*name), ("Protocol", "TCP"), ("Port", "80"), ("VpcId", vpc)];
        let targets = self.emulator.call(service, "CreateTargetGroup", &fields).await;
        for arn in [text(&balancer, "LoadBalancerArn"), text(&targets, "TargetGroupArn")] {
            for (key, value) in self.tags {
                let tag = [("Tags.member.1.Key", *key), ("Tags.member.1.Value", value)];
                let fields = [("ResourceArns.member.1", arn.as_str()), tag[0], tag[1]];
                self.emulator.call(service, "AddTags", &fields).await;
            }
        }
    }
}
