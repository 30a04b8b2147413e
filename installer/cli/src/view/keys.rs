//! `castrum keys`: the cluster's keys, their purpose and their users. Private keys are never shown.

use std::collections::BTreeMap;

use castrum_engine::keyring::{KeyInfo, KeyUse, Keyring};
use castrum_engine::text::utc;
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::trust::Validity;
use castrum_planner::observed::Observed;
use serde_json::{Value, json};

use super::status::{expiry_tone, remaining_validity};
use super::style::{Tone, safe};
use super::table::{Table, cell, toned};
use super::{FORMAT_VERSION, Opts};

/// The inputs of the `castrum keys` view.
pub struct KeysView<'a> {
    /// The public side of the keyring.
    pub keys: &'a PublicKeys,
    /// The CAs that at least one node trusts.
    pub facts: &'a [KeyInfo],
    /// The start of the current rotation, in Unix seconds.
    pub rotation_started: Option<u64>,
    /// The keyring, which records the issued certificates.
    pub keyring: &'a Keyring,
    /// The state that nodes report.
    pub observed: &'a Observed,
}

/// Renders the keys as tables.
pub fn keys_text(view: &KeysView<'_>, opts: &Opts) -> String {
    let counts = view.signed();
    let mut table = Table::new(&["CA", "USE", "FROM", "UNTIL", "VALIDITY", "MANIFESTS", "CERTIFICATES"])
        .optional_columns(&["FROM", "MANIFESTS"]);
    for fact in view.facts {
        let date =
            |of: fn(&Validity) -> Timestamp| fact.validity.as_ref().map_or_else(String::new, |v| utc(of(v)));
        let key = fact.verify_key.as_deref().unwrap_or_default();
        let count = counts.get(&fact.authority).copied().unwrap_or_default();
        table.row([
            cell(fact.authority.short()),
            cell(word(fact.usage)),
            cell(date(|v| v.from)),
            cell(date(|v| v.until)),
            validity_cell(fact.validity, opts.now),
            cell(key.chars().take(12).collect::<String>()),
            cell(count.to_string()),
        ]);
    }
    let mut nodes = Table::new(&["NODE", "CA", "SIGNED", "UNTIL", "VALIDITY", "RENEWAL", "IN USE"])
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
            cell(utc(node_keys.due_at(name))),
            toned(tone, credentials_state),
        ]);
    }
    let stage = match view.keys.stage {
        RotationStage::Steady => String::new(),
        RotationStage::Overlap => {
            "\nA rotation is in progress: nodes are adding the new CA to their trust. Run `castrum apply` to continue.\n".to_owned()
        }
        RotationStage::Reissue => {
            "\nA rotation is in progress: nodes are getting certificates from the new CA. Run `castrum apply` to continue.\n".to_owned()
        }
    };
    let nodes = if view.keys.nodes.is_empty() { String::new() } else { format!("\n{}", nodes.render(opts)) };
    format!("{}{nodes}{stage}", table.render(opts))
}

fn validity_cell(validity: Option<Validity>, now: Timestamp) -> super::table::Cell {
    validity.map_or_else(
        || cell(""),
        |validity| toned(expiry_tone(validity, now), remaining_validity(validity, now)),
    )
}

fn word(usage: KeyUse) -> &'static str {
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

    /// How many nodes' latest certificates each CA has signed.
    fn signed(&self) -> BTreeMap<&Digest, usize> {
        let mut counts = BTreeMap::new();
        for authority in self.keys.nodes.keys().filter_map(|node| self.authority(node)) {
            *counts.entry(authority).or_default() += 1;
        }
        counts
    }

    /// Describes whether the node uses the credentials that it should.
    fn credentials_state(&self, node: &NodeName, node_keys: &NodeCertificate) -> (&'static str, Tone) {
        let heartbeat = self.observed.nodes.get(node).and_then(|observed| observed.heartbeat.as_ref());
        let Some(heartbeat) = heartbeat else { return ("unreachable", Tone::Warn) };
        let desired = self.keys.credentials(node).map(|credentials| credentials.digest.clone());
        let as_joined = desired.is_none() && node_keys.certificate.is_none();
        if as_joined || heartbeat.status.credentials == desired {
            ("current", Tone::Plain)
        } else {
            ("outdated", Tone::Warn)
        }
    }
}

/// Returns the keys as JSON.
pub fn keys_json(view: &KeysView<'_>, now: Timestamp) -> Value {
    let counts = view.signed();
    let authorities = view.facts.iter().map(|fact| {
        json!({
            "authority": fact.authority,
            "use": word(fact.usage),
            "from": fact.validity.map(|validity| validity.from),
            "until": fact.validity.map(|validity| validity.until),
            "verify_key": fact.verify_key,
            "login": fact.login,
            "certificates": counts.get(&fact.authority).copied().unwrap_or_default(),
        })
    });
    let nodes = view.keys.nodes.iter().map(|(name, node_keys)| {
        json!({
            "node": name,
            "authority": view.authority(name),
            "issued": node_keys.issued,
            "until": node_keys.expires,
            "renewal_due_at": node_keys.due_at(name),
            "expired": node_keys.expires <= now,
            "in_use": view.credentials_state(name, node_keys).0,
        })
    });
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "keys",
        "stage": view.keys.stage,
        "rotation_started_at": view.rotation_started.map(|seconds| Timestamp(seconds * 1000)),
        "authorities": authorities.collect::<Vec<_>>(),
        "nodes": nodes.collect::<Vec<_>>(),
    }))
}
