//! Backups of real databases, which the engines themselves judge.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use castrum_model::backup::{Backup, Consistency};
use castrum_tests::backups::restic;
use castrum_tests::print_uncaptured;
use serde_json::json;

use super::app::{files_of, repositories};
use super::{EXT4_NODE, XFS_NODE, backup_key, records, run, sql};
use crate::kubernetes::apply;
use crate::world::{RunningProcess, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

const LEDGER_CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/backups/ledger");
/// Takes the stem of the repository's name, the snapshot and the target.
const PLAIN_RESTORE: &str = r#"
repository=$(echo "$1"-*)
export RESTIC_PASSWORD=$(printf %s "restic $repository" | openssl dgst -sha256 -hmac "$KEY" -r | cut -d' ' -f1)
exec "$0" restore --quiet --no-cache --no-lock --repo "$repository" "$2" --target "$3"
"#;

pub fn release_is_restored_under_another_name(world: &TestCluster) {
    for release in ["db", "copy"] {
        world.set(&format!("software.{release}"), json!({ "chart": "castrum/postgresql" }));
    }
    apply(world);
    sql(
        world,
        "db",
        "CREATE TABLE notes AS SELECT 'kept'; CREATE ROLE reader; GRANT SELECT ON notes TO reader",
    );
    sql(world, "db", "CREATE DATABASE second");
    records(world, "create --release db");
    sql(world, "db", "INSERT INTO notes VALUES ('later')");

    run(world, "backup restore --release db --as copy --yes --allow-data-loss", 0, "restored");
    assert_eq!(sql(world, "copy", "SET ROLE reader; TABLE notes"), "kept\n");
    sql(world, "copy", r"\connect second");
    assert_eq!(sql(world, "db", "TABLE notes"), "kept\nlater\n");
}

pub fn every_backup_of_busy_databases_restores(world: &TestCluster) {
    let rounds: usize = env::var("CASTRUM_TEST_BACKUPS").map_or(20, |text| text.parse().expect("a number"));
    let copied = Command::new("cp").args(["-r", LEDGER_CHART]).arg(world.dir()).status();
    assert!(copied.expect("cp starts").success());
    world.set("software.ledger", json!({ "chart": "./ledger" }));
    apply(world);

    let mut ledgers = [Ledger::new(world, XFS_NODE, "xfs"), Ledger::new(world, EXT4_NODE, "ext4")];
    for _ in 0..rounds {
        let acknowledged = ledgers.each_ref().map(Ledger::await_transfers);
        let created = records(world, "create --release ledger --to ledgers");

        for (ledger, acknowledged) in ledgers.iter_mut().zip(acknowledged) {
            let backup = created.iter().find(|backup| backup.name.contains(&ledger.pod)).expect("a backup");
            assert!(backup.is_consistent(), "{backup:#?}");
            ledger.backups.push((backup.clone(), acknowledged));
        }
    }

    for ledger in &ledgers {
        ledger.await_transfers();
        fs::write(ledger.files.join("stop"), "").expect("the file is written");
    }
    std::thread::scope(|scope| {
        for ledger in &ledgers {
            scope.spawn(move || ledger.judge_backups(world));
        }
    });
}

/// A pod of the chart `ledger`.
struct Ledger {
    pod: String,
    file_system: &'static str,
    files: PathBuf,
    /// Each with the number of transfers that either engine had acknowledged before it began.
    backups: Vec<(Backup, [usize; 2])>,
}

impl Ledger {
    fn new(world: &TestCluster, node: &str, file_system: &'static str) -> Self {
        let pod = format!("ledger-{node}-0");
        let mounts = world.kubectl(&["exec", &pod, "--", "busybox", "cat", "/proc/mounts"]);
        assert!(mounts.contains(&format!(" /data {file_system} ")), "{mounts}");
        Self { files: files_of(world, &format!("data-{pod}")), pod, file_system, backups: Vec::new() }
    }

    /// Returns the number of acknowledged transfers, once both engines have made some since the last backup began.
    fn await_transfers(&self) -> [usize; 2] {
        let last = self.backups.last().map_or([0, 0], |(_, counts)| *counts);
        poll_until(SETTLE_TIMEOUT, &format!("more transfers than {last:?} in {}", self.pod), || {
            let counts = ["postgresql.acknowledged", "sqlite.acknowledged"]
                .map(|file| fs::read_to_string(self.files.join(file)).unwrap_or_default().lines().count());
            ok_if(counts[0] > last[0] && counts[1] > last[1]).map(|()| counts)
        })
    }

    fn judge_backups(&self, world: &TestCluster) {
        let target = self.files.join("restored");
        let mut longest_pause = 0;
        for (backup, acknowledged) in &self.backups {
            fs::create_dir(&target).expect("a directory");
            restore_without_castrum(world, backup, &target);

            let [postgresql, sqlite] = acknowledged.map(|count| count.to_string());
            let judge = include_str!("ledger/judge.sh");
            world.kubectl(&[
                "exec",
                &self.pod,
                "--",
                "sh",
                "-c",
                judge,
                &backup.name,
                "restored/data",
                &postgresql,
                &sqlite,
            ]);
            fs::remove_dir_all(&target).expect("the directory is removed");

            if let Consistency::Frozen { pause_millis } = backup.claim().expect("a claim").consistency {
                longest_pause = pause_millis.max(longest_pause);
            }
        }

        let count = self.backups.len();
        print_uncaptured(format!(
            "{}: {count} good restores, paused for at most {longest_pause} ms",
            self.file_system
        ));
    }
}

fn restore_without_castrum(world: &TestCluster, backup: &Backup, target: &Path) {
    let (stem, _) = backup.name.rsplit_once('-').expect("a time");
    let mut shell = Command::new("sh");
    shell.args(["-ec", PLAIN_RESTORE]).arg(restic());
    shell.args([stem, backup.files().expect("a snapshot").id.as_str()]).arg(target);
    shell.current_dir(repositories(world, "ledgers")).env("KEY", backup_key(world));

    let ran = RunningProcess::start(shell, world.dir()).wait(SETTLE_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
}
