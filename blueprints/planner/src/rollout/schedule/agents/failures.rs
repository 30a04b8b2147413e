//! Stops a change from reaching further agents after it has failed on one.

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::status::FellBack;

use super::{Proof, has_got_some, proof_of};
use crate::cluster::nodes::{AgentChange, Prospect, Standing, given_up, how, is_tried_again};
use crate::plan::{CanaryFailure, WaitReason};
use crate::rollout::schedule::{Around, Refusal};

/// An agent that failed.
pub(super) struct Failure<'a> {
    node: &'a NodeName,
    how: How<'a>,
}

enum How<'a> {
    /// It runs again what it ran before.
    WentBack(&'a FellBack),
    /// It goes on with the program before.
    GaveUp,
    /// It was heard last then, and had not been well with the change for long enough.
    FellSilent(Timestamp),
}

/// All agents that failed with what they shall run.
pub(super) fn all<'a>(around: &Around<'a>) -> Vec<Failure<'a>> {
    let agents = around.nodes(|role| role != Role::Master);
    agents.filter_map(|(node, standing)| Some(Failure { node, how: of(around, node, standing)? })).collect()
}

fn of<'a>(around: &Around<'a>, node: &'a NodeName, standing: &Standing<'a>) -> Option<How<'a>> {
    let prospect = around.prospects.get(node)?;
    if let Some(fall) = prospect.failed {
        return Some(How::WentBack(fall));
    }
    if let Some(heard) = standing.heard {
        return given_up(around.desired, heard).map(|_| How::GaveUp);
    }
    // Who was silent before is given nothing, and fails with nothing.
    let last_heard = standing.seen?.heard.as_ref()?.at;
    matches!(proof_of(around, node), Proof::Tried(..)).then_some(How::FellSilent(last_heard))
}

impl Failure<'_> {
    /// Whether another node would be given what this one failed with.
    pub(super) fn stops(&self, around: &Around<'_>, node: &NodeName, prospect: &Prospect<'_>) -> bool {
        // Somebody asked for another try of the one that went back, whatever became of others.
        self.node != node
            && !is_tried_again(around.desired, node, &around.standings[node])
            && match &self.how {
                How::WentBack(fall) => {
                    prospect.differing.iter().any(|name| fall.components.contains_key(*name))
                }
                How::GaveUp => prospect.agent != AgentChange::None,
                How::FellSilent(_) => has_got_some(around, self.node, prospect),
            }
    }

    /// Why others wait for it.
    pub(super) fn refusal(&self, around: &Around<'_>) -> Box<Refusal> {
        let node = self.node;
        let failure = match self.how {
            How::WentBack(_) => CanaryFailure::RolledBack,
            How::GaveUp => CanaryFailure::AgentRolledBack,
            How::FellSilent(_) => CanaryFailure::Unreachable,
        };
        let heard = around.standings[node].heard;
        let silent = || "its agent has been silent since it was given the change".to_owned();
        Box::new(Refusal {
            last_seen: Some(heard.map_or_else(silent, |heard| how(&around.desired.renderer, heard))),
            owed: match self.how {
                How::FellSilent(last_heard) => Some(last_heard),
                How::WentBack(_) | How::GaveUp => None,
            },
            ..*Refusal::new(
                WaitReason::FailedCanary { node: node.clone(), failure },
                !around.hope.is_stuck(node),
            )
        })
    }
}
