//! The node's private keys, which never leave it.
//!
//! A rotation of the cluster's CAs also makes a new key. The node reports that key, but uses its old one until the list names the
//! new one, so that all peers change at the same moment.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_kube_runtime::files::{read_if_exists, rename_durably, replace_file};
use castrum_kube_runtime::tls::TlsFiles;
use castrum_model::names::Digest;
use castrum_model::wireguard::PublicKey;

use super::device::Device;
use super::tunnel::STATE_DIRECTORY;

const CURRENT_FILE: &str = "private.key";
const NEXT_FILE: &str = "next.key";
/// Holds the digest of the CAs that were trusted when the newest key was made.
const AUTHORITIES_FILE: &str = "authorities";

pub struct Keys {
    pub current: PublicKey,
    next: Option<PublicKey>,
}

impl Keys {
    pub async fn load(device: &Device, tls: &TlsFiles) -> Result<Self> {
        let authorities = tls.authorities()?.roots;
        let public_keys = authorities.iter().flat_map(|root| root.subject_public_key_info.iter().copied());
        let authorities = Digest::of(&public_keys.collect::<Vec<_>>());
        let known = read_if_exists(&path(AUTHORITIES_FILE))?;
        let is_rotated = known.is_some_and(|known| known != authorities.as_str().as_bytes());

        let current = stored_or_new_key(device, &path(CURRENT_FILE)).await?;
        // An earlier next key stays, because the masters may be about to list it.
        let next = if is_rotated {
            Some(stored_or_new_key(device, &path(NEXT_FILE)).await?)
        } else {
            stored_key(device, &path(NEXT_FILE)).await?
        };

        replace_file(&path(AUTHORITIES_FILE), authorities.as_str())?;
        Ok(Self { current, next })
    }

    pub fn contains(&self, key: &PublicKey) -> bool {
        *key == self.current || Some(key) == self.next.as_ref()
    }

    pub fn newest(&self) -> &PublicKey {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// Replaces the current key if `listed` is the next one.
    pub fn activate(&mut self, listed: Option<&PublicKey>) -> Result<()> {
        if let Some(next) = self.next.clone().filter(|next| Some(next) == listed) {
            rename_durably(&path(NEXT_FILE), &path(CURRENT_FILE))
                .context("failed to replace the private key")?;
            *self = Self { current: next, next: None };
        }
        Ok(())
    }

    pub fn current_file() -> PathBuf {
        path(CURRENT_FILE)
    }
}

fn path(name: &str) -> PathBuf {
    Path::new(STATE_DIRECTORY).join(name)
}

/// The public key for the private key in `file`. `None` if the file is missing or empty.
async fn stored_key(device: &Device, file: &Path) -> Result<Option<PublicKey>> {
    if read_if_exists(file)?.is_none_or(|key| key.is_empty()) {
        return Ok(None);
    }

    device.public_key(file).await.map(Some).with_context(|| {
        format!("cannot use {}; if that file is damaged, delete it and run `castrum apply`", file.display())
    })
}

/// Never replaces a key. The peers would refuse the node until `apply` or `watch` lists the new one.
async fn stored_or_new_key(device: &Device, file: &Path) -> Result<PublicKey> {
    if let Some(key) = stored_key(device, file).await? {
        return Ok(key);
    }

    tracing::info!("making the key {}", file.display());
    replace_file(file, &device.generate_key().await?)?;
    device.public_key(file).await
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    const NEW_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

    /// Installs a `wg` that generates [`NEW_KEY`], and runs the shell command `pubkey` to derive a public key.
    fn device(programs: &Path, pubkey: &str) -> Device {
        let script = format!("#!/bin/sh\nif [ $1 = genkey ]; then printf {NEW_KEY}; else {pubkey}; fi");
        // A program cannot run while a child of another test has inherited a descriptor for writing it.
        let mut install = Command::new("sh");
        install.args(["-c", r#"echo "$0" >wg && chmod +x wg"#, &script]).current_dir(programs);
        assert!(install.status().unwrap().success());
        Device::new(programs)
    }

    #[tokio::test]
    async fn key_outlasts_a_failure_of_wg() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(CURRENT_FILE);
        fs::write(&file, "the key that the peers know").unwrap();

        let error = stored_or_new_key(&device(dir.path(), "kill -KILL $$"), &file).await.unwrap_err();
        assert!(error.to_string().contains("if that file is damaged, delete it"), "{error:#}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "the key that the peers know");
    }

    #[tokio::test]
    async fn key_is_made_if_its_file_is_missing_or_empty() {
        let dir = tempfile::tempdir().unwrap();
        let device = device(dir.path(), "cat");
        fs::write(dir.path().join("empty.key"), "").unwrap();

        for name in ["missing.key", "empty.key"] {
            let file = dir.path().join(name);
            assert_eq!(stored_key(&device, &file).await.unwrap(), None);
            assert_eq!(stored_or_new_key(&device, &file).await.unwrap().to_string(), NEW_KEY);
        }
    }
}
