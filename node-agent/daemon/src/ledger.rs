//! What the agent remembers across its own death and the machine's: written whole or not at all.
//!
//! It holds the accepted manifest, with what each process was started with, so that an agent that comes back restarts
//! nothing. A start is written down *before* it is asked for, with the invocation that the unit had until then: whether
//! it took place can so be told afterwards, wherever the agent died.

mod offers;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castrum_agent_core::{
    Ill, Offer, Restored, UnitState, changed, is_tried, judge_offer, keeps_former, recalled, way_back,
};
use castrum_model::availability::Asked;
use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};
use castrum_model::preflight::Report;
use castrum_model::status::{FellBack, WayBack};
use serde::{Deserialize, Serialize};

use crate::act::files::{FileError, read_if_there, write_whole};
use crate::act::systemd::UnitSnapshot;
use crate::identity::{Identity, ManifestError};

pub(crate) use offers::Offers;

const LEDGER_FORMAT: u32 = 1;

/// Why the ledger cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// It could not be read or written.
    #[error("use the ledger")]
    File(#[from] FileError),
    /// It is not what this agent wrote.
    #[error("understand the ledger `{}`", path.display())]
    Form {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
    /// It is of another version.
    #[error("the ledger has the form {found}, and this agent understands {LEDGER_FORMAT} only")]
    Format {
        /// The version that it has.
        found: u32,
    },
    /// It does not fit into JSON, which cannot be.
    #[error("write the ledger as JSON")]
    Json(#[source] serde_json::Error),
}

/// Why a manifest is not accepted.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// It is not signed for this cluster, or not what it says.
    #[error("the manifest is not taken")]
    Unverified(#[from] ManifestError),
    /// It is for another node.
    #[error("the manifest is for `{0}`")]
    OtherNode(NodeName),
    /// It is for a machine that had this node's name before, or is to have it.
    #[error("the manifest is for another machine of that name: {0}")]
    OtherMachine(String),
    /// The node is further already.
    #[error("the manifest has generation {offered}, and this node holds {held}")]
    Older {
        /// Its generation.
        offered: u64,
        /// What the node holds.
        held: u64,
    },
    /// The same generation with other content.
    #[error("the manifest has other content than the generation {0} that this node holds")]
    OtherContent(u64),
    /// It could not be written down.
    #[error("write the manifest down")]
    Ledger(#[from] LedgerError),
}

/// What is remembered of one component that the node carries. What a later agent remembers beside this is not an error to
/// the one that comes after it again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its wave.
    pub wave: u32,
    /// The digest of the component as it was last activated.
    pub applied: Option<Digest>,
    /// The process digest that its unit was started with, or has taken up since by a reload.
    pub started: Option<Digest>,
    /// The digest of what its process has taken up and only a restart changes, once it was healthy with that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fixed: Option<Digest>,
    /// A start that was about to be asked for.
    pub intent: Option<Intent>,
    /// Whether the node became a member.
    pub member: bool,
    /// Of which founding of the platform.
    #[serde(default)]
    pub founding: u64,
    /// The founding that it has begun to join, or to lay down, and is not known to be a member of: it may be one all the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joining: Option<u64>,
    /// What was last asked about the node's availability in what it is for.
    #[serde(default)]
    pub asked: Asked,
    /// The process digest with which it was healthy once.
    pub settled: Option<Digest>,
    /// What its data was last replaced by.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<Restored>,
    /// The change of its members that the node has made last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seated: Option<u64>,
}

/// A start that was about to be asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// The process digest of it.
    pub process: Digest,
    /// The invocation that the unit had before.
    pub before: Option<String>,
}

impl Entry {
    /// Tells from what the unit is now whether an intended start took place.
    pub fn resolve(&mut self, unit: &UnitSnapshot) {
        // While the old process is ending, the start may still be to come.
        if unit.state == UnitState::Deactivating {
            return;
        }
        let Some(intent) = self.intent.take() else { return };
        if unit.invocation.is_some() && unit.invocation != intent.before {
            self.has_started(intent.process);
        }
    }

    /// Its unit was started with what `process` is the digest of.
    pub fn has_started(&mut self, process: Digest) {
        (self.started, self.fixed, self.intent) = (Some(process), None, None);
    }

    /// The node has become a member of what it had begun to join, whatever is wanted by now. What was asked for of the member
    /// before means nothing.
    pub fn has_joined(&mut self) {
        let founding = self.joining.take().unwrap_or(self.founding);
        (self.member, self.founding, self.asked) = (true, founding, Asked::Nothing);
    }
}

/// Everything that is remembered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    format_version: u32,
    /// The manifest as it was signed.
    pub manifest: Option<SignedManifest>,
    /// The one that the node was well with before, while that one is on probation, or the node went back from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<SignedManifest>,
    /// That it went back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fell_back: Option<FellBack>,
    /// The one that the node was well with before a change that came in a batch, while it may be recalled to that, or is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<SignedManifest>,
    /// The digest of the unit files that the service manager last read.
    pub units_loaded: Option<Digest>,
    /// What the machine lacks, as it was last measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<Report>,
    /// What the node carries.
    pub components: BTreeMap<ComponentName, Entry>,
}

/// The ledger and its file.
#[derive(Debug)]
pub struct Book {
    path: PathBuf,
    ledger: Ledger,
    manifest: Option<Arc<Manifest>>,
    before: Option<Arc<Manifest>>,
    former: Option<Arc<Manifest>>,
}

impl Book {
    /// Opens the ledger at `path`; a file that is not there yet is an empty one.
    pub fn open(path: &Path, identity: &Identity) -> Result<Self, LedgerError> {
        let empty = Ledger {
            format_version: LEDGER_FORMAT,
            manifest: None,
            preflight: None,
            before: None,
            fell_back: None,
            former: None,
            units_loaded: None,
            components: BTreeMap::new(),
        };
        let ledger = match read_if_there(path)? {
            None => empty,
            Some(text) => serde_json::from_slice(&text)
                .map_err(|source| LedgerError::Form { path: path.to_owned(), source })?,
        };
        if ledger.format_version != LEDGER_FORMAT {
            return Err(LedgerError::Format { found: ledger.format_version });
        }
        // These were verified when they were accepted, maybe by a key that is not trusted any more.
        let [before, former] = [&ledger.before, &ledger.former]
            .map(|signed| serde_json::from_str(&signed.as_ref()?.manifest).ok().map(Arc::new));
        // One that is not trusted any more, or that only another agent understands, is nothing to converge to.
        let manifest = ledger.manifest.as_ref().and_then(|signed| identity.verify(signed).ok());
        let manifest = manifest.map(|manifest| recalled(Arc::new(manifest), former.as_deref()));
        Ok(Self { path: path.to_owned(), ledger, manifest, before, former })
    }

    /// What is remembered.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The manifest that the node converges to: the accepted one, or the one before it where the node went back.
    pub fn manifest(&self) -> Option<&Arc<Manifest>> {
        let before = self.before.as_ref().filter(|_| self.ledger.fell_back.is_some());
        before.or(self.manifest.as_ref())
    }

    /// The generation of the accepted manifest; 0 without one.
    pub fn generation(&self) -> u64 {
        self.ledger.manifest.as_ref().map_or(0, |signed| signed.generation)
    }

    /// What the node was well with before, and what is on probation.
    pub fn probation(&self) -> Option<(Arc<Manifest>, Arc<Manifest>)> {
        let (before, next) = (self.before.as_ref()?, self.manifest.as_ref()?);
        self.ledger.fell_back.is_none().then(|| (Arc::clone(before), Arc::clone(next)))
    }

    /// What the node could be recalled to from the accepted manifest.
    pub fn way_back(&self) -> Option<WayBack> {
        way_back(self.former.as_ref()?, self.manifest.as_ref()?)
    }

    /// What is on probation is good.
    pub fn passed(&mut self) -> Result<(), LedgerError> {
        self.update(|ledger| ledger.before = None)?;
        self.before = None;
        Ok(())
    }

    /// What is on probation is not good: from now on the one before it is what the node converges to.
    pub fn fall_back(&mut self, ill: Ill, log: Vec<String>, at: Timestamp) -> Result<(), LedgerError> {
        let Some((before, next)) = self.probation() else { return Ok(()) };
        let (components, Ill { component: failed, why }) = (changed(&before, &next), ill);
        let fell_back = FellBack { generation: next.generation, components, failed, why, log, at };
        self.update(|ledger| ledger.fell_back = Some(fell_back))
    }

    /// What the node was well with, if that is otherwise in `next`: then `next` is to be tried.
    fn good_before(&self, next: &Manifest) -> Option<(SignedManifest, Arc<Manifest>)> {
        let before = self.ledger.before.as_ref().zip(self.before.as_ref());
        // Also one that is on probation still: the way back from it is a change as well.
        let held =
            self.manifest.as_ref().filter(|held| self.ledger.fell_back.is_none() && self.was_well(held));
        let held = held.and_then(|held| {
            let signed = if held.recall.is_empty() { &self.ledger.manifest } else { &self.ledger.former };
            Some((signed.as_ref()?, held))
        });
        let (signed, known) = before.into_iter().chain(held).find(|(_, known)| is_tried(known, next))?;
        Some((signed.clone(), Arc::clone(known)))
    }

    /// Whether every component of a manifest was healthy on the node, as it is there.
    fn was_well(&self, manifest: &Manifest) -> bool {
        manifest.components.iter().all(|component| {
            let entry = self.ledger.components.get(&component.name);
            entry.is_some_and(|entry| entry.settled.as_ref() == Some(&component.process_digest()))
        })
    }

    /// Takes a manifest, unless it is not for this node, or older than what is held. True if it is a new one. What
    /// the node was well with is kept for as long as this one is on probation.
    pub fn accept(&mut self, signed: SignedManifest, identity: &Identity) -> Result<bool, Refusal> {
        let manifest = identity.verify(&signed)?;
        if manifest.node != identity.node {
            return Err(Refusal::OtherNode(manifest.node));
        }
        if let Some(other) =
            manifest.incarnation.as_ref().filter(|named| **named != identity.incarnation.to_string())
        {
            return Err(Refusal::OtherMachine(other.clone()));
        }
        // One that is held and not understood counts as well: only what is not vouched for any more is as good as none.
        let held = self.ledger.manifest.as_ref().filter(|held| identity.vouch(held).is_ok());
        if let Some(held) = held {
            let offered = signed.generation;
            match judge_offer((held.generation, &held.content), (offered, &signed.content)) {
                Offer::Held if self.manifest.is_some() => return Ok(false),
                Offer::Held | Offer::Newer => {}
                Offer::Older => return Err(Refusal::Older { offered, held: held.generation }),
                Offer::OtherContent => return Err(Refusal::OtherContent(held.generation)),
            }
        }
        self.take_up(signed, manifest)?;
        Ok(true)
    }

    /// Writes a manifest down with the ways back from it.
    fn take_up(&mut self, signed: SignedManifest, manifest: Manifest) -> Result<(), LedgerError> {
        let manifest = recalled(Arc::new(manifest), self.former.as_deref());
        let before = self.good_before(&manifest);
        let (kept, way) = (self.ledger.former.clone().zip(self.former.clone()), self.way_back());
        let kept = kept.filter(|(_, former)| keeps_former(former, way.as_ref(), &manifest));
        let former =
            kept.or_else(|| before.clone().filter(|(_, before)| way_back(before, &manifest).is_some()));
        let ((signed_before, before), (signed_former, former)) = (before.unzip(), former.unzip());
        self.update(|ledger| {
            (ledger.manifest, ledger.fell_back) = (Some(signed), None);
            (ledger.before, ledger.former) = (signed_before, signed_former);
        })?;
        (self.manifest, self.before, self.former) = (Some(manifest), before, former);
        Ok(())
    }

    /// Takes the manifest that is held already under another signature: that of the key which `identity` trusts from now
    /// on. The generation and the content stay, and so does everything that follows from them.
    pub fn resign(&mut self, signed: SignedManifest, identity: &Identity) -> Result<(), Refusal> {
        let manifest = identity.verify(&signed)?;
        if manifest.node != identity.node {
            return Err(Refusal::OtherNode(manifest.node));
        }
        if let Some(held) = &self.ledger.manifest {
            if signed.generation < held.generation {
                return Err(Refusal::Older { offered: signed.generation, held: held.generation });
            }
            if (signed.generation, &signed.content) != (held.generation, &held.content) {
                return Err(Refusal::OtherContent(held.generation));
            }
        }
        self.update(|ledger| ledger.manifest = Some(signed))?;
        self.manifest = Some(recalled(Arc::new(manifest), self.former.as_deref()));
        Ok(())
    }

    /// Changes what is remembered. Nothing is written if nothing changes; nothing is changed if it cannot be written.
    pub fn update(&mut self, change: impl FnOnce(&mut Ledger)) -> Result<(), LedgerError> {
        let mut next = self.ledger.clone();
        change(&mut next);
        if next == self.ledger {
            return Ok(());
        }
        let text = serde_json::to_vec(&next).map_err(LedgerError::Json)?;
        write_whole(&self.path, &text, 0o600)?;
        self.ledger = next;
        Ok(())
    }

    /// Changes what is remembered of one component, if the node carries it.
    pub fn update_entry(
        &mut self,
        component: &ComponentName,
        change: impl FnOnce(&mut Entry),
    ) -> Result<(), LedgerError> {
        self.update(|ledger| {
            if let Some(entry) = ledger.components.get_mut(component) {
                change(entry);
            }
        })
    }
}

#[cfg(test)]
mod tests;
