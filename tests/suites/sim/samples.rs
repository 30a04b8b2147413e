//! This version must read the blueprints, the state and the backups of every release in `tests/samples/`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use castrum_backup::{Keys, Store, snapshot, storage};
use castrum_model::names::Digest;
use castrum_planner::lock::ClusterRecord;
use castrum_tests::cloud::castrum;
use futures_util::TryStreamExt as _;
use serde_json::Value;
use tempfile::TempDir;

/// A copy of one release's samples, which is also the home directory of its commands.
struct Sample(TempDir);

impl Sample {
    fn all() -> Vec<Self> {
        let mut releases = entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("samples"));
        releases.retain(|path| path.is_dir());
        releases.iter().map(|release| Self::copy(release)).collect()
    }

    fn copy(release: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        // Git ignores `.castrum`, and keeps no private file modes.
        let script = r#"cp -R "$1/." . && mv state .castrum && chmod -R go= ."#;
        let copied = Command::new("sh").args(["-c", script, "sh"]).arg(release).current_dir(&dir).status();
        assert!(copied.expect("`sh` runs").success());
        Self(dir)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).expect(name)
    }

    /// Returns the standard output of a command, which must succeed.
    fn run(&self, arguments: &str) -> String {
        let mut command = Command::new(castrum());
        command.args(arguments.split(' ')).current_dir(&self.0);
        command.env_clear().env("HOME", self.0.path()).env("XDG_CONFIG_HOME", self.path("config"));

        let ran = command.output().expect("`castrum` runs");
        assert!(ran.status.success(), "{arguments}: {}", String::from_utf8_lossy(&ran.stderr));
        String::from_utf8(ran.stdout).expect("text")
    }

    fn record(&self) -> ClusterRecord {
        ClusterRecord::from_text(&self.read(".castrum/state.json")).expect("a readable state")
    }
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries: Vec<_> =
        fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path()).collect();
    assert!(!entries.is_empty(), "`{}` is empty", dir.display());
    entries
}

#[test]
fn blueprints_stay_valid() {
    for sample in Sample::all() {
        sample.run("validate");
        for blueprint in entries(&sample.path("blueprints")) {
            sample.run(&format!("validate --file {}", blueprint.display()));
        }
    }
}

#[test]
fn state_lock_file_keyring_and_journal_stay_readable() {
    for sample in Sample::all() {
        let record = sample.record();
        assert!(record.state.members().values().any(|list| list.members.contains_key("servers-1")));

        assert!(sample.run("sbom").contains("etcd"));
        assert!(sample.run("keys list").contains("servers-1"));
        assert!(sample.run("run list").contains("apply"));
    }
}

#[test]
fn backups_are_listed_with_only_the_recovery_key() {
    for sample in Sample::all() {
        let cluster = sample.record().pins.cluster_id;
        fs::remove_dir_all(sample.path(".castrum")).expect("removed");

        let listed = sample.run("backup list --from backups");

        for record in entries(&sample.path(&format!("backups/cluster-{cluster}/records"))) {
            let name = record.file_stem().expect("a name").to_string_lossy();
            assert!(listed.contains(&*name), "{name}: {listed}");
        }
        assert!(listed.contains("checked") && !listed.contains("unreadable"), "{listed}");
    }
}

#[tokio::test]
async fn data_of_backups_stays_readable() {
    for sample in Sample::all() {
        let keys = Keys::parse(&sample.read("backup-keys")).expect("keys");
        let store =
            Store::new(storage::directory(&sample.path("backups")), sample.record().pins.cluster_id, keys);
        // restic has restored each repository with its password.
        let passwords: Value = serde_json::from_str(&sample.read("restic-passwords.json")).expect("JSON");

        let listing = store.list().await.expect("a listing");
        assert_eq!(listing.unreadable, []);
        assert!(listing.backups.iter().any(|backup| backup.component().is_some()));
        assert!(listing.backups.iter().any(|backup| backup.claim().is_some()));

        for backup in &listing.backups {
            if let Some(recorded) = backup.component() {
                let chunks: Vec<_> = snapshot::read(&store, backup).try_collect().await.expect("decrypted");
                assert_eq!(Digest::of(&chunks.concat()), recorded.sha256);
            }
            if let Some(files) = backup.files() {
                let repository =
                    store.repository(&backup.subject(), &backup.key, files.generation).expect("a key");
                assert!(repository.has_snapshot(&files.id).await.expect("a listing"), "{}", backup.name);
                assert_eq!(repository.password(), passwords[&backup.name]);
            }
        }
    }
}
