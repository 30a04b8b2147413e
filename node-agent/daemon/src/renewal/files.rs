//! Reads and replaces the certificates in a component's `secrets` directory.
//!
//! The component's account owns that directory. So root follows no link in it, and prepares new files outside it.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use castrum_model::manifest::ComponentManifest;
use castrum_model::secrets::{SECRETS_DIR, SecretFiles, SecretType};
use castrum_model::status::CertificateUse;
use castrum_model::trust::Validity;
use castrum_model::wire::Certificates;
use castrum_pki::x509::pem_to_der;
use zeroize::Zeroizing;

use crate::host::accounts::OwnerIds;
use crate::host::files::{
    FileError, open_untrusted, remove, rename_synced, set_owner, temporary_sibling, write_synced,
};
use crate::paths::Paths;

const MAX_FILE_BYTES: u64 = 64 * 1024;

pub(crate) struct SecretsDir<'a> {
    path: PathBuf,
    owner: OwnerIds,
    declared: &'a SecretFiles,
}

impl<'a> SecretsDir<'a> {
    /// The directory in the active release. `None` if the component has no secrets, or is not installed yet.
    pub(super) fn active(paths: &Paths, component: &'a ComponentManifest) -> Option<Self> {
        Self::open(&paths.active().join(component.name.as_str()), component.secrets.as_ref()?)
    }

    /// The directory in `parent`, unless it is missing.
    pub(crate) fn open(parent: &Path, declared: &'a SecretFiles) -> Option<Self> {
        let path = parent.join(SECRETS_DIR).canonicalize().ok()?;
        let metadata = fs::metadata(&path).ok()?;
        Some(Self { path, owner: (metadata.uid(), metadata.gid()), declared })
    }

    /// Whether no file is missing or visibly truncated. Renewals change the content, so no digest covers it.
    pub(crate) fn is_complete(&self) -> bool {
        let ends_with = |name: &str, suffix: &str, end: &str| {
            self.read(&format!("{name}{suffix}")).is_ok_and(|text| text.trim_end().ends_with(end))
        };
        let has_certificate = |name: &str, suffix: &str| ends_with(name, suffix, "END CERTIFICATE-----");
        let has_key = |name: &str, suffix: &str| ends_with(name, suffix, "END PRIVATE KEY-----");

        let SecretFiles { trust, signers, secrets, certificates, provided, .. } = self.declared;
        trust.iter().all(|name| has_certificate(name, "-ca.crt"))
            && signers.iter().all(|name| has_certificate(name, ".signer.crt") && has_key(name, ".signer.key"))
            && certificates
                .keys()
                .all(|name| has_certificate(name, ".crt") && has_key(name, ".key") && has_key(name, ".pem"))
            && provided.keys().all(|name| self.path.join(format!("{name}.secret")).exists())
            && secrets.iter().all(|(name, kind)| match kind {
                SecretType::SigningKey | SecretType::RsaSigningKey => {
                    has_key(name, ".key") && ends_with(name, ".pub", "END PUBLIC KEY-----")
                }
                // Base64 pads a key of 32 bytes.
                SecretType::EncryptionKey => ends_with(name, ".keys", "="),
            })
    }

    /// Leaves out certificates that only the next release will have.
    pub(super) fn certificates(&self) -> Result<Certificates, FileError> {
        let mut certificates = Certificates::new();
        for name in self.declared.certificates.keys() {
            let file = format!("{name}.crt");
            if self.path.join(&file).exists() {
                certificates.insert(name.clone(), self.read(&file)?.as_str().to_owned());
            }
        }
        Ok(certificates)
    }

    /// The periods of the readable certificates, and of the active CAs that the component trusts.
    pub(super) fn validities(&self) -> Vec<(CertificateUse, Validity)> {
        let own =
            self.declared.certificates.keys().map(|name| (CertificateUse::Components, format!("{name}.crt")));
        let trusted =
            self.declared.trust.iter().map(|name| (CertificateUse::Authority, format!("{name}-ca.crt")));
        own.chain(trusted)
            .filter_map(|(usage, file)| Some((usage, validity(&self.read(&file).ok()?)?)))
            .collect()
    }

    pub(super) fn replace(&self, renewed: &Certificates) -> Result<(), FileError> {
        for name in self.declared.certificates.keys() {
            let Some(certificate) = renewed.get(name) else { continue };
            let key = self.read(&format!("{name}.key"))?;

            // The `.crt` file decides whether a renewal is due, so an interruption must leave it old.
            self.write(&format!("{name}.pem"), &Zeroizing::new([certificate.as_str(), &key].concat()))?;
            self.write(&format!("{name}.crt"), certificate)?;
        }
        Ok(())
    }

    fn read(&self, name: &str) -> Result<Zeroizing<String>, FileError> {
        let path = self.path.join(name);
        let read = || {
            let file = open_untrusted(&path)?;
            if file.metadata()?.uid() != self.owner.0 {
                return Err(io::Error::other("the file and its directory have different owners"));
            }
            io::read_to_string(file.take(MAX_FILE_BYTES)).map(Zeroizing::new)
        };
        read().map_err(FileError::context("read", &path))
    }

    fn write(&self, name: &str, content: &str) -> Result<(), FileError> {
        let temporary = temporary_sibling(&self.path);
        remove(&temporary)?;
        write_synced(&temporary, content.as_bytes(), 0o400)?;
        set_owner(&temporary, self.owner)?;
        rename_synced(&temporary, &self.path.join(name))
    }
}

/// The period of the first certificate in `pem`.
pub(super) fn validity(pem: &str) -> Option<Validity> {
    Validity::from_der(&pem_to_der(pem))
}
