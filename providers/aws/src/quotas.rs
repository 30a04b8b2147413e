//! The quotas of AWS that a blueprint alone can exceed.
//!
//! From <https://docs.aws.amazon.com/vpc/latest/userguide/amazon-vpc-limits.html> and
//! <https://docs.aws.amazon.com/elasticloadbalancing/latest/network/load-balancer-limits.html>.

use castrum_kit::quotas::{FEWER_PORTS, FEWER_RULES, PublishedQuota, Usage};
use castrum_kit::settings::CloudSettings;
use castrum_provider::SiteLayout;

use crate::resources::firewall::{RULES_PER_GROUP, rule_usage};
use crate::resources::load_balancer::listener_count;

pub(crate) const PUBLISHED: &[PublishedQuota] = &[
    PublishedQuota {
        name: "Inbound or outbound rules per security group",
        default: RULES_PER_GROUP,
        setting: Some("rulesPerSecurityGroup"),
        count: rule_usage,
        hint: FEWER_RULES,
    },
    PublishedQuota {
        name: "Listeners per Network Load Balancer",
        default: 50,
        setting: None,
        count: |_, layout| Usage::of_balancers(layout, listener_count),
        hint: FEWER_PORTS,
    },
    PublishedQuota {
        name: "Targets per Availability Zone per Network Load Balancer",
        default: 500,
        setting: Some("targetsPerLoadBalancer"),
        count: target_usage,
        hint: "use fewer machines behind the load balancer, or fewer `openPorts` that are open to any address",
    },
];

/// A machine counts once for each listener. A cross-zone load balancer has the quota of one zone for all zones together.
fn target_usage(_: &CloudSettings, layout: &SiteLayout) -> Vec<Usage> {
    Usage::of_balancers(layout, |spec| {
        let machines = layout.machines.get(&spec.role).copied().unwrap_or_default();
        listener_count(spec) * machines as usize
    })
}
