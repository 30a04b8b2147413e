//! Runs, and what they wait for.

use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::explain::WaitExplanation;
use castrum_planner::plan::{Condition, Subject, WaitReason, WithText};
use schemars::JsonSchema;
use serde::Serialize;

use super::status::Cluster;
use crate::view::logs::Log;

#[derive(Serialize, JsonSchema)]
pub struct Wait<'a> {
    pub subject: WithText<'a, Subject>,
    pub node: Option<&'a NodeName>,
    pub condition: &'a Condition,
    pub waits_for: WithText<'a, WaitReason>,
    pub last_seen: &'a str,
    pub stalled: bool,
    pub needs_apply: bool,
    #[serde(flatten)]
    pub explanation: WaitExplanation,
    pub log: Option<Log<'a>>,
}

#[derive(Serialize, JsonSchema)]
pub struct Waits<'a> {
    pub cluster: Cluster<'a>,
    pub now: Timestamp,
    /// Whether a run is in progress.
    pub run: bool,
    pub steps: usize,
    pub waits: Vec<Wait<'a>>,
}

#[derive(Serialize, JsonSchema)]
#[serde(tag = "event")]
pub enum WatchEvent<'a> {
    #[serde(rename = "watch-action")]
    Action,
    /// `status` is `firing` or `resolved`.
    #[serde(rename = "watch-alert")]
    Alert { alert: &'a str, status: &'a str },
}

#[derive(Serialize, JsonSchema)]
pub struct WatchReport<'a> {
    pub at: Timestamp,
    pub message: &'a str,
    #[serde(flatten)]
    pub event: WatchEvent<'a>,
}
