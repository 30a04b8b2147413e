//! Tests a cluster on existing hosts: it comes up, a second `apply` changes nothing, and `destroy` restores
//! the hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use super::APPLY;
use crate::world::{ExistingHosts, SMALL, TestCluster, poll_until, run_scenarios, scenario, teardown};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);

#[test]
fn destroy_returns_existing_hosts_to_their_state_before_apply() {
    let (world, hosts) = TestCluster::on_existing_hosts("existing", SMALL);
    let before: Vec<_> = (1..=world.nodes().len()).map(|number| stable_inventory(&hosts, number)).collect();

    world.edit("stack:", "timeouts: { boot: 10m, ready: 8m, heartbeat: 2m }\nstack:");

    run_scenarios(
        "existing",
        &world,
        &[
            APPLY,
            scenario("owner", &|world| {
                assert!(hosts.exec(1, "cat /etc/castrum/owner").contains(world.id().as_str()));
            }),
            scenario("second apply", &TestCluster::assert_converged),
            scenario("status", &status_lists_every_node),
            scenario("removed host", &|world| assert_removed_host_is_released(world, &hosts)),
            teardown("destroy", &|world| destroy_restores_the_hosts(world, &hosts, &before)),
        ],
    );
}

fn status_lists_every_node(world: &TestCluster) {
    let status = world.start(&["status", "-o", "json"]).wait(COMMAND_TIMEOUT);
    assert_eq!(status.code, 0, "{}", status.tail());
    let output: serde_json::Value = serde_json::from_str(&status.stdout).expect("JSON");
    for node in world.nodes() {
        assert!(status.stdout.contains(node), "{output:#}");
    }
}

fn destroy_restores_the_hosts(world: &TestCluster, hosts: &ExistingHosts, before: &[BTreeSet<String>]) {
    world.destroy_ok();
    for (number, before) in (1..).zip(before) {
        let after = stable_inventory(hosts, number);
        let differences: Vec<_> = before
            .difference(&after)
            .map(|fact| format!("- {fact}"))
            .chain(after.difference(before).map(|fact| format!("+ {fact}")))
            .collect();
        assert!(differences.is_empty(), "rack-{number} was not restored: {differences:#?}");
    }
}

/// Removes the private agent's host from the blueprint. Castrum must uninstall itself from that host only.
pub(crate) fn assert_removed_host_is_released(world: &TestCluster, hosts: &ExistingHosts) {
    let declared = std::fs::read_to_string(world.blueprint()).expect("a blueprint");
    let fewer: String =
        declared.split_inclusive('\n').filter(|line| !line.starts_with("  agents:")).collect();
    assert_ne!(fewer, declared);
    std::fs::write(world.blueprint(), fewer).expect("the file is written");
    world.apply_ok();
    let owners = [1, 2, 3].map(|number| hosts.exec(number, "cat /etc/castrum/owner 2>/dev/null || true"));
    assert_eq!(owners.map(|owner| owner.is_empty()), [false, true, false]);
}

/// Takes inventories until two in a row match, because on-demand services need a moment to exit.
fn stable_inventory(hosts: &ExistingHosts, number: usize) -> BTreeSet<String> {
    let mut last = hosts.inventory(number);
    poll_until(Duration::from_mins(2), "the host's inventory to stabilize", || {
        std::thread::sleep(Duration::from_secs(1));
        let now = hosts.inventory(number);
        let changed = format!("{:?}", now.symmetric_difference(&last).collect::<Vec<_>>());
        let same = now == last;
        last = now;
        if same { Ok(()) } else { Err(changed) }
    });
    last
}
