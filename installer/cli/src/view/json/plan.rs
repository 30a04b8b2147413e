//! Plans and upgrades.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_engine::ops::{BaseRevision, BilledItem};
use castrum_model::availability::DecommissionStep;
use castrum_model::keys::RotationStage;
use castrum_model::manifest::Blob;
use castrum_model::membership::MemberList;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, SiteName};
use castrum_model::preflight::PreflightFailure;
use castrum_model::resource::{ResourceSpec, UnobservedSite};
use castrum_planner::change::{Change, MachineChange};
use castrum_planner::data_loss::DataLossPlan;
use castrum_planner::diff::ObjectChange;
use castrum_planner::plan::{Blocked, FailureArea, PlanFailure, Progress, StepId, StepReason, WithText};
use castrum_planner::safety::{DisruptionWarning, Violation};
use castrum_planner::software::SoftwarePlan;
use castrum_planner::volume_moves::PlannedMove;
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Changes<'a> {
    /// The changes to components.
    pub changes: &'a [Change],
    pub machines: &'a [MachineChange],
    pub infrastructure: &'a [ObjectChange],
    /// What the clouds will bill for the new resources.
    pub billed: &'a [BilledItem],
    /// Consequences that no step shows: the terms that a run accepts, and the ports that it closes.
    pub notes: Vec<String>,
    pub disruption: Disruption<'a>,
    pub software: &'a SoftwarePlan,
}

#[derive(Serialize, JsonSchema)]
pub struct ComponentUpgrade<'a> {
    pub component: &'a ComponentName,
    pub package: &'a str,
    pub from: Option<&'a str>,
    pub to: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
pub struct SoftwareUpgrade<'a> {
    /// The release or the container image.
    pub name: &'a str,
    pub package: &'a str,
    pub from: Option<&'a str>,
    pub to: Option<&'a str>,
}

#[derive(Serialize, JsonSchema)]
pub struct ImageUpgrade<'a> {
    pub site: &'a SiteName,
    pub os: &'a str,
    pub from: &'a str,
    pub to: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Upgrade<'a> {
    pub packages: Vec<ComponentUpgrade<'a>>,
    pub software_packages: Vec<SoftwareUpgrade<'a>>,
    pub images: Vec<ImageUpgrade<'a>>,
    pub replaced: &'a BTreeSet<NodeName>,
    #[serde(flatten)]
    pub changes: Changes<'a>,
}

#[derive(Serialize, JsonSchema)]
pub struct DescribedViolation<'a> {
    pub message: String,
    #[serde(flatten)]
    pub violation: &'a Violation,
}

#[derive(Serialize, JsonSchema)]
pub struct Disruption<'a> {
    pub safe: bool,
    pub points_checked: usize,
    pub warnings: &'a [DisruptionWarning],
    pub violations: Vec<DescribedViolation<'a>>,
}

/// Steps that run concurrently.
#[derive(Serialize, JsonSchema)]
pub struct Round<'a> {
    pub steps: Vec<Step<'a>>,
    pub blocked: &'a [Blocked],
    pub failures: &'a [PlanFailure],
}

/// Counts of resources, of nodes (`join` and `reconfigure`) and of components (`start`).
#[derive(Serialize, JsonSchema)]
pub struct PlanSummary {
    pub create: usize,
    pub change: usize,
    pub remove: usize,
    pub join: usize,
    pub start: usize,
    pub reconfigure: usize,
    pub upload_bytes: u64,
}

#[derive(Serialize, JsonSchema)]
pub struct Plan<'a> {
    pub progress: Progress,
    /// `false` if the rollout is too long to preview. `rounds` and `summary` then cover only its beginning.
    pub complete: bool,
    pub rounds: Vec<Round<'a>>,
    pub volume_moves: &'a [PlannedMove],
    pub data_loss: &'a DataLossPlan,
    pub unobserved: &'a [UnobservedSite],
    pub clocks: Vec<PreflightFailure>,
    pub summary: PlanSummary,
    #[serde(flatten)]
    pub changes: Changes<'a>,
    /// The lines of the edit, if the command edits the blueprint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blueprint_diff: Option<Vec<&'a str>>,
    /// The Git revision that `--base` has compared the blueprint with. Such a plan cannot be applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<&'a BaseRevision>,
}

/// The fields that depend on the kind of a step.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum StepDetail<'a> {
    Ensure {
        resource: &'a ResourcePath,
        spec: &'a ResourceSpec,
    },
    Remove {
        resource: &'a ResourcePath,
    },
    Connect {
        address: IpAddr,
    },
    Upload {
        blobs: &'a [Blob],
    },
    RotateKeys {
        from: RotationStage,
    },
    SetMembers {
        component: &'a ComponentName,
        member_list: &'a MemberList,
    },
    /// Records the WireGuard peers. `active` tells whether the tunnel carries the traffic afterwards.
    SetPeers {
        nodes: usize,
        active: bool,
    },
    EndRestore {
        component: &'a ComponentName,
        restore: &'a str,
    },
    EndReplacement {
        node: &'a NodeName,
    },
    Decommission {
        node: &'a NodeName,
        stage: DecommissionStep,
    },
    Publish {
        generation: u64,
        content: &'a Digest,
        starts: Vec<ComponentName>,
        #[serde(skip_serializing_if = "Option::is_none")]
        agent: Option<AgentChange<'a>>,
    },
}

#[derive(Serialize, JsonSchema)]
pub struct AgentChange<'a> {
    pub before: Digest,
    pub after: &'a Digest,
}

#[derive(Serialize, JsonSchema)]
pub struct Step<'a> {
    pub id: WithText<'a, StepId>,
    /// `add`, `change` or `remove`.
    pub change: &'a str,
    pub reason: WithText<'a, StepReason>,
    pub node: Option<NodeName>,
    pub area: FailureArea,
    pub detail: StepDetail<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<&'a str>,
}
