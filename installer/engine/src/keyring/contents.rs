//! What the sealed part of the keyring file says. It never leaves this folder in the clear.

use std::collections::BTreeMap;

use castrum_model::names::{ClusterId, NodeName};
use castrum_model::trust::{JoinToken, VerifyingKey, exposed_token};
use serde::{Deserialize, Serialize};

use super::Enrolment;
use super::secret::{Secret, base64_text};

/// Every key of the cluster, and who joined. Not `Debug`: nothing needs to print it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contents {
    pub(super) cluster: ClusterId,
    /// Unix seconds.
    pub(super) created: u64,
    /// ECDSA P-256, PKCS #8.
    pub(super) ca_key: Secret,
    #[serde(with = "base64_text")]
    pub(super) ca_certificate: Vec<u8>,
    /// Unix seconds; no certificate outlives it.
    pub(super) ca_not_after: u64,
    /// Ed25519, PKCS #8.
    pub(super) signing_key: Secret,
    /// 32 random bytes that join tokens are derived from.
    pub(super) join_key: Secret,
    /// The tokens of nodes that were given one before `join_key` was drawn: each is good for as long as it would have been.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tokens: BTreeMap<NodeName, KeptToken>,
    /// The seed of the Ed25519 key that opens nodes over SSH.
    pub(super) ssh_seed: Secret,
    /// The CA certificates of keyrings of this cluster that were lost, in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) former_cas: Vec<String>,
    /// The rotation that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) rotation: Option<Rotation>,
    /// How often the keys were rotated to the end.
    #[serde(default)]
    pub(super) rotations: u64,
    pub(super) enrolments: BTreeMap<NodeName, Enrolment>,
}

/// How far a rotation is, with what the stage needs beside the keys that sign.
#[derive(Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Rotation {
    /// The new keys are there, and do not sign yet.
    Overlap {
        /// Unix seconds.
        begun: u64,
        next: NextKeys,
        /// None where it was begun by a Castrum that left this one as it is.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_ssh: Option<Secret>,
    },
    /// The new keys sign. Of those before nothing is left that is secret, but for the one that logs in: some node may have gone
    /// back to what it ran when it knew no other.
    Reissue {
        /// Unix seconds.
        begun: u64,
        #[serde(with = "base64_text")]
        former_ca: Vec<u8>,
        former_verify: VerifyingKey,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        former_ssh: Option<Secret>,
    },
}

/// A join token that is not derived any more.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct KeptToken(#[serde(with = "exposed_token")] pub(super) JoinToken);

/// Keys that do not sign yet.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NextKeys {
    /// ECDSA P-256, PKCS #8.
    pub(super) ca_key: Secret,
    #[serde(with = "base64_text")]
    pub(super) ca_certificate: Vec<u8>,
    /// Unix seconds.
    pub(super) ca_not_after: u64,
    /// Ed25519, PKCS #8.
    pub(super) signing_key: Secret,
}
