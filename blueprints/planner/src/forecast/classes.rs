//! Lets a forecast follow one new agent node per group, instead of all of them.
//!
//! New agents of one group have equal inputs and, in a forecast, equal state. While a run only adds machines and starts
//! components, none of them waits for another, so they all take the same steps in the same rounds. That ends as soon as a
//! run changes or removes a node, because the schedule then counts the nodes that serve.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{GroupName, NodeName, Role};

use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;
use crate::plan::{Action, Forecast, Progress, StepReason};

/// The agent nodes of which nothing exists yet, by group and sorted by name. The first of each class represents it.
#[derive(Debug, Clone, Default)]
pub(super) struct NewAgents(Vec<Vec<NodeName>>);

impl NewAgents {
    pub(super) fn find(desired: &Desired, observed: &Observed) -> Self {
        // The majority of a quorum component depends on the number of its instances.
        let renderer = &desired.renderer;
        if renderer
            .names()
            .any(|name| renderer.is_quorum(name) && !renderer.roles(name).contains(&Role::Master))
        {
            return Self::default();
        }

        let existing: BTreeSet<&str> = observed.resources.keys().map(|path| path.name.as_str()).collect();
        let is_new = |name: &NodeName, node: &DesiredNode| {
            !existing.contains(name.as_str())
                && !observed.nodes.contains_key(name)
                && !desired.keys.nodes.contains_key(name)
                && !desired.state.lifecycles().contains_key(name)
                && !desired.state.cordons().contains_key(name)
                && desired.occupant(observed, &node.machine).is_none()
        };
        let mut groups: BTreeMap<&GroupName, Vec<NodeName>> = BTreeMap::new();
        for (name, node) in desired.nodes.iter() {
            if node.role != Role::Master && is_new(name, node) {
                groups.entry(&node.group).or_default().push(name.clone());
            }
        }
        Self(groups.into_values().filter(|class| class.len() > 1).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The nodes that another node represents.
    pub(super) fn represented(&self) -> BTreeSet<NodeName> {
        self.0.iter().flat_map(|class| &class[1..]).cloned().collect()
    }

    /// Finds the classes whose nodes have all joined and have no manifest yet, and removes all nodes but the first from the
    /// cluster. Returns the removed nodes by their representative.
    pub(super) fn fold(
        &mut self,
        desired: &mut Desired,
        observed: &mut Observed,
    ) -> BTreeMap<NodeName, Vec<NodeName>> {
        let has_just_joined = |name: &NodeName| {
            observed.nodes.get(name).is_some_and(|node| node.heartbeat.is_some() && node.published.is_none())
        };
        let joined: Vec<_> = self.0.extract_if(.., |class| class.iter().all(has_just_joined)).collect();

        let mut folded = BTreeMap::new();
        for mut class in joined {
            let representative = class.remove(0);
            for name in &class {
                let node = Arc::make_mut(&mut desired.nodes).remove(name).expect("a new agent is declared");
                Arc::make_mut(&mut desired.resources).remove(&node.machine);
                observed.resources.remove(&node.machine);
                observed.nodes.remove(name);
            }
            folded.insert(representative, class);
        }
        folded
    }
}

/// Whether the forecast converges without a failure, and changes or removes nothing that runs.
pub(super) fn only_adds(forecast: &Forecast) -> bool {
    let adds = |action: &Action, reason: &StepReason| match action {
        Action::Ensure(_)
        | Action::Enroll { .. }
        | Action::Upload { .. }
        | Action::SetMembers { .. }
        | Action::SetPeers { .. } => true,
        Action::Publish { .. } => matches!(
            reason,
            StepReason::ComponentsStarted
                | StepReason::LiveConfigChanged
                | StepReason::NoRestart
                | StepReason::MemberOperation { .. }
        ),
        Action::Remove { .. }
        | Action::Reenroll { .. }
        | Action::EndRestore { .. }
        | Action::Renew { .. }
        | Action::AdvanceKeyRotation { .. }
        | Action::EndReplacement { .. }
        | Action::Decommission { .. } => false,
    };

    forecast.progress == Progress::Converged
        && forecast.rounds.iter().all(|round| {
            round.failures.is_empty()
                && round.deferred.is_empty()
                && round.steps.iter().all(|step| adds(&step.action, &step.reason))
        })
}
