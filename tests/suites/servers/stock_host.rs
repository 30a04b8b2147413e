//! The tutorial's server is a stock cloud image, hardened and behind `ufw limit ssh`.

use std::time::Duration;

use serde_json::json;

use super::internet::Internet;
use super::visit;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{APPLY_TIMEOUT, TestCluster, ok_if, poll_until};

/// ufw then refuses the sixth SSH connection within 30 seconds.
pub fn enable_ufw(internet: &Internet) {
    internet.hosts.exec(1, "ufw limit ssh && ufw --force enable");
}

/// The other scenarios run many commands in a row, and expect only Castrum's firewall.
pub fn disable_ufw(internet: &Internet) {
    internet.hosts.exec(1, "ufw disable");
}

pub fn each_command_logs_in_once(world: &TestCluster, internet: &Internet) {
    let logins = || {
        internet
            .hosts
            .exec(1, "journalctl --sync; journalctl --unit=ssh")
            .matches("Accepted publickey")
            .count()
    };

    for command in ["apply --yes", "status", "kubectl -- get pods"] {
        forget_connections(internet);
        let before = logins();
        world.run_ok(&command.split(' ').collect::<Vec<_>>());
        assert_eq!(logins() - before, 1, "`castrum {command}`");
    }
    forget_connections(internet);
}

/// Resets the count of `ufw limit`, as a pause of 30 seconds would.
fn forget_connections(internet: &Internet) {
    internet.hosts.exec(1, "echo / >/proc/net/xt_recent/DEFAULT");
}

/// The upgrades of systemd, procps and ufw do this. networkd then deletes foreign routes, and sysctl turns forwarding off.
pub fn app_outlasts_restarted_services(world: &TestCluster, internet: &Internet) {
    internet.hosts.exec(
        1,
        "set -e; systemctl daemon-reexec; systemctl restart systemd-networkd systemd-resolved systemd-journald
        /usr/lib/systemd/systemd-sysctl --prefix=net; ufw reload",
    );

    visit(internet);
    forget_connections(internet);
    world.assert_converged();
}

/// The gateway begins to die while a release is being installed, and so after the platform has converged.
pub fn apply_names_a_dying_unit(world: &TestCluster, internet: &Internet) {
    let values = json!({ "image": SYSTEM_IMAGE, "command": ["busybox", "sleep", "35"] });
    world.set("software.slow", json!({ "chart": "castrum/job", "values": values }));
    let apply = world.start(&["apply", "--yes"]);
    poll_until(APPLY_TIMEOUT, "the job", || internet.hosts.exec_on("rack-1", "pgrep -fx 'busybox sleep 35'"));

    let kill = "while sleep 1; do systemctl kill --signal=FPE --kill-whom=main castrum-ingress-gateway; done";
    internet.hosts.exec(1, &format!("systemd-run --unit=killer sh -c '{kill}'"));
    let report = "ingress-gateway on servers-1 keeps crashing: signal: 8 (SIGFPE)";
    poll_until(Duration::from_mins(1), "the report", || ok_if(apply.output(-1).stderr.contains(report)));

    let ran = apply.wait(Duration::from_mins(2));
    internet.hosts.exec(1, "systemctl stop killer");
    world.remove("software.slow");
    assert!(ran.code == 23 && ran.stderr.contains(&format!("! {report}")), "{}", ran.tail());

    world.run_ok(&["wait-for", "healthy"]);
    world.apply_ok();
}
