//! The node's private keys, which never leave it.
//!
//! A rotation of the cluster's CAs also makes a new key. The node reports that key, but uses its old one until the list names the
//! new one, so that all peers change at the same moment.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use castrum_model::names::Digest;
use castrum_model::wireguard::PublicKey;

use super::STATE_DIRECTORY;
use super::device::Device;
use super::saved::write_durably;
use crate::tls::TlsFiles;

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
        let is_rotated =
            fs::read_to_string(path(AUTHORITIES_FILE)).is_ok_and(|known| known != authorities.as_str());

        let current = match device.public_key(&path(CURRENT_FILE)).await {
            Ok(key) => key,
            Err(_) => generate(device, CURRENT_FILE).await?,
        };
        let next = match device.public_key(&path(NEXT_FILE)).await {
            Err(_) if is_rotated => Some(generate(device, NEXT_FILE).await?),
            // The masters may be about to list an earlier next key.
            next => next.ok(),
        };

        write_durably(&path(AUTHORITIES_FILE), authorities.as_str())?;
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
            fs::rename(path(NEXT_FILE), path(CURRENT_FILE)).context("failed to replace the private key")?;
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

async fn generate(device: &Device, name: &str) -> Result<PublicKey> {
    tracing::info!("making the key {name}");
    write_durably(&path(name), &device.generate_key().await?)?;
    device.public_key(&path(name)).await
}
