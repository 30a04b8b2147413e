//! Trust: what each node shows, and whom it believes. Nobody is ever refused by those who shall hear it.

use std::collections::BTreeMap;

use castrum_model::keys::{Credentials, Keys, Stage};
use castrum_model::names::NodeName;

use super::{Ground, Watch, masters};

/// Who shows and believes what.
#[derive(Debug, Default)]
pub(super) struct Trust {
    /// The keys as they are.
    keys: Keys,
    nodes: BTreeMap<NodeName, Papers>,
    /// By which key the newest manifest for each node is signed.
    signed: BTreeMap<NodeName, (u64, String)>,
}

/// What one node shows, and whom it believes.
#[derive(Debug, Default)]
struct Papers {
    /// The CA that vouches for it; `None` until it has joined.
    shows: Option<String>,
    trusts: Vec<String>,
    checks: Vec<String>,
    /// Whom it lets in over SSH.
    logins: Vec<String>,
}

const REFUSED: &str = "nobody is refused by those who shall hear it";

impl Trust {
    /// Its boot data tells a machine what there is of keys.
    pub(super) fn made(&mut self, node: &NodeName) {
        let (trusts, checks) = (self.keys.authorities.clone(), self.keys.verify_keys.clone());
        let logins = self.keys.logins.clone();
        self.nodes.insert(node.clone(), Papers { shows: None, trusts, checks, logins });
    }

    pub(super) fn admitted(&mut self, node: &NodeName) {
        let papers = self.nodes.entry(node.clone()).or_default();
        papers.shows = self.keys.authorities.first().cloned();
    }

    pub(super) fn gone(&mut self, node: &NodeName) {
        self.nodes.remove(node);
    }

    pub(super) fn signs(&mut self, node: &NodeName, generation: u64) {
        let signer = self.keys.verify_keys.first().cloned().unwrap_or_default();
        self.signed.insert(node.clone(), (generation, signer));
    }

    /// One that a node would be refused by, or refuse.
    fn stranger<'a>(
        &self,
        node: &NodeName,
        mut others: impl Iterator<Item = &'a NodeName>,
    ) -> Option<&'a NodeName> {
        let own = self.nodes.get(node)?;
        let believes = |papers: &Papers, other: &Papers| {
            other.shows.as_ref().is_none_or(|authority| papers.trusts.contains(authority))
        };
        others.find(|other| {
            let other = self.nodes.get(*other);
            other.is_some_and(|other| !believes(own, other) || !believes(other, own))
        })
    }
}

impl Watch {
    /// The keys came into another stage: everybody has what that takes.
    pub(in crate::simulation) fn turned(&mut self, ground: &Ground<'_>, keys: &Keys) {
        self.trust.keys = keys.clone();
        let (authority, key) = (keys.authorities.first(), keys.verify_keys.first());
        let lacks = |papers: &Papers| match keys.stage {
            Stage::Overlap => false,
            Stage::Reissue => {
                !papers.trusts.iter().any(|trusted| Some(trusted) == authority)
                    || !papers.checks.iter().any(|checked| Some(checked) == key)
            }
            Stage::Steady => papers.shows.is_some() && papers.shows.as_ref() != authority,
        };
        // From the last stage on nobody can log in by the key before.
        let locked = |papers: &Papers| {
            keys.stage == Stage::Steady
                && keys.logins.first().is_some_and(|login| !papers.logins.contains(login))
        };
        let declared = |node: &NodeName| ground.desired.nodes.contains_key(node);
        let behind = self
            .trust
            .nodes
            .iter()
            .find(|(node, papers)| declared(node) && (lacks(papers) || locked(papers)));
        if let Some((node, papers)) = behind {
            let what = format!("{node} in the stage `{}`: {papers:?}", keys.stage.as_str());
            self.find(REFUSED, what);
        }
    }

    /// An agent was started with other keys.
    pub(super) fn equipped(&mut self, ground: &Ground<'_>, node: &NodeName, credentials: &Credentials) {
        let papers = self.trust.nodes.entry(node.clone()).or_default();
        papers.trusts.clone_from(&credentials.authorities);
        papers.checks.clone_from(&credentials.verify_keys);
        if !credentials.logins.is_empty() {
            papers.logins.clone_from(&credentials.logins);
        }
        if let Some(certificate) = &credentials.certificate {
            papers.shows = signer_of(certificate);
        }
        if let Some(master) = self.trust.stranger(node, masters(ground.desired)) {
            self.find(REFUSED, format!("{node} and {master}: {:?}", self.trust.nodes));
        }
    }

    /// A node takes up what is signed by a key that it checks with.
    pub(super) fn is_signed_for(&mut self, node: &NodeName, generation: u64) {
        let newest = self.trust.signed.get(node).filter(|(of, _)| *of == generation);
        let (Some((_, signer)), Some(papers)) = (newest, self.trust.nodes.get(node)) else { return };
        if !papers.checks.contains(signer) {
            self.find(REFUSED, format!("{node} was given what is signed by {signer}: {papers:?}"));
        }
    }
}

/// The CA that signed a certificate of the keyring in memory.
fn signer_of(certificate: &str) -> Option<String> {
    let (_, rest) = certificate.split_once(" by ")?;
    rest.split_once(" at ").map(|(authority, _)| authority.to_owned())
}
