//! The quotas of the clouds that need no SDK to count them. Each count follows the provider's `layout` module.

use std::collections::BTreeSet;

use castrum_model::names::Role;
use castrum_model::network::Protocol;
use castrum_provider::{SiteLayout, TrafficSource};

use super::{FEWER_PORTS, FEWER_RULES, PublishedQuota, Usage};
use crate::settings::CloudSettings;

const FEWER_ADMIN_RANGES: &str = "list fewer and wider ranges in `admin`";

pub(crate) fn of_cloud(provider: &str) -> &'static [PublishedQuota] {
    match provider {
        "azure" => AZURE,
        "gcp" => GCP,
        "openstack" => OPENSTACK,
        _ => &[],
    }
}

/// From the networking and load balancer limits in
/// <https://learn.microsoft.com/azure/azure-resource-manager/management/azure-subscription-service-limits>.
const AZURE: &[PublishedQuota] = &[
    PublishedQuota {
        name: "NSG rules per NSG",
        default: 1000,
        setting: None,
        count: azure_rules,
        hint: "list fewer and wider ranges in `openPorts` and in other sites' `nodeRanges`",
    },
    PublishedQuota {
        name: "IP addresses and ranges specified for source in a security group",
        default: 4000,
        setting: None,
        count: azure_source_ranges,
        hint: FEWER_ADMIN_RANGES,
    },
    PublishedQuota {
        name: "Load balancer rules per NIC",
        default: 300,
        setting: None,
        count: |_, layout| Usage::of_balancers(layout, |spec| spec.ports.len()),
        hint: FEWER_PORTS,
    },
];

/// From <https://cloud.google.com/firewall/docs/quotas> and <https://cloud.google.com/load-balancing/docs/quotas>. Google
/// publishes no defaults for the quotas of a project.
const GCP: &[PublishedQuota] = &[
    PublishedQuota {
        name: "Source IP address ranges per firewall rule",
        default: 5000,
        setting: None,
        count: |settings, _| firewall_usage(settings.admin.len()),
        hint: FEWER_ADMIN_RANGES,
    },
    PublishedQuota {
        name: "Internal forwarding rules that share an IP address",
        default: 10,
        setting: None,
        count: |settings, layout| {
            Usage::of_balancers(layout, |spec| if settings.private { spec.ports.len() } else { 0 })
        },
        hint: FEWER_PORTS,
    },
];

/// The default of `quota_security_group_rule` in Neutron's `neutron/conf/quota.py`. It applies to a whole project.
const OPENSTACK: &[PublishedQuota] = &[PublishedQuota {
    name: "security_group_rule",
    default: 100,
    setting: Some("securityGroupRules"),
    count: openstack_rules,
    hint: FEWER_RULES,
}];

fn firewall_usage(count: usize) -> Vec<Usage> {
    vec![Usage { subject: "the firewall".to_owned(), count }]
}

/// One rule for each role, source and protocol, one for the probes of Services, and one that denies the rest.
fn azure_rules(_: &CloudSettings, layout: &SiteLayout) -> Vec<Usage> {
    let mut allowing: BTreeSet<_> =
        layout.firewall.rules.iter().map(|rule| (rule.to, &rule.from, rule.ports.protocol)).collect();
    allowing.insert((Role::Agent, &TrafficSource::LoadBalancer, Protocol::Tcp));
    firewall_usage(allowing.len() + 1)
}

/// Counts each range once, and omits an `admin` range that is inside another.
fn azure_source_ranges(settings: &CloudSettings, layout: &SiteLayout) -> Vec<Usage> {
    // The ranges are sorted, so a range follows the one that contains it.
    let mut admin = settings.admin.clone();
    admin.dedup_by(|range, previous| previous.contains(&*range));

    let mut ranges: BTreeSet<_> = admin.iter().map(ToString::to_string).collect();
    for rule in &layout.firewall.rules {
        if let TrafficSource::Cidr(range) = &rule.from {
            ranges.insert(range.clone());
        }
    }
    firewall_usage(ranges.len())
}

/// One rule for each role, port range and source range. Neutron adds two outbound rules to each security group.
fn openstack_rules(settings: &CloudSettings, layout: &SiteLayout) -> Vec<Usage> {
    let rules = layout.firewall.rules.iter();
    let inbound: usize =
        rules.map(|rule| if rule.from == TrafficSource::Admin { settings.admin.len() } else { 1 }).sum();
    let groups = Role::ALL.len() + 1;
    firewall_usage(inbound + 2 * groups)
}
