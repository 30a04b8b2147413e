//! Words: what is said of what cannot be kept, and what to do about what could be.

use std::collections::BTreeSet;

use castrum_model::names::NodeName;

use super::{Notice, Rule};
use crate::plan::changes::some_of;

/// What a cluster is too small for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Words {
    /// Of components: they are replicated over one master.
    SingleMaster,
    /// Of components: they are replicated over two masters.
    TwoMasters,
    /// Of components: they are replicated over three or four masters.
    FewMasters,
    /// Of components: all masters get what a backup holds.
    Restore,
    /// Of components: everybody leaves what there is for what a backup holds.
    Refounded,
    /// Of a public agent: there is no other.
    SinglePublic,
    /// Of groups: they have one node.
    SingleOfGroup,
}

impl Words {
    pub(super) fn notice(self, subjects: &BTreeSet<String>) -> Notice {
        let many = subjects.len() > 1;
        let names = subjects.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let is = if many { "are" } else { "is" };
        let (rule, text) = match self {
            Self::SingleMaster => {
                (Rule::Quorum, format!("there is a single master: its change interrupts {names}"))
            }
            Self::TwoMasters => (
                Rule::Quorum,
                format!("of two masters both are needed: the change of each interrupts {names}"),
            ),
            Self::FewMasters => {
                let bear = if many { "bear" } else { "bears" };
                let text = format!(
                    "{names} {bear} no further failure while one of the masters is changed; with five masters, {}",
                    if many { "they would" } else { "it would" }
                );
                (Rule::OneMoreFailure, text)
            }
            Self::Restore => (
                Rule::Quorum,
                format!("a restore is laid down on all masters together: {names} {is} away meanwhile"),
            ),
            Self::Refounded => (
                Rule::Quorum,
                format!(
                    "{names} {is} founded from a backup: every node leaves what there is and joins, and what runs is started anew"
                ),
            ),
            Self::SinglePublic => (
                Rule::PublicMinimum,
                format!("{names} is the only public agent: nobody serves while it is changed"),
            ),
            Self::SingleOfGroup if many => (
                Rule::Group,
                format!(
                    "the groups {names} have one node each: what runs only there is away while it is changed"
                ),
            ),
            Self::SingleOfGroup => (
                Rule::Group,
                format!("the group {names} has one node: what runs only there is away while it is changed"),
            ),
        };
        Notice { rule, text }
    }
}

/// What to do so that `rule` holds.
pub(super) fn remedy(rule: Rule, away: &BTreeSet<NodeName>, removes: bool) -> String {
    let serve = if away.len() > 1 { "serve" } else { "serves" };
    match (rule, removes, away.is_empty()) {
        (Rule::PublicMinimum | Rule::Agents, true, false) => format!(
            "remove what is to go only when {} {serve}: declare it as well until then, and apply",
            some_of(away)
        ),
        (Rule::PublicMinimum | Rule::Agents, true, true) => {
            "apply the change first, with what is to go declared as well, and remove it then".to_owned()
        }
        (Rule::Half, ..) => "change fewer of them at once".to_owned(),
        (Rule::Batch, ..) => "change fewer at once, or raise `limits.agentsAtOnce`".to_owned(),
        (_, _, true) => "change one after the other".to_owned(),
        (_, _, false) => {
            format!(
                "bring {} back first, or replace it with `castrum node replace`, and apply then; `castrum status` says what is wrong",
                some_of(away)
            )
        }
    }
}
