//! `castrum keys list`: the cluster's keys, their purpose and their users. Private keys are never shown.

use castrum_engine::ops::KeyList;
use castrum_model::keys::{NodeCertificate, RotationStage};
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::trust::Validity;
use castrum_state::keyring::{Administrators, KeyUse};
use castrum_state::text::utc;
use serde_json::Value;

use super::Opts;
use super::json::{self, Document};
use super::status::validity_cell;
use super::style::Tone;
use super::table::{Table, cell, toned};

pub fn keys_text(list: &KeyList, opts: &Opts) -> String {
    let keys = &list.preview.desired.keys;
    let mut table = Table::new(&["CA", "USE", "FROM", "UNTIL", "VALIDITY", "MANIFESTS", "CERTIFICATES"])
        .optional_columns(&["FROM", "MANIFESTS"]);
    for info in &list.authorities {
        let key = info.verify_key.as_deref().unwrap_or_default();
        table.row([
            cell(info.authority.short()),
            cell(usage_name(info.usage)),
            cell(info.validity.map_or_default(|validity| utc(validity.from))),
            cell(info.validity.map_or_default(|validity| utc(validity.until))),
            validity_cell(info.validity, opts.now),
            cell(key.chars().take(12).collect::<String>()),
            cell(signed_count(list, &info.authority).to_string()),
        ]);
    }

    let mut nodes = Table::new(&["NODE", "CA", "SIGNED", "UNTIL", "VALIDITY", "IN USE"])
        .optional_columns(&["SIGNED", "UNTIL"]);
    for (name, node_keys) in &keys.nodes {
        let validity = Validity { from: node_keys.issued, until: node_keys.expires };
        let (state, tone) = credentials_state(list, name, node_keys);
        nodes.row([
            cell(name.to_string()),
            cell(signer(list, name).map_or("", |authority| authority.short())),
            cell(utc(node_keys.issued)),
            cell(utc(node_keys.expires)),
            validity_cell(Some(validity), opts.now),
            toned(tone, state),
        ]);
    }

    let activity = match keys.stage {
        RotationStage::Steady => None,
        RotationStage::Overlap => Some("adding the new CA to their trust"),
        RotationStage::Reissue => Some("getting certificates from the new CA"),
    };
    let stage = activity.map_or_default(|activity| {
        format!("\nA rotation is in progress: nodes are {activity}. Run `castrum apply` to continue.\n")
    });

    let nodes = if keys.nodes.is_empty() { String::new() } else { format!("\n{}", nodes.render(opts)) };
    format!("{}{nodes}{}{stage}", table.render(opts), administrators_text(&list.administrators, opts))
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

/// The CA that signed a node's latest certificate, if known.
fn signer<'a>(list: &'a KeyList, node: &NodeName) -> Option<&'a Digest> {
    list.keyring.enrollment(node)?.key.as_ref()?.authority.as_ref()
}

/// Counts the nodes whose latest certificate was signed by `authority`.
fn signed_count(list: &KeyList, authority: &Digest) -> usize {
    list.preview.desired.keys.nodes.keys().filter(|node| signer(list, node) == Some(authority)).count()
}

/// Whether the node's reported credentials are `current` or `outdated`, or the node is `unreachable`.
fn credentials_state(list: &KeyList, node: &NodeName, node_keys: &NodeCertificate) -> (&'static str, Tone) {
    let Some(heartbeat) = list.preview.observed.heartbeat(node) else { return ("unreachable", Tone::Warn) };
    let desired = list.preview.desired.keys.credentials(node).map(|credentials| credentials.digest.clone());
    let has_join_credentials = desired.is_none() && node_keys.certificate.is_none();
    if has_join_credentials || heartbeat.status.credentials == desired {
        ("current", Tone::Plain)
    } else {
        ("outdated", Tone::Warn)
    }
}

pub fn keys_json(list: &KeyList, now: Timestamp) -> Value {
    let keys = &list.preview.desired.keys;
    let authorities = list.authorities.iter().map(|info| json::Authority {
        authority: &info.authority,
        r#use: usage_name(info.usage),
        from: info.validity.map(|validity| validity.from),
        until: info.validity.map(|validity| validity.until),
        verify_key: info.verify_key.as_deref(),
        login: info.login.as_deref(),
        certificates: signed_count(list, &info.authority),
    });

    let nodes = keys.nodes.iter().map(|(name, node_keys)| json::IssuedCertificate {
        node: name,
        authority: signer(list, name),
        issued: node_keys.issued,
        until: node_keys.expires,
        expired: node_keys.expires <= now,
        in_use: credentials_state(list, name, node_keys).0,
    });

    let fields = json::Keys {
        stage: keys.stage,
        rotation_started_at: list.keyring.rotation_started_at().map(|seconds| Timestamp(seconds * 1000)),
        authorities: authorities.collect(),
        nodes: nodes.collect(),
        administrators: list.administrators.iter().map(|(name, key)| (name, key.as_str())).collect(),
    };
    Document::Keys(fields).to_value()
}
