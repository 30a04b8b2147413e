//! Tests `castrum state recover` after `.castrum/` and the keyring's key are lost. The cluster gets new keys, and
//! no component restarts.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::network::AGENT_PORT;
use castrum_provider::PowerState;
use castrum_reconcile::client::{DirectDialer, MasterClient};
use castrum_state::keyring::tls::ClientTls;
use castrum_state::keyring::trust::Trust;
use castrum_state::keyring::{KeyringFile, PersonalKeys, Unlock};

use super::{APPLY, DESTROY, PAIR};
use crate::world::{
    APPLY_TIMEOUT, RunOutput, RunningProcess, TestCluster, block_on, is_step_event, ok_if, poll_fast_until,
    run_scenarios, scenario, setup,
};

const REFUSED: i32 = 24;
const READY_TIMEOUT: Duration = Duration::from_secs(90);

#[test]
fn recover_replaces_a_lost_keyring_without_restarting_components() {
    let key = UserSshKey::new();
    let access = format!("access: {{ authorizedKeys: [\"{}\"] }}\n", key.public);
    let world = TestCluster::new("recover", PAIR, &access);
    let before = LazyCell::new(|| BeforeLoss {
        units: world.units(),
        generations: generations(&world),
        keyring: KeyringCopy::capture(&world),
    });

    run_scenarios(
        "recover",
        &world,
        &[
            APPLY,
            setup("lose keyring", &|world| {
                LazyCell::force(&before);
                delete_local_state(world);
            }),
            scenario("missing keyring", &assert_missing_keyring_is_reported),
            scenario("confirmation", &|world| assert_recover_requires_confirmation(world, &key)),
            scenario("mislabelled machine", &|world| assert_mislabelled_machine_is_refused(world, &key)),
            setup("killed recover", &|world| killed_recover_is_completed(world, &key)),
            scenario("no restart", &|world| only_node_agents_have_restarted(world, &before)),
            scenario("old keyring", &|world| before.keyring.assert_rejected(world)),
            scenario("second recover", &|world| assert_second_recover_changes_nothing(world, &key)),
            scenario("reboot", &assert_healthy_after_reboot),
            DESTROY,
        ],
    );
}

/// The cluster before its keyring was lost.
struct BeforeLoss {
    units: BTreeMap<(String, String), String>,
    generations: BTreeMap<String, u64>,
    keyring: KeyringCopy,
}

fn killed_recover_is_completed(world: &TestCluster, key: &UserSshKey) {
    kill_during_recover(world, key);
    let ran = recover(world, key, &["--yes", "--accept-host-keys"]);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    eprintln!("recovered after {:?}", ran.took);
    let steps = world.journal().last_steps();
    assert!(steps.iter().all(|step| step.starts_with("re-enroll ")), "{steps:?}");
    world.assert_converged();
}

fn only_node_agents_have_restarted(world: &TestCluster, before: &BeforeLoss) {
    assert_eq!(generations(world), before.generations);
    let agents = |unit: &(String, String)| unit.1 == "castrum-agent.service";
    for (unit, start) in world.units() {
        assert_eq!(before.units[&unit] == start, !agents(&unit), "{unit:?}");
    }
}

#[test]
fn recover_uses_the_blueprint_login_on_existing_hosts() {
    let three = &[("masters", "master", 3), ("agents", "agent", 1)];
    let (world, _hosts) = TestCluster::on_existing_hosts("recover-ssh", three);
    run_scenarios(
        "recover",
        &world,
        &[APPLY, scenario("existing hosts", &existing_hosts_are_recovered_in_order), DESTROY],
    );
}

fn existing_hosts_are_recovered_in_order(world: &TestCluster) {
    let units = world.units();
    delete_local_state(world);
    let ran = world.start(&["state", "recover", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    eprintln!("recovered after {:?}", ran.took);

    let order = ["masters-1", "masters-2", "masters-3", "agents-1"].map(|node| format!("re-enroll {node}"));
    assert_eq!(world.journal().last_steps(), order);
    assert!(steps_were_sequential(world), "two masters were changed at the same time");
    world.assert_converged();
    for (unit, start) in world.units() {
        assert_eq!(units[&unit] == start, unit.1 != "castrum-agent.service", "{unit:?}");
    }
}

/// Whether each re-enrollment step ended before the next one started.
fn steps_were_sequential(world: &TestCluster) -> bool {
    let mut in_progress = 0;
    let journal = world.journal();
    journal.last_run().iter().all(|event| {
        in_progress += i32::from(is_step_event(event, "step-started", "re-enroll "));
        in_progress -= i32::from(is_step_event(event, "step-done", "re-enroll "));
        in_progress <= 1
    })
}

fn generations(world: &TestCluster) -> BTreeMap<String, u64> {
    world.statuses().into_iter().map(|(node, heartbeat)| (node, heartbeat.status.generation)).collect()
}

pub(crate) fn delete_local_state(world: &TestCluster) {
    for dir in [".castrum", "config"] {
        fs::remove_dir_all(world.dir().join(dir)).expect("the directory is removed");
    }
}

fn assert_missing_keyring_is_reported(world: &TestCluster) {
    for (args, code) in [(&["plan"][..], REFUSED), (&["status"], 0), (&["apply", "--yes"], REFUSED)] {
        let ran = world.start(args).wait(READY_TIMEOUT);
        assert_eq!(ran.code, code, "{args:?}\n{}", ran.tail());
        assert!(
            ran.stderr.contains("is missing") && ran.stderr.contains("castrum state recover"),
            "{}",
            ran.tail()
        );
    }
}

/// Starts `castrum state recover` as a user whose home directory has the SSH key listed in the blueprint.
fn start(world: &TestCluster, key: &UserSshKey, args: &[&str]) -> RunningProcess {
    let cache = castrum_artifacts::Cache::default_root();
    let mut command = world.castrum_in(world.dir());
    command.args(["state", "recover"]).args(args).env("HOME", &key.home).env_remove("SSH_AUTH_SOCK");
    command.env("XDG_CACHE_HOME", cache.parent().expect("a directory"));
    RunningProcess::start(command, world.dir())
}

pub(crate) fn recover(world: &TestCluster, key: &UserSshKey, args: &[&str]) -> RunOutput {
    start(world, key, args).wait(APPLY_TIMEOUT)
}

fn has_keyring(world: &TestCluster) -> bool {
    world.dir().join(".castrum/keyring").exists()
}

fn assert_recover_requires_confirmation(world: &TestCluster, key: &UserSshKey) {
    let ran = recover(world, key, &["--yes"]);
    assert_eq!(ran.code, REFUSED, "{}", ran.tail());
    assert!(ran.stderr.contains("SHA256:") && ran.stderr.contains("--accept-host-keys"), "{}", ran.tail());
    let ran = recover(world, key, &["--accept-host-keys"]);
    assert_eq!(ran.code, 64, "confirmation should require a terminal\n{}", ran.tail());
    assert_eq!(
        ran.stdout.matches("certain").count(),
        3,
        "expected one line per machine and a summary\n{}",
        ran.tail()
    );
    assert!(!has_keyring(world));
}

fn assert_mislabelled_machine_is_refused(world: &TestCluster, key: &UserSshKey) {
    let swap = |from: &str, to: &str| {
        let line =
            format!("sudo sed -i 's/\"node\":\"{from}\"/\"node\":\"{to}\"/' /var/lib/castrum/boot.json");
        key.run_on(world, "agents-1", &line);
    };
    swap("agents-1", "masters-1");
    let ran = recover(world, key, &["--yes", "--accept-host-keys"]);
    swap("masters-1", "agents-1");

    assert_eq!(ran.code, REFUSED, "{}", ran.tail());
    assert!(ran.stdout.contains("ambiguous"), "{}", ran.tail());
    assert!(ran.stderr.contains("its label says agents-1, but its agent says masters-1"), "{}", ran.tail());
    assert!(!has_keyring(world));
}

fn kill_during_recover(world: &TestCluster, key: &UserSshKey) {
    let mut run = start(world, key, &["--yes", "--accept-host-keys"]);
    poll_fast_until(READY_TIMEOUT, "the master to be re-enrolled", || {
        let begun = |event: &_| is_step_event(event, "step-started", "re-enroll masters-1");
        ok_if(run.has_ended() || world.journal().0.iter().any(begun))
    });
    assert!(!run.has_ended(), "{}", run.wait(READY_TIMEOUT).tail());
    run.kill();
}

fn assert_second_recover_changes_nothing(world: &TestCluster, key: &UserSshKey) {
    let read = || fs::read(world.dir().join(".castrum/keyring")).expect("a keyring");
    let before = read();
    let ran = recover(world, key, &[]);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert!(ran.stderr.contains("nothing to recover"), "{}", ran.tail());
    assert_eq!(read(), before);
    fs::remove_file(world.dir().join(".castrum/journal.jsonl")).expect("a journal");
    assert_eq!(recover(world, key, &[]).code, 0, "`recover` should succeed if only the journal is missing");
}

/// Reboots all nodes, so that components load the new keys from disk, and asserts that the cluster is
/// healthy.
fn assert_healthy_after_reboot(world: &TestCluster) {
    let started = |world: &TestCluster| -> BTreeMap<String, u64> {
        world.statuses().into_iter().map(|(node, heartbeat)| (node, heartbeat.status.started_at.0)).collect()
    };
    let before = started(world);
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.set_power(&nodes, PowerState::Off);
    world.set_power(&nodes, PowerState::On);
    world.await_healthy(READY_TIMEOUT * 2, &nodes, |status| {
        before[status.node.as_str()] < status.started_at.0
    });
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply after a reboot did something");
}

/// A user's SSH key in a temporary home directory.
pub(crate) struct UserSshKey {
    pub(crate) home: PathBuf,
    pub(crate) public: String,
    _dir: tempfile::TempDir,
}

impl UserSshKey {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let home = dir.path().to_owned();
        fs::create_dir(home.join(".ssh")).expect("a directory");
        let private = home.join(".ssh/id_ed25519");
        let mut command = Command::new("ssh-keygen");
        command.args(["-q", "-t", "ed25519", "-N", "", "-C", "me@home", "-f"]).arg(&private);
        assert!(command.stdin(Stdio::null()).status().expect("`ssh-keygen` starts").success());
        let public = fs::read_to_string(home.join(".ssh/id_ed25519.pub")).expect("a public key");
        Self { home, public: public.trim().to_owned(), _dir: dir }
    }

    fn run_on(&self, world: &TestCluster, node: &str, line: &str) {
        let private = self.home.join(".ssh/id_ed25519");
        assert!(ssh(world, node, &private, line), "`{line}` on {node}");
    }
}

fn ssh(world: &TestCluster, node: &str, key: &Path, line: &str) -> bool {
    let mut command = Command::new("ssh");
    command.args(["-F", "none", "-o", "BatchMode=yes", "-o", "IdentitiesOnly=yes", "-o", "LogLevel=ERROR"]);
    command.args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null", "-i"]).arg(key);
    command.arg(format!("castrum@{}", world.address(node))).arg(line).env_remove("SSH_AUTH_SOCK");
    command.stdin(Stdio::null()).status().expect("`ssh` starts").success()
}

/// A copy of the cluster's keyring, as an attacker could have obtained it.
pub(crate) struct KeyringCopy {
    trust: Trust,
    dir: tempfile::TempDir,
}

impl KeyringCopy {
    pub(super) fn capture(world: &TestCluster) -> Self {
        Self::capture_with(world, &world.dir().join("config/castrum/keys").join(world.id().as_str()))
    }

    /// `key` is the cluster's key file, or an administrator's private key.
    pub(crate) fn capture_with(world: &TestCluster, key: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        for (from, to) in [(&*world.dir().join(".castrum/keyring"), "keyring"), (key, "keyring.key")] {
            fs::copy(from, dir.path().join(to)).expect("a copy");
        }

        let key = dir.path().join("keyring.key");
        let env = |name: &str| (name == "CASTRUM_ADMIN_KEY_FILE").then(|| key.clone().into_os_string());
        let file = KeyringFile::new(dir.path().join("keyring"), world.id(), Unlock::KeyFile(key.clone()))
            .with_personal_keys(PersonalKeys::from_env(&world.id(), &env));
        let copy = Self { trust: Trust::open(file, Vec::new()).expect("the keyring opens"), dir };
        assert!(
            copy.can_call_agent(world, "masters-1") && copy.logs_in(world, "agents-1"),
            "the copied keyring should have access to the cluster"
        );
        copy
    }

    pub(crate) fn assert_rejected(&self, world: &TestCluster) {
        for node in world.nodes() {
            assert!(!self.can_call_agent(world, node), "the agent API of {node} accepts the old keyring");
            assert!(!self.logs_in(world, node), "SSH on {node} accepts the old keyring");
        }
    }

    fn can_call_agent(&self, world: &TestCluster, node: &str) -> bool {
        let identity = self.trust.identity().expect("a certificate");
        // Trusts both CAs, so that only the client certificate can cause a failure.
        let authorities = [self.trust.ca_pem(), world.trust().ca_pem()].concat();
        let tls = ClientTls::from_pem(&identity.certificate.pem, &identity.private_key_pem(), &authorities);
        let dialer = DirectDialer(SocketAddr::new(world.address(node), AGENT_PORT));
        let client = MasterClient::new(
            node.parse().expect("a valid name"),
            Arc::new(dialer),
            tls.expect("an identity"),
        );
        block_on(client.self_status()).is_ok()
    }

    pub(super) fn logs_in(&self, world: &TestCluster, node: &str) -> bool {
        use std::os::unix::fs::PermissionsExt as _;
        let path = self.dir.path().join("ssh-key");
        let key = self.trust.keyring().expect("the keyring opens").ssh_key_openssh().expect("a key");
        fs::write(&path, &*key).expect("the file is written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("private");
        ssh(world, node, &path, "true")
    }
}

/// Adds a key to `access.authorizedKeys` of a running cluster and removes it again. Neither change replaces a
/// machine.
pub fn assert_authorized_keys_reach_existing_nodes(world: &TestCluster) {
    let key = UserSshKey::new();
    let units = world.units();
    let private = key.home.join(".ssh/id_ed25519");
    let listed = format!("access: {{ authorizedKeys: [\"{}\"] }}\nstack:", key.public);
    for (from, to, accepted) in [("stack:", listed.as_str(), true), (listed.as_str(), "stack:", false)] {
        world.edit(from, to);
        world.apply_ok();
        for node in ["masters-1", "agents-1"] {
            crate::world::poll_until(READY_TIMEOUT, "sshd to follow `access.authorizedKeys`", || {
                let logged_in = ssh(world, node, &private, "true");
                if logged_in == accepted { Ok(()) } else { Err(format!("login to {node}: {logged_in}")) }
            });
        }
    }
    assert_eq!(world.units(), units, "a unit was restarted");
}
