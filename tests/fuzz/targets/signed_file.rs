//! Reads encrypted backup keys and offline bundles, which must be accepted only as they were written.
//!
//! Each line of the input is a step:
//!
//! - `backup JSON` or `bundle JSON` writes a file with this key ID or index, encrypted or signed with a valid key.
//! - `edit [OFFSET, LENGTH, BYTES]` replaces a range of that file.
//!
//! An input that starts with the magic of age or with the name of the index is instead the file itself.

#![no_main]

extern crate self as castrum_artifacts;
extern crate self as castrum_pki;
extern crate self as rcgen;
extern crate self as russh;

mod keys {
    pub use ssh_key::{self, Algorithm, HashAlg, PrivateKey, PublicKey};
}

#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    #[error("no certificate is issued")]
    Clock(u64),
}

mod store {
    #[derive(Debug, thiserror::Error)]
    #[error("no state is used")]
    pub struct StateError;

    impl StateError {
        pub fn hint(&self) -> String {
            String::new()
        }
    }
}

#[path = "../../../installer/state/src/keyring"]
mod keyring {
    mod administrators;
    pub mod backup_keys;
    pub mod encryption;
    mod encryption_key;
    mod error;
    mod personal_keys;
    mod unlock;

    pub use error::KeyringError;
    pub use personal_keys::PersonalKeys;
    pub use unlock::Unlock;

    pub fn encrypt(unlock: &Unlock, key_id: &str, keys: &str) -> Vec<u8> {
        backup_keys::encrypt(&unlock.initial_key().unwrap(), key_id, keys).unwrap()
    }
}

#[path = "../../../installer/engine/src/offline_bundle/file.rs"]
mod offline_bundle;
#[path = "../../../installer/engine/src/offline_bundle/upgrade.rs"]
mod upgrade;

use std::io::Error;
use std::path::Path;
use std::slice;
use std::sync::LazyLock;

use castrum_fuzz::{digest_of, mutate_json_lines, tagged_lines, write_seeds};
use castrum_model::names::Digest;
use keyring::backup_keys::BackupKeysFile;
use keyring::{PersonalKeys, Unlock};
use offline_bundle::BundleIndex;
use serde_json::json;

const CONTENT: &[u8] = b"content";

/// Uses a key file, because a passphrase would spend all time in scrypt.
static UNLOCK: LazyLock<Unlock> =
    LazyLock::new(|| Unlock::KeyFile(tempfile::tempdir().unwrap().keep().join("key")));
static SIGNER: LazyLock<keys::PrivateKey> =
    LazyLock::new(|| ssh_key::private::Ed25519Keypair::from_seed(&[7; 32]).into());

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| run(input));
libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate_json_lines(data, size, max_size, seed)
});

fn run(input: &[u8]) {
    if input.starts_with(b"age-") {
        return assert!(read_backup(input).is_none_or(|keys| keys == CONTENT));
    }
    if input.starts_with(b"index.json") {
        return assert!(
            read_bundle(input).is_none_or(|index| write_bundle(&index).as_deref() == Some(input))
        );
    }
    let mut steps = tagged_lines(input);
    match steps.next() {
        Some((b"backup", json)) => {
            let Ok(key_id) = serde_json::from_slice::<String>(json) else { return };
            let written = write_backup(&key_id);
            let file = edited(&written, steps);
            assert_eq!(read_backup(&file).as_deref(), (file == written).then_some(CONTENT));
        }
        Some((b"bundle", json)) => {
            let Ok(index) = serde_json::from_slice(json) else { return };
            let Some(written) = write_bundle(&index) else { return };
            let file = edited(&written, steps);
            assert_eq!(read_bundle(&file), (file == written).then_some(index));
        }
        _ => {}
    }
}

fn edited<'a>(file: &[u8], steps: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Vec<u8> {
    let mut file = file.to_vec();
    for (offset, length, bytes) in
        steps.filter_map(|(_, json)| serde_json::from_slice::<(usize, usize, String)>(json).ok())
    {
        let start = offset % (file.len() + 1);
        file.splice(start..start.saturating_add(length).min(file.len()), bytes.bytes());
    }
    file
}

fn write_backup(key_id: &str) -> Vec<u8> {
    keyring::encrypt(&UNLOCK, key_id, str::from_utf8(CONTENT).unwrap())
}

fn read_backup(file: &[u8]) -> Option<Vec<u8>> {
    let file = BackupKeysFile::open(Path::new("keys.age"), file).ok()?;
    Some(file.decrypt(slice::from_ref(&*UNLOCK), &PersonalKeys::default(), None).ok()?.as_bytes().to_vec())
}

/// `None` if the index lists a blob other than [`CONTENT`].
fn write_bundle(index: &BundleIndex) -> Option<Vec<u8>> {
    let mut file = Vec::new();
    offline_bundle::write(&mut file, index, &SIGNER, |_| Ok(CONTENT)).ok()?;
    Some(file)
}

fn read_bundle(mut file: &[u8]) -> Option<BundleIndex> {
    let (index, signer) = offline_bundle::read_index(&mut file).ok()?;
    offline_bundle::read_blobs(&mut file, &index, |_, blob| Ok(digest_of(blob)?.0)).ok()?;
    (signer.key_data() == SIGNER.public_key().key_data()).then_some(index)
}

fn seeds() -> Vec<Vec<u8>> {
    let digest = Digest::of(CONTENT);
    let size = CONTENT.len();
    let blob = json!({ "digest": digest, "size": size });
    let index = json!({
        "castrum_version": "1", "stack": { "name": "a", "version": "1", "digest": digest }, "agent": blob,
        "components": { "etcd": { "source": digest, "bundle": blob, "glibc": [2, 36], "variants": { "arm64": {} } } },
        "software": {}, "helm": digest, "node_image": { "recipe": digest, "archive": digest },
        "images": { "a": { "digest": digest, "archive": digest } }, "blobs": { digest.as_str(): size },
    });
    let mut seeds =
        vec![write_backup("0707"), write_bundle(&serde_json::from_value(index.clone()).unwrap()).unwrap()];
    for edit in ["", "edit [100,1,\"x\"]", "edit [1000,0,\"\\n\"]"] {
        seeds.extend([
            format!("backup \"0707\"\n{edit}").into_bytes(),
            format!("bundle {index}\n{edit}").into_bytes(),
        ]);
    }
    seeds
}
