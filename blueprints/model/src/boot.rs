//! Files and configuration that a node needs at its first boot.

use serde::{Deserialize, Serialize};

use crate::manifest::{Peer, SignedManifest};
use crate::names::{ClusterId, Digest, NodeName, Role};
use crate::network::AGENT_PORT;

pub const BOOT_FILE: &str = "/var/lib/castrum/boot.json";

/// The path of a node's join token; the node agent removes it once it has its certificate.
pub const TOKEN_FILE: &str = "/var/lib/castrum/token";

/// The staging directory in which a re-enrolling node prepares its new identity. Its layout mirrors the root
/// file system.
pub const REENROLL_DIR: &str = "/var/lib/castrum/recovery";

pub const AGENT_FILE: &str = "/opt/castrum/bin/castrum-agent";

pub const AGENT_UNIT_FILE: &str = "/etc/systemd/system/castrum-agent.service";

/// The user that the CLI logs in as. This user has sudo without a password.
pub const LOGIN_USER: &str = "castrum";

/// The size limit of user data in bytes. EC2 allows 16 KiB, the lowest limit among the clouds.
pub const USER_DATA_LIMIT: usize = 16 * 1024;

/// The configuration that the node agent needs before its first manifest. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootConfig {
    pub format_version: u32,
    pub cluster: ClusterId,
    pub node: NodeName,
    pub role: Role,
    /// Distinguishes this machine from earlier machines with the same node name.
    pub incarnation: u64,
    /// When the join token expires, in Unix seconds.
    pub expires: u64,
    /// The masters that the node can join through.
    pub masters: Vec<Peer>,
    /// The cluster's CA certificate in PEM.
    pub ca: String,
    /// The Ed25519 public key that verifies manifests, in base64.
    pub verify_key: String,
    /// The digest of the node agent binary, which a machine may download without a certificate.
    pub agent: Option<Digest>,
    pub api_port: u16,
    /// The CA certificates of keyrings that the operator lost, in PEM. Components may still present
    /// certificates from these CAs. The node agent's API does not trust them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cas: Vec<String>,
    /// During a key rotation: the second CA certificate that every node trusts, in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// During a key rotation: the second public key that verifies manifests, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub verify_keys: Vec<String>,
}

/// The manifests that a re-enrolling node receives with its new identity. Their content is what the node or its
/// master already stores; only the signatures are new.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResignedManifests {
    pub current: Option<SignedManifest>,
    /// On a master: the manifests that it relays to other nodes.
    pub relayed: Vec<SignedManifest>,
}

impl BootConfig {
    /// The format version that this build writes.
    pub const FORMAT: u32 = 1;
    pub const PORT: u16 = AGENT_PORT;

    pub fn to_text(&self) -> String {
        serde_json::to_string(self).expect("a boot config serializes to JSON")
    }
}

/// The suffix that marks the lines of `authorized_keys` that come from the blueprint's `access.authorizedKeys`, so
/// that the node agent can find and replace those lines.
pub const ACCESS_KEY_SUFFIX: &str = " castrum-access";
