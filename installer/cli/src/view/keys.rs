//! `castrum keys list`: the cluster's keys, their purpose and their users. Private keys are never shown.

use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::trust::Validity;
use castrum_planner::observed::Observed;
use castrum_state::keyring::{Administrators, KeyInfo, KeyUse, Keyring};
use castrum_state::text::utc;
use serde_json::Value;

use super::Opts;
use super::json::{self, Document};
use super::status::validity_cell;
use super::style::Tone;
use super::table::{Table, cell, toned};

/// The inputs of the `castrum keys list` view.
pub struct KeysView<'a> {
    /// The public keys and node certificates.
    pub keys: &'a PublicKeys,
    /// The CAs that the keyring lists as still trusted, starting with the active one.
    pub authorities: &'a [KeyInfo],
    /// The keyring, which records the issued certificates.
    pub keyring: &'a Keyring,
    pub administrators: &'a Administrators,
    /// The state that nodes report.
    pub observed: &'a Observed,
}

pub fn keys_text(view: &KeysView<'_>, opts: &Opts) -> String {
    let mut table = Table::new(&["CA", "USE", "FROM", "UNTIL", "VALIDITY", "MANIFESTS", "CERTIFICATES"])
        .optional_columns(&["FROM", "MANIFESTS"]);
    for info in view.authorities {
        let key = info.verify_key.as_deref().unwrap_or_default();
        table.row([
            cell(info.authority.short()),
            cell(usage_name(info.usage)),
            cell(info.validity.map_or_else(String::new, |validity| utc(validity.from))),
            cell(info.validity.map_or_else(String::new, |validity| utc(validity.until))),
            validity_cell(info.validity, opts.now),
            cell(key.chars().take(12).collect::<String>()),
            cell(view.signed_count(&info.authority).to_string()),
        ]);
    }

    let mut nodes = Table::new(&["NODE", "CA", "SIGNED", "UNTIL", "VALIDITY", "IN USE"])
        .optional_columns(&["SIGNED", "UNTIL"]);
    for (name, node_keys) in &view.keys.nodes {
        let validity = Validity { from: node_keys.issued, until: node_keys.expires };
        let (credentials_state, tone) = view.credentials_state(name, node_keys);
        nodes.row([
            cell(name.to_string()),
            cell(view.authority(name).map_or("", |authority| authority.short())),
            cell(utc(node_keys.issued)),
            cell(utc(node_keys.expires)),
            validity_cell(Some(validity), opts.now),
            toned(tone, credentials_state),
        ]);
    }

    let activity = match view.keys.stage {
        RotationStage::Steady => None,
        RotationStage::Overlap => Some("adding the new CA to their trust"),
        RotationStage::Reissue => Some("getting certificates from the new CA"),
    };
    let stage = activity.map_or(String::new(), |activity| {
        format!("\nA rotation is in progress: nodes are {activity}. Run `castrum apply` to continue.\n")
    });

    let nodes = if view.keys.nodes.is_empty() { String::new() } else { format!("\n{}", nodes.render(opts)) };
    format!("{}{nodes}{}{stage}", table.render(opts), administrators_text(view.administrators, opts))
}

fn administrators_text(administrators: &Administrators, opts: &Opts) -> String {
    if administrators.is_empty() {
        return String::new();
    }

    let mut table = Table::new(&["ADMINISTRATOR", "KEY"]);
    for (name, key) in administrators.iter() {
        table.row([cell(name), cell(key.fingerprint())]);
    }
    format!("\n{}", table.render(opts))
}

fn usage_name(usage: KeyUse) -> &'static str {
    match usage {
        KeyUse::Active => "active",
        KeyUse::Next => "next",
        KeyUse::Former => "former",
        KeyUse::Lost => "lost",
    }
}

impl KeysView<'_> {
    /// The CA that signed a node's latest certificate, if known.
    fn authority(&self, node: &NodeName) -> Option<&Digest> {
        self.keyring.enrollment(node)?.key.as_ref()?.authority.as_ref()
    }

    /// Counts the nodes whose latest certificate was signed by `authority`.
    fn signed_count(&self, authority: &Digest) -> usize {
        self.keys.nodes.keys().filter(|node| self.authority(node) == Some(authority)).count()
    }

    /// Whether the node's reported credentials are `current` or `outdated`, or the node is `unreachable`.
    fn credentials_state(&self, node: &NodeName, node_keys: &NodeCertificate) -> (&'static str, Tone) {
        let heartbeat = self.observed.heartbeat(node);
        let Some(heartbeat) = heartbeat else { return ("unreachable", Tone::Warn) };
        let desired = self.keys.credentials(node).map(|credentials| credentials.digest.clone());
        let has_join_credentials = desired.is_none() && node_keys.certificate.is_none();
        if has_join_credentials || heartbeat.status.credentials == desired {
            ("current", Tone::Plain)
        } else {
            ("outdated", Tone::Warn)
        }
    }
}

pub fn keys_json(view: &KeysView<'_>, now: Timestamp) -> Value {
    let authorities = view.authorities.iter().map(|info| json::Authority {
        authority: &info.authority,
        r#use: usage_name(info.usage),
        from: info.validity.map(|validity| validity.from),
        until: info.validity.map(|validity| validity.until),
        verify_key: info.verify_key.as_deref(),
        login: info.login.as_deref(),
        certificates: view.signed_count(&info.authority),
    });

    let nodes = view.keys.nodes.iter().map(|(name, node_keys)| json::IssuedCertificate {
        node: name,
        authority: view.authority(name),
        issued: node_keys.issued,
        until: node_keys.expires,
        expired: node_keys.expires <= now,
        in_use: view.credentials_state(name, node_keys).0,
    });

    let fields = json::Keys {
        stage: view.keys.stage,
        rotation_started_at: view.keyring.rotation_started_at().map(|seconds| Timestamp(seconds * 1000)),
        authorities: authorities.collect(),
        nodes: nodes.collect(),
        administrators: view.administrators.iter().map(|(name, key)| (name, key.as_str())).collect(),
    };
    Document::Keys(fields).to_value()
}
