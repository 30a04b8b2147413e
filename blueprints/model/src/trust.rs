//! The cryptography that establishes trust between a new node and the CLI.
//!
//! User data contains a one-time [`JoinToken`], which is never sent back. The node proves possession of the
//! token twice: for its SSH host keys ([`verify_host_key`]) and for its own key pair ([`JoinStatement`]).
//! Every MAC starts with its own label and delimits its fields unambiguously, so different statements never
//! have the same encoding.

mod validity;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use hmac::{Hmac, KeyInit as _, Mac as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use zeroize::{Zeroize as _, Zeroizing};

use crate::names::{ClusterId, NodeName, Role, hex, text_type};
pub use validity::{BACKDATED_SECONDS, Expiry, Validity};

/// The script that a node runs at boot to publish the proofs of its SSH host keys, for `python3 - TOKEN [PROOF [KEYS]]`.
pub const HOST_KEY_PROOF_SCRIPT: &str = include_str!("trust/host_keys.py");

/// The world-readable file to which [`HOST_KEY_PROOF_SCRIPT`] writes the proofs.
pub const HOST_KEY_PROOF_FILE: &str = "/run/castrum/hostkeys.proof";

/// The DNS name in every client certificate of the CLI.
pub const CLI_DNS: &str = "installer.castrum.internal";

const MAX_HOST_KEYS: usize = 16;

/// The size limit of a proof file in bytes. A real file with three key types has about 300.
const MAX_PROOF_TEXT: usize = 64 * 1024;

/// The DNS name that identifies one node in its certificate.
pub fn node_dns(node: &NodeName) -> String {
    format!("{node}.node.castrum.internal")
}

/// The DNS name in the certificates of all nodes of a role.
pub fn role_dns(role: Role) -> String {
    format!("{role}.role.castrum.internal")
}

/// The issuer name (common name) of admin certificates. The cluster's CA key signs them under this separate name, which
/// only the admin router trusts.
pub fn admin_issuer(cluster: &ClusterId) -> String {
    format!("castrum {cluster} admin CA")
}

/// Why a token, proof or host key is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    #[error("not a {kind}: expected {digits} hexadecimal digits")]
    NotHex { kind: &'static str, digits: usize },
    #[error("not an SSH public key: expected `TYPE BASE64`")]
    NotAHostKey,
    #[error("more than {MAX_HOST_KEYS} SSH host keys")]
    TooManyHostKeys,
    /// The join request was changed, or was not created with this token.
    #[error("the proof does not match the join token and the join request")]
    WrongProof,
    /// The machine has published no proof for a host key of this type. It may still be booting.
    #[error("no proof for a host key of type `{kind}`")]
    HostKeyNotProven { kind: String },
    /// The SSH server is not the machine that received the token.
    #[error(
        "the SSH host key of type `{kind}` does not match the machine's proof: possible man-in-the-middle attack"
    )]
    HostKeyMismatch { kind: String },
}

/// Defines a fixed-length byte string that is serialized as hexadecimal.
macro_rules! hex_bytes {
    ($(#[$doc:meta])* $type:ident, $length:literal, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $type([u8; $length]);

        impl $type {
            pub fn from_bytes(bytes: [u8; $length]) -> Self {
                Self(bytes)
            }

            pub fn as_bytes(&self) -> &[u8; $length] {
                &self.0
            }
        }

        impl FromStr for $type {
            type Err = TrustError;
            fn from_str(text: &str) -> Result<Self, TrustError> {
                unhex(text).map(Self).ok_or(TrustError::NotHex { kind: $kind, digits: $length * 2 })
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&hex(&self.0))
            }
        }

        text_type!($type);
    };
}

hex_bytes!(
    /// An HMAC that proves that a holder of the token created a [`JoinStatement`]. Not a secret.
    JoinProof,
    32,
    "join proof"
);
hex_bytes!(
    /// Random bytes that make each statement unique.
    Nonce,
    32,
    "nonce"
);
hex_bytes!(
    /// An Ed25519 signature (RFC 8032) over a [`signing_input`].
    Signature,
    64,
    "signature"
);
hex_bytes!(
    /// The public half of the cluster's Ed25519 signing key.
    VerifyingKey,
    32,
    "verifying key"
);

/// The values that a join token is bound to.
#[derive(Debug, Clone, Copy)]
pub struct JoinClaims<'a> {
    pub cluster: &'a ClusterId,
    /// The only node that may join with the token.
    pub node: &'a NodeName,
    /// Distinguishes the node's machines: the number grows when the machine is replaced.
    pub incarnation: u64,
    /// When the token expires, in Unix seconds.
    pub expires: u64,
}

/// The only secret in user data. It cannot be printed, and is written out only through [`JoinToken::expose`]
/// or [`exposed_token`].
#[derive(Clone, derive_more::Debug)]
#[debug("JoinToken(redacted)")]
pub struct JoinToken([u8; 32]);

impl JoinToken {
    /// Derives the token for `claims`. The result is deterministic.
    pub fn derive(join_key: &[u8; 32], claims: &JoinClaims<'_>) -> Self {
        let mut mac = LabeledMac::new(join_key, "castrum-join-v1");
        mac.field(claims.cluster.as_str().as_bytes());
        mac.field(claims.node.as_str().as_bytes());
        mac.field(&claims.incarnation.to_be_bytes());
        mac.field(&claims.expires.to_be_bytes());
        Self(mac.0.finalize().into_bytes().into())
    }

    /// Parses the output of [`JoinToken::expose`]. Surrounding whitespace is ignored.
    pub fn parse(text: &str) -> Result<Self, TrustError> {
        unhex(text.trim()).map(Self).ok_or(TrustError::NotHex { kind: "join token", digits: 64 })
    }

    /// The secret in hexadecimal. Use it only for user data.
    pub fn expose(&self) -> Zeroizing<String> {
        Zeroizing::new(hex(&self.0))
    }
}

impl Drop for JoinToken {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

/// Serializes a join token, including its secret, in fields that opt in with `#[serde(with = "exposed_token")]`.
pub mod exposed_token {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use zeroize::Zeroizing;

    use super::JoinToken;

    pub fn serialize<S: Serializer>(token: &JoinToken, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&token.expose())
    }

    /// Reads the secret. Errors do not include the input.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<JoinToken, D::Error> {
        JoinToken::parse(&Zeroizing::new(String::deserialize(from)?)).map_err(D::Error::custom)
    }
}

/// The contents of a node's join request. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinStatement {
    pub node: NodeName,
    /// Distinguishes this machine from earlier machines with the same node name. Comes from the user data.
    pub incarnation: u64,
    /// The certificate signing request (PKCS #10, DER), in hexadecimal.
    #[serde(with = "hex_text")]
    pub csr: Vec<u8>,
    /// The machine's SSH host keys, each as [`host_key`] writes it.
    pub host_keys: BTreeSet<String>,
    pub nonce: Nonce,
}

impl JoinStatement {
    /// Authenticates the statement with `token`.
    pub fn prove(self, token: &JoinToken) -> JoinRequest {
        let proof = JoinProof(self.mac(token).0.finalize().into_bytes().into());
        JoinRequest { statement: self, proof }
    }

    fn mac(&self, token: &JoinToken) -> LabeledMac {
        let mut mac = LabeledMac::new(&token.0, "castrum-proof-v1");
        mac.field(self.node.as_str().as_bytes());
        mac.field(&self.incarnation.to_be_bytes());
        mac.field(&Sha256::digest(&self.csr));
        mac.field(&(self.host_keys.len() as u64).to_be_bytes());
        for key in &self.host_keys {
            mac.field(key.as_bytes());
        }
        mac.field(&self.nonce.0);
        mac
    }
}

/// The request that a node sends to join: a statement and its proof.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub statement: JoinStatement,
    pub proof: JoinProof,
}

impl JoinRequest {
    /// Checks, in constant time, that a holder of `token` created this request.
    pub fn verify(&self, token: &JoinToken) -> Result<(), TrustError> {
        if self.statement.host_keys.len() > MAX_HOST_KEYS {
            return Err(TrustError::TooManyHostKeys);
        }
        // The keys are written to `known_hosts` files, where a line break or a comment could inject other
        // entries.
        for key in &self.statement.host_keys {
            if host_key(key)? != *key {
                return Err(TrustError::NotAHostKey);
            }
        }
        self.statement.mac(token).0.verify_slice(&self.proof.0).map_err(|_| TrustError::WrongProof)
    }
}

/// Normalizes a public key line to `TYPE BASE64`, the form that proofs cover.
pub fn host_key(line: &str) -> Result<String, TrustError> {
    let mut words = line.split_whitespace();
    let (Some(kind), Some(key)) = (words.next(), words.next()) else { return Err(TrustError::NotAHostKey) };
    let kind_ok = kind.bytes().all(|b| b.is_ascii_alphanumeric() || b"-@.".contains(&b));
    let key_ok = key.bytes().all(|b| b.is_ascii_alphanumeric() || b"+/=".contains(&b));
    if kind_ok && key_ok { Ok(format!("{kind} {key}")) } else { Err(TrustError::NotAHostKey) }
}

/// Computes the HMAC, in hexadecimal, that proves that the holder of `token` has the SSH host key in `line`.
pub fn host_key_proof(token: &JoinToken, line: &str) -> Result<String, TrustError> {
    Ok(hex(&host_key_mac(token, &host_key(line)?).finalize().into_bytes()))
}

/// Checks that the holder of `token` has proven the host key that an SSH server presented.
///
/// `proofs` is the content of [`HOST_KEY_PROOF_FILE`], read over the same connection. A man in the middle can
/// change it, but cannot forge a proof for another key without the token.
pub fn verify_host_key(token: &JoinToken, presented: &str, proofs: &str) -> Result<(), TrustError> {
    let key = host_key(presented)?;
    let kind = key.split(' ').next().unwrap_or_default().to_owned();
    let lines = if proofs.len() > MAX_PROOF_TEXT { "" } else { proofs };
    let mut claimed = false;
    let proofs = lines.lines().take(MAX_HOST_KEYS).filter_map(|line| line.split_once(' '));
    for (_, proof) in proofs.filter(|(line_kind, _)| *line_kind == kind) {
        let Some(proof) = unhex::<32>(proof.trim()) else { continue };
        claimed = true;
        if host_key_mac(token, &key).verify_slice(&proof).is_ok() {
            return Ok(());
        }
    }
    Err(if claimed { TrustError::HostKeyMismatch { kind } } else { TrustError::HostKeyNotProven { kind } })
}

fn host_key_mac(token: &JoinToken, key: &str) -> Hmac<Sha256> {
    // No length prefixes, so that a script can compute this in one line. Neither the type nor the key can
    // contain a space.
    let mut mac = LabeledMac::new(&token.0, "castrum-hostkey-v1").0;
    mac.update(key.as_bytes());
    mac
}

/// Builds the input for the cluster's signing key. It includes `kind`, so a signature for one kind is never
/// valid for another.
pub fn signing_input(kind: &str, bytes: &[u8]) -> Vec<u8> {
    let mut input = b"castrum-sign-v1\0".to_vec();
    for field in [kind.as_bytes(), bytes] {
        input.extend_from_slice(&(field.len() as u64).to_be_bytes());
        input.extend_from_slice(field);
    }
    input
}

/// An HMAC-SHA256 (RFC 2104) over a label and length-prefixed fields.
struct LabeledMac(Hmac<Sha256>);

impl LabeledMac {
    fn new(key: &[u8; 32], label: &str) -> Self {
        let mut mac = Hmac::new_from_slice(key).expect("HMAC takes a key of any length");
        mac.update(label.as_bytes());
        mac.update(b"\0");
        Self(mac)
    }

    fn field(&mut self, bytes: &[u8]) {
        self.0.update(&(bytes.len() as u64).to_be_bytes());
        self.0.update(bytes);
    }
}

fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    unhex_all(text)?.try_into().ok()
}

fn unhex_all(text: &str) -> Option<Vec<u8>> {
    let digit = |b: u8| char::from(b).to_digit(16).and_then(|d| u8::try_from(d).ok());
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    pairs.iter().map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?)).collect()
}

mod hex_text {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&super::hex(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        super::unhex_all(&String::deserialize(from)?).ok_or_else(|| D::Error::custom("not hexadecimal"))
    }
}

#[cfg(test)]
mod tests;
