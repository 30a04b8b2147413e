//! Plan: what to do next, what is not being done, and why. Pure, and the same for the same input.
//!
//! ```text
//! plan(desired, observed, now) -> Plan { steps, blocked, debt, wake_at }
//!
//!   resources ──▶ machines that exist ──▶ agents that are heard ──▶ bundles in the depot ──▶ components, wave by wave
//!       │                 │                        │                        │                        │
//!     Ensure            Enroll                (awaited)                   Fill                 Found, Publish
//! ```
//!
//! There is no graph of unknowns: what cannot be known yet is [`Blocked`] this round, and the next round sees more. A
//! node that does not come is [`Debt`]: it is shown, and it does not hold up the others.

mod availability;
mod changes;
mod charters;
mod components;
mod contents;
mod crash_loops;
mod depot;
mod destroy;
mod draft;
mod forecast;
mod hope;
mod intended;
mod keys;
mod leaving;
mod masters;
mod newcomers;
mod nodes;
mod preflight;
mod proof;
mod recover;
mod replacing;
mod resources;
mod restores;
mod surplus;
mod survey;
mod told;
mod wait;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::availability::Leave;
use castrum_model::charter::Charter;
use castrum_model::keys::Stage;
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, ResourcePath, Timestamp};
use castrum_model::resource::ResourceSpec;
use serde::{Deserialize, Serialize};

use crate::desired::Desired;
use crate::observed::Observed;

pub use charters::members_missed;
pub use destroy::plan_destroy;
pub use forecast::{Forecast, Foreseen, forecast, foresee};
pub(crate) use intended::intended;
pub use masters::{OtherMasters, masters_to_pin};
pub use proof::{Breach, Notice, Proof, Rule, prove};
pub use recover::{forecast_recover, plan_recover};
pub use told::failures_told;
pub use wait::{Blocked, Gate, Outlook, Waiting};

/// What to do next, and what is not being done.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[must_use]
pub struct Plan {
    /// What can be done now, all of it at once.
    pub steps: Vec<Step>,
    /// What cannot be done yet, and what it waits for.
    pub blocked: Vec<Blocked>,
    /// What has been waited for long enough, and is set aside.
    pub debt: Vec<Debt>,
    /// Changes whose turn nothing in this run can bring.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<Withheld>,
    /// When waiting turns into debt or a failed step may be tried again; look again then at the latest.
    pub wake_at: Option<Timestamp>,
}

/// A change of a node whose turn nothing in this run can bring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withheld {
    /// The node.
    pub node: NodeName,
    /// What runs on it and would be otherwise.
    pub differing: BTreeSet<ComponentName>,
}

/// How far a plan's cluster is from what is desired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Progress {
    /// Nothing is left to do and everything is healthy.
    Converged,
    /// Nothing is left that could be done, but something is set aside.
    Partial,
    /// There are steps, or something is awaited.
    Pending,
}

impl Plan {
    /// How far the cluster is.
    pub fn progress(&self) -> Progress {
        if !self.steps.is_empty() || self.blocked.iter().any(|blocked| !blocked.by_debt) {
            Progress::Pending
        } else if self.debt.is_empty() && self.blocked.is_empty() {
            Progress::Converged
        } else {
            Progress::Partial
        }
    }
}

/// One thing to do. It is plain data: nothing is left to choose when it is done.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// Names the step; the same step of a later plan has the same id.
    pub id: String,
    /// What is done.
    pub action: Action,
    /// Why, in a few words.
    pub reason: String,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum Action {
    /// Make a resource, or change it.
    Ensure(EnsureStep),
    /// Remove a resource.
    Remove {
        /// Which.
        path: ResourcePath,
    },
    /// Bring the agent to a machine over SSH and admit it.
    Enroll {
        /// The node.
        node: NodeName,
        /// Where its machine is reached.
        address: IpAddr,
    },
    /// Admit a node anew that joined with a keyring which was lost.
    Readmit {
        /// The node.
        node: NodeName,
        /// Where its machine is reached.
        address: IpAddr,
    },
    /// Put bundles into the depot of a master.
    Fill {
        /// The master.
        node: NodeName,
        /// What it lacks, in boot order.
        blobs: Vec<Blob>,
    },
    /// Pin the node that founds a component's membership, before it is asked to.
    Found {
        /// The component.
        component: ComponentName,
        /// The node.
        node: NodeName,
        /// The founder through which nobody joins any more, in whose place it is from now on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        instead_of: Option<NodeName>,
    },
    /// Write down who the members of a component are, and what one of them is asked to change of that.
    Charter {
        /// The component.
        component: ComponentName,
        /// The members and the change.
        charter: Charter,
    },
    /// Forget a restore that is laid down on every node.
    EndRestore {
        /// The component.
        component: ComponentName,
        /// Which restore.
        id: String,
    },
    /// Begin a restore anew, since whoever has founded from it is away, and with it what it has founded.
    RestoreAgain {
        /// The component.
        component: ComponentName,
        /// Which restore.
        id: String,
    },
    /// Sign another certificate for a node's key. The node gets it with its next manifest.
    Renew {
        /// The node.
        node: NodeName,
        /// The address that others reach it at.
        address: IpAddr,
    },
    /// Take the rotation of the cluster's keys one stage further.
    TurnKeys {
        /// The stage that everybody has reached.
        from: Stage,
    },
    /// Forget that a node's machine is to be replaced: it is gone.
    EndReplacement {
        /// The node.
        node: NodeName,
    },
    /// Let a master see off a node that leaves for good.
    Leave {
        /// The node.
        node: NodeName,
        /// How far.
        leave: Leave,
    },
    /// Give a node its next manifest.
    Publish {
        /// The manifest, whole.
        manifest: Arc<Manifest>,
        /// Its content.
        content: Digest,
    },
}

/// Make a resource, or change it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EnsureStep {
    /// Which.
    pub path: ResourcePath,
    /// As what.
    pub spec: ResourceSpec,
    /// Whether it is new.
    pub create: bool,
    /// Whether a new machine is told by boot data how to join.
    pub joins: bool,
}

/// Something that is set aside until somebody looks at it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Debt {
    /// What: a node or a resource.
    pub subject: String,
    /// Why.
    pub reason: String,
    /// Since when the trouble has lasted.
    pub since: Timestamp,
    /// What part of the work it is in.
    pub area: Area,
}

/// A part of the work, for exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Area {
    /// What is refused because it could cost the quorum.
    Safety,
    /// What machines must have before anything is laid down on them.
    Preflight,
    /// Making machines and networks.
    Infrastructure,
    /// Booting machines and admitting agents.
    Boot,
    /// Changing what runs: a check that must be ok for that is not.
    Health,
    /// Laying down components.
    Platform,
}

/// Plans the next round. Linear in nodes.
pub fn plan(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Plan, RenderError> {
    Planner { rendered: contents::RenderCache::default() }.plan(desired, observed, now)
}

/// Plans round after round, and keeps what it rendered as long as it stays the same. The plans are those of [`plan`].
#[derive(Debug)]
pub struct Planner {
    rendered: contents::RenderCache,
}

impl Default for Planner {
    fn default() -> Self {
        Self { rendered: contents::RenderCache::for_many() }
    }
}

impl Planner {
    /// Plans the next round.
    pub fn plan(
        &mut self,
        desired: &Desired,
        observed: &Observed,
        now: Timestamp,
    ) -> Result<Plan, RenderError> {
        let desired = &*desired.as_seen(observed);
        let mut draft = draft::Draft::new(desired, observed, now);
        resources::plan(&mut draft);
        let leave = surplus::plan(&mut draft);
        let standings = nodes::plan(&mut draft);
        keys::renew(&mut draft, &standings);
        let depot = depot::plan(&mut draft, &standings);
        components::plan(&mut draft, (&standings, depot, &leave), &mut self.rendered)?;
        draft.end_vain_waits();
        let plan = draft.finish();
        Ok(match &desired.only {
            Some(node) => availability::only(plan, (node, &desired.agent)),
            None => plan,
        })
    }
}

/// How the reason of a step begins that recalls a node.
pub const RECALLED: &str = "it goes back to what it ran before";

impl Action {
    /// The node that the step concerns, if it is one.
    pub fn node(&self) -> Option<NodeName> {
        match self {
            Self::Ensure(EnsureStep { path, .. }) | Self::Remove { path } => {
                (path.kind == ResourceKind::Machine).then(|| path.name.parse().ok()).flatten()
            }
            Self::Enroll { node, .. }
            | Self::Readmit { node, .. }
            | Self::Fill { node, .. }
            | Self::Renew { node, .. }
            | Self::Found { node, .. }
            | Self::EndReplacement { node }
            | Self::Leave { node, .. } => Some(node.clone()),
            Self::Publish { manifest, .. } => Some(manifest.node.clone()),
            Self::Charter { .. }
            | Self::EndRestore { .. }
            | Self::RestoreAgain { .. }
            | Self::TurnKeys { .. } => None,
        }
    }

    /// The part of the work that the step belongs to.
    pub fn area(&self) -> Area {
        match self {
            Self::Ensure(_) | Self::Remove { .. } | Self::EndReplacement { .. } => Area::Infrastructure,
            Self::Enroll { .. } | Self::Readmit { .. } => Area::Boot,
            Self::Fill { .. }
            | Self::Found { .. }
            | Self::Charter { .. }
            | Self::EndRestore { .. }
            | Self::RestoreAgain { .. }
            | Self::Renew { .. }
            | Self::TurnKeys { .. }
            | Self::Leave { .. }
            | Self::Publish { .. } => Area::Platform,
        }
    }
}
