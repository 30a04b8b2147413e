//! The conventions of Kubernetes' cloud controller manager for AWS: the tags that it needs, and the rules that it adds.
//!
//! See `pkg/providers/v1` in <https://github.com/kubernetes/cloud-provider-aws>.

use aws_sdk_ec2::types::{IpPermission, SecurityGroup};
use castrum_kit::labels::Labels;
use castrum_model::names::Role;
use castrum_provider::Failure;

use crate::client::Aws;
use crate::labels::INSTANCE;
use crate::list::{Listing, OwnedObject, Scope, filter};
use crate::resources::firewall::Members;
use crate::resources::network::{PRIVATE_SUBNET, PUBLIC_SUBNET};

/// The controller refuses to start on an instance that has two tags with this prefix.
pub(crate) const CLUSTER_TAG_PREFIX: &str = "kubernetes.io/cluster/";
/// The start of the descriptions of the rules for a Network Load Balancer.
const RULE_PREFIX: &str = "kubernetes.io/rule/nlb/";

impl Aws {
    fn cluster_tag(&self) -> String {
        format!("{CLUSTER_TAG_PREFIX}{}", self.site.cluster_name())
    }

    /// The tags by which the controller finds instances, their security groups, and the subnets for load balancers.
    pub(crate) fn controller_tags(&self, part: &str) -> Labels {
        let cluster = (self.cluster_tag(), "owned".to_owned());
        let subnet_role = |role: &str| (format!("kubernetes.io/role/{role}"), "1".to_owned());
        if part.starts_with(PUBLIC_SUBNET) {
            [cluster, subnet_role("elb")].into()
        } else if part.starts_with(PRIVATE_SUBNET) {
            [cluster, subnet_role("internal-elb")].into()
        } else if part == INSTANCE || Role::ALL.into_iter().any(|role| Members::Machines(role).part() == part)
        {
            [cluster].into()
        } else {
            Labels::new()
        }
    }

    /// Lists the site's security groups without the controller's rules, so that those neither count as drift nor are revoked.
    pub(crate) async fn groups_without_controller_rules(&self, scope: Scope<'_>) -> Listing<SecurityGroup> {
        self.without_controller_rules(self.groups(scope).await?).await
    }

    pub(crate) async fn without_controller_rules(
        &self,
        mut groups: Vec<OwnedObject<SecurityGroup>>,
    ) -> Listing<SecurityGroup> {
        // The rule for a Classic Load Balancer has no description. It allows all traffic from that load balancer's group.
        let has_candidates = groups.iter().any(|group| group.inner.ip_permissions().iter().any(allows_all));
        let balancer_groups = if has_candidates { self.classic_balancer_groups().await? } else { Vec::new() };

        for permission in groups.iter_mut().flat_map(|group| group.inner.ip_permissions.iter_mut().flatten())
        {
            if let Some(ranges) = &mut permission.ip_ranges {
                ranges.retain(|range| !range.description().unwrap_or_default().starts_with(RULE_PREFIX));
            }
            if allows_all(permission)
                && let Some(sources) = &mut permission.user_id_group_pairs
            {
                sources
                    .retain(|source| source.group_id.as_ref().is_none_or(|id| !balancer_groups.contains(id)));
            }
        }
        Ok(groups)
    }

    /// The IDs of the security groups that the controller created for Classic Load Balancers.
    async fn classic_balancer_groups(&self) -> Result<Vec<String>, Failure> {
        let tagged = filter(&format!("tag:{}", self.cluster_tag()), "owned");
        let mut groups = self.describe_security_groups(vec![tagged]).await?;
        groups.retain(|group| group.group_name().unwrap_or_default().starts_with("k8s-elb-"));
        Ok(groups.into_iter().filter_map(|group| group.group_id).collect())
    }
}

fn allows_all(permission: &IpPermission) -> bool {
    permission.ip_protocol() == Some("-1")
}
