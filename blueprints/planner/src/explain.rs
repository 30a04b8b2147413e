//! Explains a wait: how long it has lasted, when it is checked next, and what would end it.

use castrum_model::manifest::FAILING_CHECK_SECONDS;
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::preflight::PREFLIGHT_AGAIN_MS;
use castrum_model::status::Verdict;
use serde::Serialize;

use crate::desired::Desired;
use crate::observed::{Heard, Observed};
use crate::plan::{Blocked, Gate};

/// What is known of a wait beside itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Outlook {
    /// Since when it waits, as far as the node itself knows of it.
    pub since: Timestamp,
    /// When what it waits for was last looked at or heard of, by the installer's clock.
    pub last_seen_at: Option<Timestamp>,
    /// When it is looked at next; `None` where it is told as soon as it happens, or nobody looks any more.
    pub next_check: Option<Timestamp>,
    /// How many seconds a run waits for it before it is debt; `None` where it never is by itself.
    pub patience_seconds: Option<u32>,
    /// What would open the gate, in a sentence.
    pub unblocks: String,
    /// A command that shows more, without the name of the program and the blueprint (`-f`).
    pub command: Option<String>,
}

impl Blocked {
    /// What is known of this wait beside itself.
    pub fn outlook(&self, desired: &Desired, observed: &Observed) -> Outlook {
        let heard = self.node.as_ref().and_then(|node| observed.nodes.get(node)?.heard.as_ref());
        Outlook {
            since: self.since.min(self.own_since(heard).unwrap_or(self.since)),
            last_seen_at: self.last_seen_at(observed, heard),
            next_check: self.next_check(desired, heard),
            patience_seconds: self.patience(desired),
            unblocks: self.unblocks(desired),
            command: self.command(desired),
        }
    }

    /// Since when a node or its component is as it is, by the installer's clock. A mere look knows no better.
    fn own_since(&self, heard: Option<&Heard>) -> Option<Timestamp> {
        let heard = heard?;
        let since = match &self.gate {
            Gate::Checks { component } => heard.status.components.get(component)?.since,
            Gate::Node => heard.status.problem_since?,
            _ => return None,
        };
        Some(heard.by_our_clock(since))
    }

    fn last_seen_at(&self, observed: &Observed, heard: Option<&Heard>) -> Option<Timestamp> {
        match &self.gate {
            Gate::Site { .. } | Gate::Blueprint => None,
            Gate::Resource { .. } | Gate::NextTry { .. } | Gate::Somebody => {
                Some(observed.taken_at).filter(|at| *at > Timestamp(0))
            }
            Gate::Addresses | Gate::Machine => Some(observed.taken_at),
            _ => heard.map(|heard| heard.at),
        }
    }

    /// How many seconds it is waited for before it is debt.
    fn patience(&self, desired: &Desired) -> Option<u32> {
        let limits = &desired.limits;
        match self.gate {
            _ if self.by_debt => None,
            Gate::Checks { .. } | Gate::Manifest { .. } | Gate::Replication { .. } => {
                Some(limits.settle_seconds)
            }
            Gate::Agent { again: true } => Some(limits.silence_seconds),
            Gate::Agent { again: false } => Some(limits.boot_seconds),
            Gate::Availability { .. } => {
                let pinned = self.node.as_ref().and_then(|node| desired.state.cordons().get(node));
                pinned.and_then(|pinned| pinned.patience_seconds).or(Some(limits.drain_seconds))
            }
            _ => None,
        }
    }

    fn next_check(&self, desired: &Desired, heard: Option<&Heard>) -> Option<Timestamp> {
        match &self.gate {
            Gate::NextTry { at } => Some(*at),
            Gate::Checks { component } => next_run(desired, heard?, component),
            Gate::Preflight => {
                let (heard, report) = (heard?, heard?.status.preflight.as_ref()?);
                let age = heard.status.at.since(report.at);
                Some(Timestamp((heard.at.0 + PREFLIGHT_AGAIN_MS).saturating_sub(age)))
            }
            _ => None,
        }
    }

    fn unblocks(&self, desired: &Desired) -> String {
        use Gate::{Addresses, Bundle, Canary, Component, Founding, Members, Program, Resource, Turn};
        match &self.gate {
            Addresses
            | Bundle { .. }
            | Canary { .. }
            | Program
            | Component { .. }
            | Founding { .. }
            | Members { .. }
            | Resource { .. }
            | Turn
                if self.by_debt =>
            {
                "what it waits for is set aside: that to be mended, and another apply".to_owned()
            }
            Gate::NextTry { .. } => "the next try to succeed; it comes by itself".to_owned(),
            Gate::Somebody => "what failed to be mended, and another apply".to_owned(),
            Gate::Site { site } => {
                format!("the site `{site}` to answer: look at its network and credentials, then apply again")
            }
            Gate::Resource { path } => format!("`{path}` to be as it is wanted; it is worked on"),
            Gate::Addresses => "the machines to have their addresses; their place gives them".to_owned(),
            Gate::Machine => "somebody to bring the machine back, or to resume it, at its place".to_owned(),
            Gate::Preflight => "what it lacks to be mended; its agent looks again by itself".to_owned(),
            Gate::Node => "what the node says to be mended there".to_owned(),
            Gate::Agent { .. } => "the agent to reach a master; its log says what hinders it".to_owned(),
            Gate::Bundle { component } => {
                format!("the bundle of {component} to be on some master; the installer brings it there")
            }
            Gate::Program => "the agent to be on some master; the installer brings it there".to_owned(),
            Gate::Component { component } => {
                format!("{component} to become healthy; nothing is to be done here")
            }
            Gate::Founding { component } => format!("the node that founds {component} to have done so"),
            Gate::Members { component } => {
                format!("the members of {component} to be changed; that goes on by itself, one by one")
            }
            Gate::Turn => "the nodes before it to be healthy after their change".to_owned(),
            Gate::Canary { node } => format!("{node} to be well with the change; its health is watched"),
            Gate::Replication { node, component, check } => {
                format!("what the check {check} of {component} finds on {node} to be mended there")
            }
            Gate::FellBack { .. } => {
                "what was not well to be mended in the blueprint, or where it lies, and another apply; the same is tried \
                 again with `--retry`"
                    .to_owned()
            }
            Gate::Manifest { generation } => {
                format!("the agent to fetch generation {generation}; its log says what hinders it")
            }
            Gate::Checks { component } if desired.renderer.has_process(component) => {
                format!("the checks of {component} to be ok; its log says why they are not")
            }
            Gate::Checks { component } => format!("the checks of {component} to be ok"),
            Gate::Availability { workload: Some(1..) } => {
                "the tasks on the node to end; those of services begin elsewhere, if there is room".to_owned()
            }
            Gate::Availability { .. } => {
                "a master to answer the node's agent; its log says what hinders it".to_owned()
            }
            Gate::Blueprint => "the blueprint to declare what there is".to_owned(),
        }
    }

    fn command(&self, desired: &Desired) -> Option<String> {
        let node = self.node.as_ref();
        match &self.gate {
            Gate::Checks { component } if !desired.renderer.has_process(component) => {
                Some("get checks".to_owned())
            }
            Gate::Checks { component } => node.map(|node| format!("node logs {node} {component}")),
            Gate::Agent { .. }
            | Gate::FellBack { .. }
            | Gate::Node
            | Gate::Manifest { .. }
            | Gate::Availability { .. } => node.map(|node| format!("node logs {node} agent")),
            Gate::Component { component } => Some(format!("explain wait {component}")),
            Gate::Canary { node } => Some(format!("explain wait {node}")),
            Gate::Replication { component, .. } if !desired.renderer.has_process(component) => {
                Some("get checks".to_owned())
            }
            Gate::Replication { node, component, .. } => Some(format!("node logs {node} {component}")),
            Gate::Preflight => node.map(|node| format!("preflight {node}")),
            Gate::Somebody => Some("get resources".to_owned()),
            _ => None,
        }
    }
}

/// When the first of a component's checks that are not ok is run again, by the installer's clock.
fn next_run(desired: &Desired, heard: &Heard, component: &ComponentName) -> Option<Timestamp> {
    let status = heard.status.components.get(component)?;
    let every = desired.renderer.check_intervals(component);
    let ill = |(check, result): &(&String, &castrum_model::status::CheckResult)| {
        result.verdict != Verdict::Ok && desired.renderer.is_of_health(component, check)
    };
    let awaited = status.checks.iter().filter(ill);
    let due = |(name, result): (&String, &castrum_model::status::CheckResult)| {
        // What is not ok is looked at more often than what is; this is the latest.
        let ahead = u64::from(FAILING_CHECK_SECONDS.min(*every.get(name.as_str())?)) * 1000;
        let age = heard.status.at.since(result.at);
        Some(Timestamp((heard.at.0 + ahead).saturating_sub(age)))
    };
    awaited.filter_map(due).min()
}
