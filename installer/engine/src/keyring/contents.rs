//! The plaintext structure of the keyring file. It is never exposed outside the `keyring` module.

use std::collections::BTreeMap;

use castrum_model::names::{ClusterId, NodeName};
use castrum_model::trust::{JoinToken, VerifyingKey, exposed_token};
use serde::{Deserialize, Serialize};

use super::secret::{Secret, base64_text};
use super::{EnrollmentRecord, Seeds};

/// All keys of the cluster and the enrollment records. Deliberately not `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contents {
    pub(super) cluster: ClusterId,
    /// When the keyring was created, in Unix seconds.
    pub(super) created: u64,
    /// The CA's private key: ECDSA P-256, in PKCS #8.
    pub(super) ca_key: Secret,
    #[serde(with = "base64_text")]
    pub(super) ca_certificate: Vec<u8>,
    /// When the CA certificate expires, in Unix seconds. No issued certificate outlives it.
    pub(super) ca_not_after: u64,
    /// The private key that signs manifests: Ed25519, in PKCS #8.
    pub(super) signing_key: Secret,
    /// 32 random bytes that join tokens are derived from.
    pub(super) join_key: Secret,
    /// Tokens issued before `join_key` was last rotated. Each stays valid until its original expiry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tokens: BTreeMap<NodeName, StoredToken>,
    /// The seed of the Ed25519 key for logging in to nodes over SSH.
    pub(super) ssh_seed: Secret,
    pub(super) seeds: Seeds,
    /// The CA certificates of this cluster's lost keyrings, in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) former_cas: Vec<String>,
    /// The key rotation in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rotation: Option<Rotation>,
    /// The number of completed key rotations.
    #[serde(default)]
    pub(super) rotations: u64,
    pub(super) enrollments: BTreeMap<NodeName, EnrollmentRecord>,
}

/// The stage of a key rotation, with the additional keys that the stage needs.
#[derive(Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Rotation {
    /// The new keys exist but do not sign yet.
    Overlap {
        /// When the rotation began, in Unix seconds.
        begun: u64,
        next: NextKeys,
        /// `None` if the rotation was started by a Castrum version that did not rotate the SSH key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_ssh: Option<Secret>,
    },
    /// The new keys sign. The only old secret that remains is the SSH key, because a node may have rolled
    /// back to a configuration that accepts only that key.
    Reissue {
        /// When the rotation (not this stage) began, in Unix seconds.
        begun: u64,
        #[serde(with = "base64_text")]
        former_ca: Vec<u8>,
        former_verify: VerifyingKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        former_ssh: Option<Secret>,
    },
}

/// A join token that is stored because the key that it was derived from has been replaced.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct StoredToken(#[serde(with = "exposed_token")] pub(super) JoinToken);

/// A newly generated CA and manifest signing key that are not in use yet.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NextKeys {
    /// The CA's private key: ECDSA P-256, in PKCS #8.
    pub(super) ca_key: Secret,
    #[serde(with = "base64_text")]
    pub(super) ca_certificate: Vec<u8>,
    /// When the CA certificate expires, in Unix seconds.
    pub(super) ca_not_after: u64,
    /// The private key that signs manifests: Ed25519, in PKCS #8.
    pub(super) signing_key: Secret,
}
