//! Runs the example systemd unit for `watch`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use super::APPLY;
use crate::world::{
    ExistingHosts, RunningProcess, TestCluster, castrum_binary, ok_if, poll_until, run_scenarios, scenario,
    setup,
};

const MASTER: usize = 1;
const OPERATOR: usize = 2;
const ARTIFACTS: &str = "/var/lib/castrum/artifacts";

/// Follows "Run under systemd" in `docs/guides/unattended.md`, with a keyring passphrase and a relative path to the SSH key.
#[test]
fn example_unit_repairs_the_cluster_and_stops_cleanly() {
    let mut world = TestCluster::with_blueprint("unit", "");
    let hosts = ExistingHosts::create(world.dir(), 2);
    let dir = world.dir().display().to_string();
    let blueprint = format!(
        "apiVersion: castrum/v1\nname: e2e-unit\nsites: {{ here: {{ provider: ssh }} }}\nstack: {{ name: ./stack }}\n\
         groups: {{ masters: {{ role: master, machines: [{}] }} }}\n",
        hosts.blueprint_entries(MASTER..=MASTER)
    );
    fs::write(world.blueprint(), blueprint).expect("a blueprint");
    world.edit(&format!("key: {dir}/"), "key: ");
    // The operator's host reaches no mirror, so this machine fills a cache for it.
    world.environment.insert("XDG_CACHE_HOME".to_owned(), format!("{dir}/.cache"));
    world.environment.insert("CASTRUM_KEYRING_PASSPHRASE".to_owned(), "correct horse battery".to_owned());

    run_scenarios(
        "watch",
        &world,
        &[
            APPLY,
            setup("install unit", &|world| install_unit(world, &hosts)),
            setup("lost artifacts", &|_| delete_artifacts(&hosts)),
            scenario("repair", &|_| unit_uploads_the_artifacts(&hosts)),
            scenario("stop", &|_| unit_stops_cleanly(&hosts)).needs(&["repair"]),
        ],
    );
}

fn install_unit(world: &TestCluster, hosts: &ExistingHosts) {
    let copy = r#"set -eo pipefail
        copy() { tar -c -C "$1" . | tar -x -C "$root/$2" --no-same-owner; }
        root=$1 && mkdir "$root/srv/castrum" && copy "$2" srv/castrum
        for program in "$3" "$3-agent"; do install -t "$root/usr/local/bin" "$program"; done"#;
    let mut command = Command::new("bash");
    command.args(["-c", copy, "bash"]).arg(hosts.root(OPERATOR)).arg(world.dir()).arg(castrum_binary());
    assert!(command.status().expect("`bash` starts").success());

    let unit = include_str!("../../../blueprints/examples/castrum-watch.service");
    hosts.exec(
        OPERATOR,
        &format!(
            "set -e
            useradd --system --create-home --home-dir /var/lib/castrum-watch castrum
            mv /srv/castrum/.cache /var/lib/castrum-watch
            chown -R castrum: /srv/castrum /var/lib/castrum-watch
            (umask 077 && echo correct horse battery >/etc/castrum-watch.passphrase)
            sed -E 's/^#(LoadCredential|Environment)=/\\1=/' >/etc/systemd/system/castrum-watch.service <<'UNIT'\n{unit}UNIT
            systemctl enable castrum-watch"
        ),
    );
}

fn delete_artifacts(hosts: &ExistingHosts) {
    hosts.exec(MASTER, &format!("rm {ARTIFACTS}/*"));
    poll_until(Duration::from_mins(1), "the master to report the loss", || {
        ok_if(hosts.exec(MASTER, "cat /run/castrum/status.json").contains(r#""blobs":[]"#))
    });
}

fn unit_uploads_the_artifacts(hosts: &ExistingHosts) {
    hosts.exec(OPERATOR, "systemctl start castrum-watch");
    poll_until(Duration::from_mins(4), "the unit to repair the cluster", || {
        let log = hosts.exec(OPERATOR, "journalctl --unit castrum-watch");
        if log.contains("repaired the cluster") { Ok(()) } else { Err(log) }
    });
    assert_ne!(hosts.exec(MASTER, &format!("ls {ARTIFACTS}")).trim(), "");
}

fn unit_stops_cleanly(hosts: &ExistingHosts) {
    let stop =
        "systemctl stop castrum-watch && ! systemctl is-failed castrum-watch && journalctl -u castrum-watch";
    let log = hosts.exec(OPERATOR, stop);
    assert!(!log.contains("Failed with result"), "{log}");

    let printed = hosts.exec(OPERATOR, "journalctl --identifier castrum");
    assert!(printed.contains("repaired the cluster") && !printed.contains("alert"), "{printed}");
}

pub(crate) fn await_output(watch: &RunningProcess, expected: &str) {
    poll_until(Duration::from_mins(10), expected, || {
        let output = watch.output(0);
        if output.stderr.contains(expected) { Ok(()) } else { Err(output.tail()) }
    });
}
