use castrum_model::names::Role;
use castrum_model::network::{Port, Protocol};
use castrum_provider::{FirewallRule, FirewallSpec};

use super::*;

fn tcp(number: u16) -> Port {
    Port { number, protocol: Protocol::Tcp }
}

fn ranges(count: u16) -> Vec<String> {
    (0..count).map(|number| format!("100.64.{}.{}/32", number / 256, number % 256)).collect()
}

/// Masters that admit SSH from `admin` and from `sources`, behind a load balancer with this many `ports`.
fn layout(sources: Vec<String>, ports: u16) -> SiteLayout {
    let rule = |from, port: Port| FirewallRule { to: Role::Master, from, ports: port.into() };
    let ports: Vec<_> = (0..ports).map(|number| tcp(8000 + 2 * number)).collect();

    let mut rules = vec![rule(TrafficSource::Admin, tcp(22))];
    rules.extend(sources.into_iter().map(|range| rule(TrafficSource::Cidr(range), tcp(22))));
    rules.extend(ports.iter().map(|port| rule(TrafficSource::LoadBalancer, *port)));

    let balancer = LoadBalancerSpec {
        network: None,
        firewall: None,
        role: Role::Master,
        zones: Vec::new(),
        ports,
        health_checks: Vec::new(),
    };
    SiteLayout {
        firewall: FirewallSpec { network: None, rules },
        load_balancers: vec![balancer],
        machines: [(Role::Master, 1)].into(),
    }
}

fn findings(cloud: &str, settings: Value, layout: &SiteLayout) -> Vec<String> {
    let Exceeded { errors, warnings } =
        check(of_cloud(cloud), &serde_json::from_value(settings).unwrap(), layout);
    let errors = errors.into_iter().map(|problem| format!("error: {}", problem.message));
    errors.chain(warnings.into_iter().map(|problem| format!("warning: {}", problem.message))).collect()
}

#[test]
fn default_quota_gives_a_warning_and_a_stated_one_an_error() {
    let with = |admin, quotas: Value| {
        findings("openstack", json!({ "admin": ranges(admin), "quotas": quotas }), &layout(Vec::new(), 2))
    };

    assert_eq!(with(90, json!({})), [""; 0]);
    assert_eq!(
        with(91, json!({})),
        ["warning: the firewall needs 101 of the quota `security_group_rule`, which is 100 by default"]
    );
    assert_eq!(with(91, json!({ "securityGroupRules": 101 })), [""; 0]);
    assert_eq!(
        with(41, json!({ "securityGroupRules": 50 })),
        [
            "error: the firewall needs 51 of the quota `security_group_rule`, which is 50 according to `quotas`"
        ]
    );
}

#[test]
fn site_without_load_balancers_needs_neither_their_ports_nor_their_rules() {
    for cloud in ["azure", "gcp", "openstack"] {
        let with = |has_balancers: bool| {
            findings(
                cloud,
                json!({ "private": true, "loadBalancers": has_balancers }),
                &layout(Vec::new(), 301),
            )
        };
        assert_eq!((with(true).len(), with(false).len()), (1, 0), "{cloud}");
    }
}

#[test]
fn gcp_limits_admin_ranges_and_the_ports_of_a_private_load_balancer() {
    assert_eq!(findings("gcp", json!({ "admin": ranges(5000) }), &layout(Vec::new(), 11)), [""; 0]);
    assert_eq!(findings("gcp", json!({ "private": true }), &layout(Vec::new(), 10)), [""; 0]);
    assert_eq!(
        findings("gcp", json!({ "admin": ranges(5001), "private": true }), &layout(Vec::new(), 11)),
        [
            "error: the firewall needs 5001 of the quota `Source IP address ranges per firewall rule`, which is 5000 \
             and cannot be raised",
            "error: the load balancer of the masters needs 11 of the quota `Internal forwarding rules that share an \
             IP address`, which is 10 and cannot be raised",
        ]
    );
}

#[test]
fn azure_limits_rules_and_the_ranges_that_no_other_contains() {
    assert_eq!(findings("azure", json!({ "admin": ranges(4000) }), &layout(ranges(996), 300)), [""; 0]);

    let found = findings("azure", json!({ "admin": ranges(4001) }), &layout(ranges(997), 300));
    assert!(found[0].contains("needs 1001 of") && found[1].contains("needs 4001 of"), "{found:?}");

    let nested = [ranges(4001), vec!["100.64.0.0/24".to_owned()]].concat();
    assert_eq!(findings("azure", json!({ "admin": nested }), &layout(Vec::new(), 1)), [""; 0]);
}

#[test]
fn only_a_quota_that_can_be_raised_has_a_setting() {
    assert_eq!(schema(of_cloud("gcp")), Value::Null);
    assert_eq!(schema(of_cloud("openstack"))["properties"]["securityGroupRules"]["type"], "integer");
}
