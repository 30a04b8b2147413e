//! The plaintext structure of the keyring file. It is never exposed outside the `keyring` module.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ClusterId, Digest, NodeName};
use castrum_model::trust::{JoinToken, VerifyingKey, exposed_token};
use castrum_pki::{Secret, Seeds};
use serde::{Deserialize, Serialize};
use serde_with::As;
use serde_with::base64::Base64;

use super::inputs::InputsKey;

/// All keys of the cluster and the enrollment records. Deliberately not `Debug`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contents {
    pub(super) cluster: ClusterId,
    /// When the keyring was created, in Unix seconds.
    pub(super) created: u64,
    /// The CA's private key: ECDSA P-256, in PKCS #8.
    pub(super) ca_key: Secret,
    #[serde(with = "As::<Base64>")]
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
    /// The keys of the machines that have left the cluster, as in [`EnrolledKey::spki_sha256`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) revoked_keys: BTreeSet<Digest>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inputs: Option<InputsKey>,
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
        #[serde(with = "As::<Base64>")]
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
    #[serde(with = "As::<Base64>")]
    pub(super) ca_certificate: Vec<u8>,
    /// When the CA certificate expires, in Unix seconds.
    pub(super) ca_not_after: u64,
    /// The private key that signs manifests: Ed25519, in PKCS #8.
    pub(super) signing_key: Secret,
}

/// The keyring's enrollment record for one node. Not a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrollmentRecord {
    /// Distinguishes successive machines with the same node name.
    pub incarnation: u64,
    /// The expiry time of the join token, in Unix seconds.
    pub token_expires: u64,
    /// The key that the node joined with. `None` until the node joins.
    pub key: Option<EnrolledKey>,
}

/// The key that a node joined with. A join token is valid for one key only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolledKey {
    /// The sha256 of the public key with its algorithm (SPKI).
    pub spki_sha256: Digest,
    /// The serial number of the latest certificate, in hexadecimal.
    pub serial: String,
    /// The expiry time of the latest certificate, in Unix seconds.
    pub not_after: u64,
    /// The time when the node joined, in Unix seconds.
    pub joined: u64,
    /// The public key (SPKI, DER). Empty in keyrings from Castrum versions that did not store it.
    #[serde(default, with = "As::<Base64>", skip_serializing_if = "Vec::is_empty")]
    pub public_key: Vec<u8>,
    /// The issue time of the latest certificate, in Unix seconds.
    #[serde(default)]
    pub issued: u64,
    /// The SHA-256 of the issuing CA's certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<Digest>,
    /// The latest certificate in PEM, if it was renewed after the node joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// Whether the previous certificate had already expired when this one was issued.
    #[serde(default)]
    pub renewed_after_expiry: bool,
    /// The pinned SSH host keys from the node's join request, each as `TYPE BASE64`.
    pub host_keys: BTreeSet<String>,
}
