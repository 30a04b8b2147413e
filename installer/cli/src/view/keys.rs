//! `castrum keys`: the cluster's keys, their purpose and their users. Private keys are never shown.

use std::collections::BTreeMap;

use castrum_engine::keyring::{KeyFact, KeyUse, Keyring};
use castrum_engine::text::utc;
use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::trust::Validity;
use castrum_planner::observed::Observed;
use serde_json::{Value, json};

use super::status::{expiry_tone, left};
use super::style::{Tone, safe};
use super::table::{Table, cell, toned};
use super::{FORMAT_VERSION, Opts};

/// What is shown.
pub struct KeysView<'a> {
    /// The public side of the keyring.
    pub keys: &'a Keys,
    /// The CAs that are trusted somewhere.
    pub facts: &'a [KeyFact],
    /// When the rotation that is under way was begun, in unix seconds.
    pub begun: Option<u64>,
    /// Who was signed what.
    pub keyring: &'a Keyring,
    /// What nodes say.
    pub observed: &'a Observed,
}

/// The keys, for people.
pub fn keys_text(view: &KeysView<'_>, opts: &Opts) -> String {
    let counts = view.signed();
    let mut table = Table::new(&["CA", "USE", "FROM", "UNTIL", "HOLDS", "MANIFESTS", "CERTIFICATES"])
        .spare(&["FROM", "MANIFESTS"]);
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
            holds(fact.validity, opts.now),
            cell(key.chars().take(12).collect::<String>()),
            cell(count.to_string()),
        ]);
    }
    let mut nodes =
        Table::new(&["NODE", "CA", "SIGNED", "UNTIL", "HOLDS", "NEXT", "SHOWS"]).spare(&["SIGNED", "UNTIL"]);
    for (name, known) in &view.keys.nodes {
        let validity = Validity { from: known.issued, until: known.until };
        let (shows, tone) = view.shows(name, known);
        nodes.row([
            cell(name.to_string()),
            cell(view.authority(name).map_or("", |authority| authority.short())),
            cell(utc(known.issued)),
            cell(utc(known.until)),
            holds(Some(validity), opts.now),
            cell(utc(known.due_at(name))),
            toned(tone, shows),
        ]);
    }
    let stage = match view.keys.stage {
        Stage::Steady => String::new(),
        Stage::Overlap => {
            "\nA rotation is under way: all come to trust both CAs. `castrum apply` goes on with it.\n".to_owned()
        }
        Stage::Reissue => {
            "\nA rotation is under way: all get certificates of the new CA. `castrum apply` goes on with it.\n".to_owned()
        }
    };
    let nodes = if view.keys.nodes.is_empty() { String::new() } else { format!("\n{}", nodes.render(opts)) };
    format!("{}{nodes}{stage}", table.render(opts))
}

fn holds(validity: Option<Validity>, now: Timestamp) -> super::table::Cell {
    validity.map_or_else(|| cell(""), |validity| toned(expiry_tone(validity, now), left(validity, now)))
}

fn word(usage: KeyUse) -> &'static str {
    match usage {
        KeyUse::Signs => "signs",
        KeyUse::Next => "next",
        KeyUse::Former => "former",
        KeyUse::Lost => "lost",
    }
}

impl KeysView<'_> {
    /// The CA that has signed a node's latest certificate, where that is known.
    fn authority(&self, node: &NodeName) -> Option<&Digest> {
        self.keyring.enrolment(node)?.key.as_ref()?.authority.as_ref()
    }

    /// How many nodes' latest certificates each CA has signed.
    fn signed(&self) -> BTreeMap<&Digest, usize> {
        let mut counts = BTreeMap::new();
        for authority in self.keys.nodes.keys().filter_map(|node| self.authority(node)) {
            *counts.entry(authority).or_default() += 1;
        }
        counts
    }

    /// What the node itself shows and trusts, compared with what it shall.
    fn shows(&self, node: &NodeName, known: &NodeKeys) -> (&'static str, Tone) {
        let heard = self.observed.nodes.get(node).and_then(|seen| seen.heard.as_ref());
        let Some(heard) = heard else { return ("not heard", Tone::Warn) };
        let wanted = self.keys.credentials(node).map(|credentials| credentials.digest.clone());
        let as_joined = wanted.is_none() && known.certificate.is_none();
        if as_joined || heard.status.credentials == wanted {
            ("this one", Tone::Plain)
        } else {
            ("others yet", Tone::Warn)
        }
    }
}

/// The keys, as data.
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
    let nodes = view.keys.nodes.iter().map(|(name, known)| {
        json!({
            "node": name,
            "authority": view.authority(name),
            "issued": known.issued,
            "until": known.until,
            "renewed_at": known.due_at(name),
            "ended": known.until <= now,
            "shows": view.shows(name, known).0,
        })
    });
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "keys",
        "stage": view.keys.stage,
        "begun": view.begun.map(|seconds| Timestamp(seconds * 1000)),
        "authorities": authorities.collect::<Vec<_>>(),
        "nodes": nodes.collect::<Vec<_>>(),
    }))
}
