//! The quotas that `castrum validate` counts.

use std::fs;

use serde_json::{Value, json};

use crate::commands::ExampleProject;

const INVALID: i32 = 10;

/// A blueprint of the Kubernetes stack with this many `admin` ranges.
fn blueprint(admin_ranges: u8) -> Value {
    let admin: Vec<_> = (0..admin_ranges).map(|number| format!("100.64.{number}.7/32")).collect();
    let settings = json!({ "region": "eu-central-1", "zones": ["eu-central-1a"], "cidr": "10.20.0.0/16", "admin": admin });
    json!({
        "apiVersion": "castrum/v1",
        "name": "quotas",
        "sites": { "cloud": { "provider": "aws", "settings": settings } },
        "groups": {
            "masters": { "role": "master", "site": "cloud", "count": 1 },
            "agents": { "role": "agent", "site": "cloud", "count": 1 },
            "public": { "role": "public-agent", "site": "cloud", "count": 1 },
        },
    })
}

/// The output of `validate`, which must exit with `code`, on one line.
fn validate(project: &ExampleProject, blueprint: &Value, code: i32) -> String {
    fs::write(project.dir.path().join("aws.yaml"), format!("{blueprint:#}")).unwrap();
    let (_, output) = project.run(code, "validate aws.yaml");
    output.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_has(output: &str, expected: &str) {
    assert!(output.contains(expected), "no `{expected}` in: {output}");
}

#[tokio::test]
async fn rules_beyond_the_default_quota_give_a_warning_and_beyond_a_stated_one_an_error() {
    let project = ExampleProject::new();
    assert!(!validate(&project, &blueprint(7), 0).contains("of the quota"));

    let mut blueprint = blueprint(8);
    let needs = "the security group of the masters needs 61 of the quota `Inbound or outbound rules per security group`";
    let warning = validate(&project, &blueprint, 0);
    assert_has(&warning, &format!("{needs}, which is 60 by default"));
    assert_has(&warning, "set `quotas.rulesPerSecurityGroup`");

    blueprint["sites"]["cloud"]["settings"]["quotas"] = json!({ "rulesPerSecurityGroup": 61 });
    assert!(!validate(&project, &blueprint, 0).contains("of the quota"));
    blueprint["sites"]["cloud"]["settings"]["quotas"] = json!({ "rulesPerSecurityGroup": 60 });
    assert_has(&validate(&project, &blueprint, INVALID), needs);
    blueprint["sites"]["cloud"]["settings"]["quotas"] = json!({ "rulesPerSecurityGrop": 100 });
    assert_has(&validate(&project, &blueprint, INVALID), "did you mean `rulesPerSecurityGroup`?");

    assert_eq!(project.emulator.calls().await.len(), 0);
}

#[test]
fn hosts_of_another_site_count_as_rules() {
    let project = ExampleProject::new();
    let mut blueprint = blueprint(1);
    let machines = [10, 20, 30].map(|host| json!({ "address": format!("192.168.1.{host}") }));
    blueprint["sites"]["rack"] = json!({ "provider": "ssh" });
    blueprint["groups"]["rack"] = json!({ "role": "agent", "site": "rack", "machines": machines });
    assert_has(&validate(&project, &blueprint, 0), "the security group of the masters needs");

    blueprint["sites"]["rack"]["nodeRanges"] = json!(["192.168.1.0/24"]);
    assert!(!validate(&project, &blueprint, 0).contains("of the quota"));
}

#[test]
fn listeners_and_targets_of_a_load_balancer_are_counted() {
    let project = ExampleProject::new();
    let mut blueprint = blueprint(1);
    // The ingress has two more ports.
    let ports = |count: u16| (2000..2000 + count).map(|port| format!("{port}/tcp")).collect::<Value>();

    blueprint["groups"]["public"]["openPorts"] = ports(48);
    blueprint["groups"]["public"]["count"] = json!(11);
    assert_has(&validate(&project, &blueprint, 0), "needs 550 of the quota `Targets per");

    blueprint["groups"]["public"]["openPorts"] = ports(49);
    let error = validate(&project, &blueprint, INVALID);
    assert_has(
        &error,
        "needs 51 of the quota `Listeners per Network Load Balancer`, which is 50 and cannot be raised",
    );

    blueprint["sites"]["cloud"]["settings"]["loadBalancers"] = json!(false);
    assert!(!validate(&project, &blueprint, 0).contains("of the quota"));
}
