//! Runs the example systemd unit for `watch`.

use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use castrum_state::keyring::{KeyringFile, Unlock};

use super::APPLY;
use super::keys::issue_old_certificate;
use crate::world::{
    ExistingHosts, RunningProcess, TestCluster, castrum_binary, poll_until, run_scenarios, scenario, setup,
};

const MASTER: usize = 1;
const OPERATOR: usize = 2;
const CERTIFICATE: &str = "var/lib/castrum/pki/node.crt";

/// Follows "Run under systemd" in `docs/guides/unattended.md`, with a keyring passphrase and a relative path to the SSH key.
#[test]
fn example_unit_renews_a_certificate_and_stops_cleanly() {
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
            setup("old certificate", &|world| backdate_master(world, &hosts)),
            scenario("repair", &|_| unit_renews_a_certificate(&hosts)),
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
            cd /
            CASTRUM_KEYRING_PASSPHRASE='correct horse battery' runuser -u castrum -- \
                /usr/local/bin/castrum apply /srv/castrum/cluster.yaml --yes
            sed -E 's/^#(LoadCredential|Environment)=/\\1=/' >/etc/systemd/system/castrum-watch.service <<'UNIT'\n{unit}UNIT
            systemctl enable castrum-watch"
        ),
    );
}

/// Gives the master a certificate that is due for renewal, and enters it in the operator's keyring.
fn backdate_master(world: &TestCluster, hosts: &ExistingHosts) {
    let original = hosts.root(OPERATOR).join("srv/castrum/.castrum/keyring");
    let copy = world.dir().join(".castrum/keyring");
    fs::copy(&original, &copy).expect("the keyring is copied");

    let environment = |name: &str| world.environment.get(name).map(OsString::from);
    let unlock = Unlock::from_env(&world.id(), &environment).expect("a passphrase");
    let keyring = KeyringFile::new(copy.clone(), world.id(), unlock);
    let issued = issue_old_certificate(&keyring, "masters-1", hosts.address(MASTER), 300);
    fs::copy(copy, original).expect("the keyring is copied back");

    fs::write(hosts.root(MASTER).join(CERTIFICATE), issued).expect("the file is written");
    hosts.exec(MASTER, "systemctl restart castrum-agent");
    assert!(!certificate_lasts_100_days(&hosts.root(MASTER)));

    // The unit would raise an alert for a master that has not reported yet.
    world.run_ok(&["wait-for", "node/masters-1/healthy"]);
}

fn unit_renews_a_certificate(hosts: &ExistingHosts) {
    hosts.exec(OPERATOR, "systemctl start castrum-watch");
    poll_until(Duration::from_mins(4), "the unit to repair the cluster", || {
        let log = hosts.exec(OPERATOR, "journalctl --unit castrum-watch");
        if log.contains("repaired the cluster") { Ok(()) } else { Err(log) }
    });
    assert!(certificate_lasts_100_days(&hosts.root(MASTER)));
}

/// `root` is the root directory of a node.
pub(crate) fn certificate_lasts_100_days(root: &Path) -> bool {
    let mut openssl = Command::new("openssl");
    openssl.args(["x509", "-checkend", "8640000", "-in"]).arg(root.join(CERTIFICATE));
    openssl.output().expect("`openssl` starts").status.success()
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
