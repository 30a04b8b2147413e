//! Runs `apply --watch` against real nodes.

use std::fs;
use std::process::Command;
use std::time::Duration;

use crate::keys::backdate_certificate;
use crate::world::{ExistingHosts, RunningProcess, TestCluster, castrum_binary, poll_until};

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

/// Follows "Run under systemd" in `docs/guides/unattended.md`, with a keyring passphrase and a relative path to the SSH key.
#[test]
fn example_unit_takes_a_backup_and_stops_cleanly() {
    const MASTER: usize = 1;
    const OPERATOR: usize = 2;
    let mut world = TestCluster::with_blueprint("unit", "");
    let hosts = ExistingHosts::create(world.dir(), 2);
    let dir = world.dir().display().to_string();
    let blueprint = format!(
        "apiVersion: castrum/v1\nname: e2e-unit\nsites: {{ here: {{ provider: ssh }} }}\nstack: {{ name: swarm }}\n\
         groups: {{ masters: {{ role: master, machines: [{}] }} }}\n",
        hosts.blueprint_entries(MASTER..=MASTER)
    );
    fs::write(world.blueprint(), blueprint).expect("a blueprint");
    world.edit(&format!("key: {dir}/"), "key: ");
    // The operator's host reaches no mirror, so this machine fills a cache for it.
    world.environment.insert("XDG_CACHE_HOME".to_owned(), format!("{dir}/.cache"));
    world.environment.insert("CASTRUM_KEYRING_PASSPHRASE".to_owned(), "correct horse battery".to_owned());
    world.apply_ok();

    let copy = r#"set -eo pipefail
        copy() { tar -c -C "$1" . | tar -x -C "$root/$2" --no-same-owner; }
        root=$1 && mkdir "$root/srv/castrum" && copy "$2" srv/castrum
        for program in "$3" "$3-agent"; do install -t "$root/usr/local/bin" "$program"; done"#;
    let mut command = Command::new("bash");
    command.args(["-c", copy, "bash"]).arg(hosts.root(OPERATOR)).arg(&dir).arg(castrum_binary());
    assert!(command.status().expect("`bash` starts").success());
    let unit = include_str!("../../blueprints/examples/castrum-watch.service");
    hosts.exec(
        OPERATOR,
        &format!(
            "set -e
            useradd --system --create-home --home-dir /var/lib/castrum-watch castrum
            mv /srv/castrum/.cache /var/lib/castrum-watch
            chown -R castrum: /srv/castrum /var/lib/castrum-watch
            (umask 077 && echo correct horse battery >/etc/castrum-watch.passphrase)
            cd /
            CASTRUM_KEYRING_PASSPHRASE='correct horse battery' runuser -u castrum -- \
                /usr/local/bin/castrum apply /srv/castrum/cluster.yaml --yes
            sed -E 's/^#(LoadCredential|Environment)=/\\1=/' >/etc/systemd/system/castrum-watch.service <<'UNIT'\n{unit}UNIT
            systemctl enable --now castrum-watch"
        ),
    );
    poll_until(Duration::from_mins(4), "the unit to take a backup", || {
        let log = hosts.exec(OPERATOR, "journalctl --unit castrum-watch");
        if log.contains("created backup") { Ok(()) } else { Err(log) }
    });
    let stop =
        "systemctl stop castrum-watch && ! systemctl is-failed castrum-watch && journalctl -u castrum-watch";
    let log = hosts.exec(OPERATOR, stop);
    assert!(!log.contains("alert") && !log.contains("Failed with result"), "{log}");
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
