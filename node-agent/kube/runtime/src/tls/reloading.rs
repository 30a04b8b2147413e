//! Follows the certificate files that the node agent renews while a role runs.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::files::read;
use crate::status::describe;

/// A value that is built again when the content of a file has changed.
pub struct Reloading<T> {
    path: PathBuf,
    build: Box<Build<T>>,
    loaded: Mutex<Loaded<T>>,
}

type Build<T> = dyn Fn(&[u8]) -> Result<T> + Send + Sync;

struct Loaded<T> {
    content: Vec<u8>,
    value: T,
}

impl<T: Clone> Reloading<T> {
    /// `build` gets the content of the file. Fails if the first value cannot be built.
    pub fn new(path: &Path, build: impl Fn(&[u8]) -> Result<T> + Send + Sync + 'static) -> Result<Self> {
        let content = read(path)?;
        let loaded = Mutex::new(Loaded { value: build(&content)?, content });
        Ok(Self { path: path.to_owned(), build: Box::new(build), loaded })
    }

    /// Keeps the previous value while the file is missing or invalid.
    pub fn current(&self) -> T {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(error) = self.refresh(&mut loaded) {
            tracing::warn!("failed to reload {}: {}", self.path.display(), describe(&error));
        }
        loaded.value.clone()
    }

    fn refresh(&self, loaded: &mut Loaded<T>) -> Result<()> {
        let content = std::fs::read(&self.path)?;
        if content != loaded.content {
            *loaded = Loaded { value: (self.build)(&content)?, content };
        }
        Ok(())
    }
}

/// Shows only the path, because the content may include a private key.
impl<T> std::fmt::Debug for Reloading<T> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}", self.path.display())
    }
}

impl ResolvesServerCert for Reloading<Arc<CertifiedKey>> {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for Reloading<Arc<CertifiedKey>> {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
