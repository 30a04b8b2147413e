//! Tests disaster recovery with state in S3. It needs only the blueprint, the credentials and the passphrase,
//! and nothing else from the original workstation.

#[path = "../../../installer/cli/tests/state/s3.rs"]
pub(crate) mod s3;

use std::cell::LazyCell;
use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::PAIR;
use crate::world::{
    APPLY_TIMEOUT, ETCDCTL, RunOutput, RunningProcess, TestCluster, run_scenarios, scenario, setup, teardown,
};
use s3::S3Emulator;

/// The end of a snapshot's time, and its extension.
const SNAPSHOT_SUFFIX: &str = "Z.age";

/// A user with a separate checkout and configuration directory.
struct Operator<'a> {
    world: &'a TestCluster,
    dir: PathBuf,
}

impl<'a> Operator<'a> {
    /// Creates a checkout in `dir` that contains only the blueprint and its stack.
    fn new(world: &'a TestCluster, dir: PathBuf) -> Self {
        if dir != world.dir() {
            fs::create_dir(&dir).expect("a directory");
            fs::copy(world.blueprint(), dir.join("cluster.yaml")).expect("copied");
            crate::world::write_example(&dir);
        }
        Self { world, dir }
    }

    fn spawn(&self, args: &[&str]) -> RunningProcess {
        let mut command = self.world.castrum_in(&self.dir);
        command
            .args(args)
            .env("XDG_CONFIG_HOME", self.dir.join("config"))
            .env("AWS_ACCESS_KEY_ID", "test-user")
            .env("AWS_SECRET_ACCESS_KEY", "whatever")
            .env("CASTRUM_KEYRING_PASSPHRASE", "of the whole team");
        RunningProcess::start(command, &self.dir)
    }

    /// Runs a command that must end with `code`.
    #[track_caller]
    fn run(&self, code: i32, args: &[&str]) -> RunOutput {
        let ran = self.spawn(args).wait(APPLY_TIMEOUT);
        assert_eq!(ran.code, code, "{args:?}: {}", ran.tail());
        ran
    }

    /// The names of all complete backups.
    fn backups(&self) -> Vec<String> {
        let listed: Value =
            serde_json::from_str(&self.run(0, &["backup", "list", "-o", "json"]).stdout).expect("JSON");
        let items = listed["items"].as_array().expect("a list");
        items.iter().map(|item| item["name"].as_str().expect("the name is a string").to_owned()).collect()
    }
}

/// Counts the snapshots in the bucket, and asserts that they are encrypted.
fn stored_snapshots(s3: &S3Emulator) -> usize {
    let stored = s3.dump();
    assert!(stored.values().all(|text| !text.contains("tenth")), "the bucket contains plaintext");
    stored.keys().filter(|name| name.ends_with(SNAPSHOT_SUFFIX)).count()
}

#[test]
fn fresh_checkout_restores_a_lost_master_from_s3() {
    let s3 = S3Emulator::start();
    let backend =
        format!("url: \"s3://clusters/small\", endpoint: \"http://127.0.0.1:{}\", lease: 6s", s3.port);
    let world = TestCluster::new("team", PAIR, &format!("state: {{ {backend} }}\n"));
    let ada = Operator::new(&world, world.dir().to_owned());
    let ben = LazyCell::new(|| Operator::new(&world, world.dir().join("ben")));

    run_scenarios(
        "team",
        &world,
        &[
            setup("apply", &|world| {
                ada.run(0, &["apply", "--yes"]);
                world.exec("masters-1", &format!("{ETCDCTL} put legion tenth"));
            }),
            scenario("killed backup", &|_| killed_backup_is_not_listed(&s3, &ada)),
            scenario("restore", &|world| other_operator_restores(world, &s3, &ben, &ada.backups()))
                .needs(&["killed backup"]),
            teardown("destroy", &|_| drop(ben.run(0, &["destroy", "--yes"]))),
        ],
    );
}

/// Kills the backup after its snapshot is uploaded. The snapshot stays for a day, because its writer might still run.
fn killed_backup_is_not_listed(s3: &S3Emulator, ada: &Operator) {
    s3.control(&format!("rule?part={SNAPSHOT_SUFFIX}&do=after"));
    let cut_off = ada.spawn(&["backup", "create"]);
    s3.wait_for_held_request();
    cut_off.kill();
    s3.control("open");
    assert_eq!((stored_snapshots(s3), ada.backups()), (1, vec![]));
    ada.run(0, &["backup", "create"]);
    let backups = ada.backups();
    assert_eq!((stored_snapshots(s3), backups.len()), (2, 1), "{backups:?}");
}

fn other_operator_restores(world: &TestCluster, s3: &S3Emulator, ben: &Operator, backups: &[String]) {
    world.delete_machines(&["masters-1"]);
    assert_eq!(ben.backups(), backups);
    ben.run(24, &["apply", "--yes"]);
    let restored = ben.run(0, &["backup", "restore", &backups[0], "--yes"]);
    eprintln!("restored from the bucket after {:?}", restored.took);
    let legion = world.exec("masters-1", &format!("{ETCDCTL} get --print-value-only legion"));
    assert_eq!(legion.trim(), "tenth");
    ben.run(0, &["plan", "--detailed-exitcode"]);
    assert!(s3.lease_json()["lease"].is_null(), "the lease should be released");
}
