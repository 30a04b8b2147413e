//! Backups of etcd, claims and images.

use std::fs;

use castrum_backup::{Keys, Store, snapshot, storage};
use castrum_model::backup::{Backup, BackupSubject};
use castrum_model::names::Digest;
use futures_util::TryStreamExt as _;

use super::{FIRST_RELEASE, Sample, entries};

#[test]
fn backups_are_listed_with_only_the_recovery_key() {
    for sample in Sample::each(".") {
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
async fn backups_of_etcd_and_claims_stay_readable() {
    for sample in Sample::each(".") {
        let backups = read_backups(&sample).await;
        assert!(backups.iter().any(|backup| backup.component().is_some()));
        assert!(backups.iter().any(|backup| backup.claim().is_some()));
    }
}

#[tokio::test]
async fn backups_of_images_stay_readable() {
    for sample in Sample::each("servers") {
        let backups = read_backups(&sample).await;
        assert!(backups.iter().any(|backup| backup.subject() == BackupSubject::Images));
    }
}

/// Lists the backups of a sample, and checks that the data of each can be reached.
async fn read_backups(sample: &Sample) -> Vec<Backup> {
    let keys = Keys::parse(&sample.read("backup-keys")).expect("keys");
    let store =
        Store::new(storage::directory(&sample.path("backups")), sample.record().pins.cluster_id, keys);
    // restic has restored each repository with its password.
    let passwords = sample.json("restic-passwords.json");

    let listing = store.list().await.expect("a listing");
    assert_eq!(listing.unreadable, []);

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
    listing.backups
}

/// Castrum does not read this format, so `age` checks that the samples match their record.
#[test]
fn backups_of_the_first_release_decrypt_to_their_recorded_content() {
    let sample = Sample::copy(FIRST_RELEASE, ".");
    let key = format!("config/castrum/keys/{}", sample.record().pins.cluster_id);
    let expected = sample.json("expected.json");

    for (name, content) in expected.as_object().expect("a map") {
        let printed = sample.shell(&format!("age -d -i {key} backups/{name}.castrum-backup | sha256sum"));
        assert_eq!(printed.split(' ').next(), content["sha256"].as_str(), "{name}");
    }
}
