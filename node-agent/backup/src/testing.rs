//! Fixtures for the unit tests.

use std::sync::Arc;

use castrum_model::backup::{Backup, BackupContent, BackupSettings, Consistency, Retention, Verification};
use castrum_model::names::{ClusterId, Digest, Timestamp};
use object_store::memory::InMemory;
use serde_json::json;

use crate::storage::{Storage, from_object_store};
use crate::{DAY_MILLIS, Keys, Listing, Store, backup_name};

/// Day 0 is Monday, 1 January 2024.
pub fn day(number: u64) -> Timestamp {
    Timestamp((19_723 + number) * DAY_MILLIS)
}

pub fn settings() -> BackupSettings {
    BackupSettings {
        to: "s3://backups".to_owned(),
        endpoint: None,
        region: None,
        credentials: "env:KEY".to_owned(),
        schedule: "0 0 * * *".to_owned(),
        verify: "0 0 * * 1".to_owned(),
        keep: Retention::default(),
    }
}

pub fn keys() -> Keys {
    Keys::parse(&"k".repeat(44)).expect("a key")
}

pub fn memory() -> Arc<dyn Storage> {
    from_object_store(Arc::new(InMemory::new()), "some/prefix", "memory".to_owned())
}

/// Opens a store with an empty cache.
pub fn store(storage: &Arc<dyn Storage>) -> Store {
    Store::new(Arc::clone(storage), ClusterId::from_bytes([7; 6]), keys())
}

/// A consistent, untested backup of `NAMESPACE/CLAIM`.
pub fn backup(claim: &str, at: Timestamp) -> Backup {
    let (namespace, name) = claim.split_once('/').expect("a namespace");
    let content = json!({
        "kind": "claim", "claim": { "namespace": namespace, "name": name }, "uid": "1",
        "files": { "id": Digest::from_bytes([0; 32]), "files": 1, "bytes": 1, "added_bytes": 1 },
        "consistency": { "method": "snapshot" }, "size": "1Gi", "access_modes": [], "labels": {}, "annotations": {},
    });
    let record = json!({
        "name": "", "cluster": "070707070707", "taken_at": at, "node": "agents-1", "reason": "schedule",
        "key": keys().active_id(), "content": content, "verification": { "result": "readable" },
    });
    let backup: Backup = serde_json::from_value(record).expect("a record");
    Backup { name: backup_name(&backup.subject(), at), ..backup }
}

pub fn live(mut backup: Backup) -> Backup {
    if let BackupContent::Claim(claim) = &mut backup.content {
        claim.consistency = Consistency::Live { cause: Some("no room".to_owned()) };
    }
    backup
}

pub fn failed(mut backup: Backup) -> Backup {
    backup.verification = Verification::Failed { at: backup.taken_at.plus(2), cause: String::new() };
    backup
}

pub fn restored(mut backup: Backup) -> Backup {
    backup.verification =
        Verification::Restored { at: backup.taken_at.plus(1), restore_millis: 1, checked: true };
    backup
}

pub fn listing(backups: impl IntoIterator<Item = Backup>) -> Listing {
    Listing { backups: backups.into_iter().collect(), unreadable: Vec::new() }
}
