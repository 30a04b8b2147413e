//! The cluster's keys, as far as everybody may know them: whom nodes trust, what they show, and when another is due.
//!
//! ```text
//! Steady ──rotate──▶ Overlap ──everybody trusts both──▶ Reissue ──everybody shows the new one──▶ Steady
//!   one CA            old signs, both are trusted        new signs, both are trusted             the new one alone
//! ```
//!
//! What a node shall show and trust stands in its manifest ([`Credentials`]), so it reaches nodes as every other change
//! does, and components that read it only when they start are restarted in the order of changes. Nothing here is secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::names::{Digest, NodeName, Timestamp};
use crate::planted;

/// How far a rotation of the cluster's keys is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// One CA signs, and is trusted alone.
    #[default]
    Steady,
    /// There is a new CA. The one before still signs, and nodes come to trust both.
    Overlap,
    /// The new CA signs. Nodes come to show certificates of it, and trust both.
    Reissue,
}

impl Stage {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::Overlap => "overlap",
            Self::Reissue => "reissue",
        }
    }
}

/// The public side of the keyring.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Keys {
    /// How far a rotation is.
    pub stage: Stage,
    /// Whether there ever was one: then manifests always say whom to trust, since machines were told otherwise at boot.
    pub rotated: bool,
    /// The CA certificates that all trust, in PEM; the first signs. None where there is no keyring.
    pub authorities: Vec<String>,
    /// The keys that manifests are checked with, in base64; the first signs.
    pub verify_keys: Vec<String>,
    /// The lines by which machines let the installer log in; the first is that of the key that stays or comes.
    pub logins: Vec<String>,
    /// The CA certificates of keyrings that were lost, in PEM, which only components still trust.
    pub former: Vec<String>,
    /// What is known of each node that has joined.
    pub nodes: BTreeMap<NodeName, NodeKeys>,
}

/// What the keyring knows of one node's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeKeys {
    /// The certificate in PEM; `None`: the node has it from joining.
    pub certificate: Option<String>,
    /// When it was signed.
    pub issued: Timestamp,
    /// When it ends.
    pub until: Timestamp,
    /// Whether the CA that signs now has signed it.
    pub current: bool,
    /// Whether the one before it had ended: then what runs with that is of no use to others, and its change is not held up.
    pub after_end: bool,
    /// Whether the keyring knows the node's public key, which another certificate is made from.
    pub renewable: bool,
}

impl Keys {
    /// What a node shall show and trust; `None`: what it was told and given when it joined.
    pub fn credentials(&self, node: &NodeName) -> Option<Arc<Credentials>> {
        let certificate = self.nodes.get(node).and_then(|known| known.certificate.clone());
        let as_joined = certificate.is_none() && self.stage == Stage::Steady && !self.rotated;
        if self.authorities.is_empty() || as_joined {
            return None;
        }
        let (mut authorities, mut verify_keys) = (self.authorities.clone(), self.verify_keys.clone());
        // Who may log in stands in boot data, as long as that has not changed.
        let told = self.rotated || self.stage != Stage::Steady;
        let mut logins = if told { self.logins.clone() } else { Vec::new() };
        // Nothing changes for a node until its certificate of the new CA is there: it is restarted once for both.
        if self.stage == Stage::Reissue && self.nodes.get(node).is_some_and(|known| !known.current) {
            authorities.reverse();
            verify_keys.reverse();
            logins.reverse();
        }
        if self.stage == Stage::Reissue && planted!(FormerDropped) {
            authorities.truncate(1);
        }
        let (former, digest) = (self.former.clone(), Digest::of(b""));
        let credentials = Credentials { certificate, authorities, former, verify_keys, logins, digest };
        Some(Arc::new(credentials.sealed()))
    }

    /// Why a node is due to get another certificate, if it is.
    pub fn due(&self, node: &NodeName, now: Timestamp) -> Option<Renewal> {
        let known = self.nodes.get(node).filter(|known| known.renewable)?;
        if self.stage == Stage::Reissue && !known.current {
            return Some(Renewal::Rotation);
        }
        if known.until <= now {
            return Some(Renewal::Expired);
        }
        (known.due_at(node) <= now && !self.await_rotation()).then_some(Renewal::Age)
    }

    /// Whether components show and trust what a keyring vouched for that was lost: whoever got a certificate of the new CA alone would
    /// be let in by no other. A rotation lets all of them trust both first.
    pub fn await_rotation(&self) -> bool {
        self.stage == Stage::Steady && !self.former.is_empty()
    }

    /// The same keys one stage further, with all that follows for nodes; `Steady` is not left by itself.
    #[must_use]
    pub fn advanced(&self) -> Self {
        let mut next = self.clone();
        match self.stage {
            Stage::Steady => {}
            Stage::Overlap => {
                next.stage = Stage::Reissue;
                next.authorities.reverse();
                next.verify_keys.reverse();
                next.logins.reverse();
                next.nodes.values_mut().for_each(|node| node.current = false);
            }
            Stage::Reissue => {
                (next.stage, next.rotated) = (Stage::Steady, true);
                next.authorities.truncate(1);
                next.verify_keys.truncate(1);
                next.logins.truncate(1);
                next.former.clear();
            }
        }
        next
    }

    /// The same keys without what is known of some nodes: other machines join under their names, with certificates of their own.
    #[must_use]
    pub fn without(&self, nodes: &BTreeSet<NodeName>) -> Self {
        let mut next = self.clone();
        next.nodes.retain(|node, _| !nodes.contains(node));
        next
    }

    /// The same keys with another certificate of one node.
    #[must_use]
    pub fn with(&self, node: &NodeName, known: NodeKeys) -> Self {
        let mut next = self.clone();
        next.nodes.insert(node.clone(), known);
        next
    }
}

impl NodeKeys {
    /// When another certificate is due: at two thirds of its life, less what keeps nodes from being due all at once.
    pub fn due_at(&self, node: &NodeName) -> Timestamp {
        let life = self.until.since(self.issued);
        // Up to a twelfth of the life, the same for the same node.
        let drawn = u64::from(Sha256::digest(node.as_str().as_bytes())[0]);
        self.issued.plus((life / 3 * 2).saturating_sub(life / 12 * drawn / 256))
    }
}

/// Why a node's certificate is due for renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Renewal {
    /// A key rotation needs a certificate from the new CA.
    Rotation,
    /// The certificate has expired.
    Expired,
    /// About two thirds of its lifetime have passed.
    Age,
}

/// What a node shows and trusts. It holds no secret: the key that the certificate is for never leaves the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// Its certificate in PEM; `None`: the one that it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
    /// The CA certificates that it trusts, in PEM; the first signs.
    pub authorities: Vec<String>,
    /// Those that only its components trust.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former: Vec<String>,
    /// The keys that it checks manifests with, in base64; the first signs.
    pub verify_keys: Vec<String>,
    /// The lines by which it lets the installer log in, in place of those that its boot data had; none: it keeps those.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logins: Vec<String>,
    /// The digest of all the rest, as [`Self::sealed`] computes it: nobody else does.
    pub digest: Digest,
}

impl Credentials {
    /// The same with its `digest` computed.
    #[must_use]
    pub fn sealed(mut self) -> Self {
        self.digest = Digest::of(b"");
        self.digest = Digest::of(&serde_json::to_vec(&self).expect("credentials are plain data"));
        self
    }

    /// The digest of what components read: who has it otherwise reads it when it is started.
    pub fn read_by_components(&self) -> Digest {
        let read = (&self.certificate, &self.authorities, &self.former);
        Digest::of(&serde_json::to_vec(&read).expect("credentials are plain data"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    fn known(issued: u64, until: u64) -> NodeKeys {
        NodeKeys {
            certificate: None,
            issued: Timestamp(issued),
            until: Timestamp(until),
            current: true,
            after_end: false,
            renewable: true,
        }
    }

    fn keys(stage: Stage) -> Keys {
        let both = |what: &str| match stage {
            Stage::Steady => vec![format!("old {what}")],
            Stage::Overlap => vec![format!("old {what}"), format!("new {what}")],
            Stage::Reissue => vec![format!("new {what}"), format!("old {what}")],
        };
        let nodes = BTreeMap::from([(name("agents-1"), known(1000, 13_000))]);
        let (authorities, verify_keys, logins) = (both("CA"), both("key"), both("login"));
        let former = vec!["lost CA".to_owned()];
        Keys { stage, rotated: false, authorities, verify_keys, logins, former, nodes }
    }

    #[test]
    fn certificates_are_renewed_between_seven_and_eight_twelfths_of_their_life_and_not_all_at_once() {
        let due: Vec<u64> =
            (1..=200).map(|n| known(1000, 13_000).due_at(&name(&format!("agents-{n}"))).0).collect();
        assert!(due.iter().all(|at| (8000..=9000).contains(at)), "{due:?}");
        let spread = due.iter().collect::<std::collections::BTreeSet<_>>().len();
        assert!(spread > 100, "{spread} different times");
        let keys = Keys { former: Vec::new(), ..keys(Stage::Steady) };
        let at = keys.nodes[&name("agents-1")].due_at(&name("agents-1")).0;
        let due = |now| keys.due(&name("agents-1"), Timestamp(now));
        assert_eq!(due(at - 1), None);
        assert_eq!(due(at), Some(Renewal::Age));
        assert_eq!(due(13_000), Some(Renewal::Expired));
        assert_eq!(keys.due(&name("agents-2"), Timestamp(13_000)), None, "it never joined");
    }

    #[test]
    fn where_components_trust_a_lost_ca_only_all_certificates_change_together_or_when_they_have_ended() {
        let (node, after) =
            (name("agents-1"), Keys { former: vec!["lost CA".to_owned()], ..keys(Stage::Steady) });
        assert!(after.await_rotation() && !keys(Stage::Overlap).await_rotation());
        assert_eq!(after.due(&node, Timestamp(12_999)), None);
        assert_eq!(after.due(&node, Timestamp(13_000)), Some(Renewal::Expired));
        let reissue = Keys { stage: Stage::Overlap, ..after }.advanced();
        assert_eq!(reissue.due(&node, Timestamp(2_000)), Some(Renewal::Rotation));
    }

    #[test]
    fn who_was_never_renewed_goes_on_with_what_it_joined_with() {
        let node = name("agents-1");
        assert_eq!(keys(Stage::Steady).credentials(&node), None);
        let mut renewed = keys(Stage::Steady);
        renewed.nodes.get_mut(&node).expect("a node").certificate = Some("pem".to_owned());
        let credentials = renewed.credentials(&node).expect("credentials");
        assert_eq!(credentials.certificate.as_deref(), Some("pem"));
        assert_eq!(credentials.logins, Vec::<String>::new(), "who may log in is as boot data said");
        assert_eq!(Keys::default().credentials(&node), None, "without a keyring nothing is said of keys");
    }

    #[test]
    fn both_are_trusted_until_the_last_stage_and_the_former_no_more_after_it() {
        let node = name("agents-1");
        let overlap = keys(Stage::Overlap);
        let trusted = |keys: &Keys| keys.credentials(&node).expect("credentials").authorities.clone();
        assert_eq!(trusted(&overlap), ["old CA", "new CA"]);
        assert_eq!(
            overlap.credentials(&node),
            overlap.advanced().credentials(&node),
            "nothing is new for it yet"
        );
        assert_eq!(overlap.due(&node, Timestamp(1000)), None, "nothing is signed anew before all trust both");
        let reissue = overlap.advanced();
        assert_eq!(reissue, Keys { nodes: reissue.nodes.clone(), ..keys(Stage::Reissue) });
        assert_eq!(reissue.due(&node, Timestamp(1000)), Some(Renewal::Rotation));
        let steady = reissue.advanced();
        assert_eq!((trusted(&steady), steady.stage), (vec!["new CA".to_owned()], Stage::Steady));
        assert_eq!((&steady.verify_keys[..], steady.former.len()), (&["new key".to_owned()][..], 0));
        assert_eq!(steady.advanced(), steady);
    }

    #[test]
    fn a_machine_lets_the_old_login_in_until_everybody_lets_in_the_new_one() {
        let node = name("agents-1");
        let logins = |keys: &Keys| {
            let mut logins = keys.credentials(&node).expect("credentials").logins.clone();
            logins.sort_unstable();
            logins
        };
        let overlap = keys(Stage::Overlap);
        for stage in [&overlap, &overlap.advanced()] {
            assert_eq!(logins(stage), ["new login", "old login"]);
        }
        assert_eq!(logins(&overlap.advanced().advanced()), ["new login"]);
    }

    #[test]
    fn what_components_read_does_not_change_with_the_keys_of_manifests() {
        let node = name("agents-1");
        let one = keys(Stage::Overlap).credentials(&node).expect("credentials");
        let mut other = (*one).clone();
        other.verify_keys.pop();
        other.logins.pop();
        let other = other.sealed();
        assert_ne!(one.digest, other.digest);
        assert_eq!(one.read_by_components(), other.read_by_components());
    }
}
