//! Runs `apply --watch` against real nodes.

use std::process::Command;
use std::time::Duration;

use crate::keys::backdate_certificate;
use crate::world::{RunningProcess, TestCluster, poll_until};

#[test]
fn watch_renews_a_certificate_replaces_a_dead_agent_takes_backups_and_leaves_an_edit_alone() {
    let groups = [("masters", "master", 1), ("agents", "agent", 1)];
    let world = TestCluster::new("watch", &groups, "timeouts: { heartbeat: 15s, drain: 15s }\n");
    world.apply_ok();
    backdate_certificate(&world, "agents-1", 300);
    world.exec("agents-1", "systemctl restart castrum-agent");
    assert!(!certificate_lasts_100_days(&world));
    let options = "apply --watch --interval 1s --backup-every 1h --replace-after 1s --allow-data-loss";
    let watch = world.start(&options.split(' ').collect::<Vec<_>>());
    await_output(&watch, "created backup");
    await_output(&watch, "repaired the cluster");
    assert!(certificate_lasts_100_days(&world));

    // The machine keeps running, so only a replacement brings the node back. The mask survives a new enrollment.
    world.exec(
        "agents-1",
        "touch /root/old; ln -sf /dev/null /etc/systemd/system/castrum-agent.service; \
         systemctl daemon-reload; systemctl stop castrum-agent",
    );
    await_output(&watch, "replaced agents-1");
    world.exec("agents-1", "test ! -e /root/old");

    world.edit("role: agent, count: 1", "role: agent, count: 2");
    await_output(&watch, "waiting for `castrum apply`");
    assert_eq!(world.machines().len(), 2);
    watch.kill();
    world.destroy_ok();
}

fn certificate_lasts_100_days(world: &TestCluster) -> bool {
    let certificate = world.root("agents-1").join("var/lib/castrum/pki/node.crt");
    let output =
        Command::new("openssl").args(["x509", "-checkend", "8640000", "-in"]).arg(certificate).output();
    output.expect("`openssl` starts").status.success()
}

pub(crate) fn await_output(watch: &RunningProcess, expected: &str) {
    poll_until(Duration::from_mins(4), expected, || {
        let output = watch.output(0);
        if output.stderr.contains(expected) { Ok(()) } else { Err(output.tail()) }
    });
}
