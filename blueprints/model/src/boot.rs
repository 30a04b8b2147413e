//! Files and configuration that a node needs at its first boot.

use serde::{Deserialize, Serialize};

use crate::manifest::{Peer, SignedManifest};
use crate::names::{ClusterId, Digest, NodeName, Role};
use crate::network::AGENT_PORT;

/// The path of a node's [`BootConfig`].
pub const BOOT_FILE: &str = "/var/lib/castrum/boot.json";

/// The path of a node's join token; the agent removes it once it has its certificate.
pub const TOKEN_FILE: &str = "/var/lib/castrum/token";

/// Where a node that is admitted anew prepares its new identity, as if the folder were the root of a machine.
pub const ANEW_DIR: &str = "/var/lib/castrum/anew";

/// The path of the agent's program.
pub const AGENT_FILE: &str = "/opt/castrum/bin/castrum-agent";

/// The path of the agent's systemd unit.
pub const AGENT_UNIT_FILE: &str = "/etc/systemd/system/castrum-agent.service";

/// The user that the installer logs in as; it has sudo without a password.
pub const LOGIN_USER: &str = "castrum";

/// User-data must be smaller than this: EC2 takes 16 KiB, the least of all clouds.
pub const USER_DATA_LIMIT: usize = 16 * 1024;

/// What an agent must know before it has its first manifest. It holds no secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootConfig {
    /// 1.
    pub format_version: u32,
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that this machine is.
    pub node: NodeName,
    /// What the node is for.
    pub role: Role,
    /// Which machine of that name.
    pub incarnation: u64,
    /// When its token expires, in seconds since 1970.
    pub expires: u64,
    /// The masters, which it joins through.
    pub masters: Vec<Peer>,
    /// The cluster's CA certificate in PEM.
    pub ca: String,
    /// The key that manifests are signed with (Ed25519), in base64.
    pub verify_key: String,
    /// The agent's blob, which a machine without a certificate may fetch.
    pub agent: Option<Digest>,
    /// The port of the agents' API.
    pub api_port: u16,
    /// The CA certificates of keyrings that were lost, in PEM: components may show certificates of theirs. The agents' own
    /// API does not trust them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_cas: Vec<String>,
    /// While the keys are rotated: the other CA certificate that all trust, in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// While the keys are rotated: the other key that manifests may be signed with, in base64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub verify_keys: Vec<String>,
}

/// What a node that is admitted anew is handed with its new identity: manifests that it or its master holds already,
/// signed anew. Nothing of them changes but the signature.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    /// The manifest that the node holds.
    pub held: Option<SignedManifest>,
    /// On masters: those that they keep for other nodes.
    pub relayed: Vec<SignedManifest>,
}

impl BootConfig {
    /// The format and port that this version writes.
    pub const FORMAT: u32 = 1;
    /// The port of the agents' API.
    pub const PORT: u16 = AGENT_PORT;

    /// The text of the file.
    pub fn to_text(&self) -> String {
        serde_json::to_string(self).expect("a boot config is plain data")
    }
}

/// Ends the lines of `authorized_keys` that come from the blueprint's `access.authorizedKeys`, so that the node agent can replace them.
pub const ACCESS_KEY_SUFFIX: &str = " castrum-access";
