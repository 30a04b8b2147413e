//! Identifiers of steps, and of the objects that waits and failures are about.

use std::fmt;

use castrum_model::availability::DecommissionStep;
use castrum_model::keys::RotationStage;
use castrum_model::names::{ComponentName, NodeName, ReleaseName, ResourcePath, SiteName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Identifies a step. The same step has the same id in every round.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum StepId {
    Ensure { path: ResourcePath },
    Remove { path: ResourcePath },
    Enroll { node: NodeName },
    Reenroll { node: NodeName },
    Upload { node: NodeName },
    SetMembers { component: ComponentName, serial: u64 },
    SetPeers { previous: u64 },
    EndRestore { component: ComponentName },
    Renew { node: NodeName },
    AdvanceKeyRotation { from: RotationStage },
    EndReplacement { node: NodeName },
    Decommission { node: NodeName, stage: DecommissionStep },
    Publish { node: NodeName, generation: u64 },

    // The engine runs these before it plans.
    CheckPackages,
    ResolvePackages,
    BuildBundles,
    Transfer { label: String },

    // The software layer.
    ResolveImages,
    BuildImage { name: String },
    PushImage { name: String },
    Release { name: ReleaseName, action: ReleaseAction },
}

impl StepId {
    /// The node that the step acts on. For a step on a machine, the node that runs on the machine.
    pub fn node(&self) -> Option<NodeName> {
        match self {
            Self::Ensure { path } | Self::Remove { path } => path.node(),
            Self::Enroll { node }
            | Self::Reenroll { node }
            | Self::Upload { node }
            | Self::Renew { node }
            | Self::EndReplacement { node }
            | Self::Decommission { node, .. }
            | Self::Publish { node, .. } => Some(node.clone()),
            _ => None,
        }
    }

    pub fn component(&self) -> Option<&ComponentName> {
        match self {
            Self::SetMembers { component, .. } | Self::EndRestore { component } => Some(component),
            _ => None,
        }
    }

    /// Describes the step, with `nodes` in place of the node name, so that one line can cover many nodes.
    pub fn describe(&self, nodes: &str) -> String {
        match self {
            Self::Ensure { path } => format!("ensure {}", describe_path(path, nodes)),
            Self::Remove { path } => format!("remove {}", describe_path(path, nodes)),
            Self::Enroll { .. } => format!("enroll {nodes}"),
            Self::Reenroll { .. } => format!("re-enroll {nodes}"),
            Self::Upload { .. } => format!("upload to {nodes}"),
            Self::SetMembers { component, serial } => format!("record members of {component}@{serial}"),
            Self::SetPeers { .. } => "record WireGuard peers".to_owned(),
            Self::EndRestore { component } => format!("end restore of {component}"),
            Self::Renew { .. } => format!("renew certificate of {nodes}"),
            Self::AdvanceKeyRotation { from } => format!("advance key rotation from {from}"),
            Self::EndReplacement { .. } => format!("end replacement of {nodes}"),
            Self::Decommission { stage, .. } => match stage {
                DecommissionStep::Cordon => format!("cordon {nodes}"),
                DecommissionStep::Drain => format!("drain {nodes}"),
                DecommissionStep::Force => format!("force-remove {nodes}"),
                DecommissionStep::Cancel => format!("keep {nodes}"),
            },
            Self::Publish { generation, .. } => format!("publish {nodes}@{generation}"),
            Self::CheckPackages => "check for newer packages".to_owned(),
            Self::ResolvePackages => "resolve packages".to_owned(),
            Self::BuildBundles => "fetch and bundle components".to_owned(),
            Self::Transfer { label } => label.clone(),
            Self::ResolveImages => "resolve the packages of images".to_owned(),
            Self::BuildImage { name } => format!("build image {name}"),
            Self::PushImage { name } => format!("push image {name}"),
            Self::Release { name, action } => format!("{} {name}", action.as_str()),
        }
    }
}

impl fmt::Display for StepId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(self.node().as_ref().map_or("", NodeName::as_str)))
    }
}

/// The object that a wait or a failure is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Subject {
    Step { step: StepId },
    Resource { path: ResourcePath },
    Site { site: SiteName },
    Node { node: NodeName },
    Agent { node: NodeName },
    AgentUpdate { node: NodeName },
    Preflight { node: NodeName },
    Component { component: ComponentName, node: NodeName },
    Change { node: NodeName },
    Replacement { node: NodeName },
    Workload { node: NodeName },
    Keys { node: NodeName },
    Members { component: ComponentName },
    Restore { component: ComponentName },
    Certificates,
    Software,
}

impl Subject {
    /// The node that the subject is about. For a machine, the node that runs on the machine.
    pub fn node(&self) -> Option<NodeName> {
        match self {
            Self::Step { step } => step.node(),
            Self::Resource { path } => path.node(),
            Self::Node { node }
            | Self::Agent { node }
            | Self::AgentUpdate { node }
            | Self::Preflight { node }
            | Self::Component { node, .. }
            | Self::Change { node }
            | Self::Replacement { node }
            | Self::Workload { node }
            | Self::Keys { node } => Some(node.clone()),
            Self::Site { .. }
            | Self::Members { .. }
            | Self::Restore { .. }
            | Self::Certificates
            | Self::Software => None,
        }
    }

    pub fn component(&self) -> Option<&ComponentName> {
        match self {
            Self::Step { step } => step.component(),
            Self::Component { component, .. } | Self::Members { component } | Self::Restore { component } => {
                Some(component)
            }
            _ => None,
        }
    }

    pub fn resource(&self) -> Option<&ResourcePath> {
        match self {
            Self::Resource { path }
            | Self::Step { step: StepId::Ensure { path } | StepId::Remove { path } } => Some(path),
            _ => None,
        }
    }

    /// Describes the subject, with `nodes` in place of the node name, so that one line can cover many nodes.
    pub fn describe(&self, nodes: &str) -> String {
        match self {
            Self::Step { step } => step.describe(nodes),
            Self::Resource { path } => describe_path(path, nodes),
            Self::Site { site } => format!("site {site}"),
            Self::Node { .. } => nodes.to_owned(),
            Self::Agent { .. } => format!("node {nodes}"),
            Self::AgentUpdate { .. } => format!("agent of {nodes}"),
            Self::Preflight { .. } => format!("preflight of {nodes}"),
            Self::Component { component, .. } => format!("{component} on {nodes}"),
            Self::Change { .. } => format!("change of {nodes}"),
            Self::Replacement { .. } => format!("replacement of {nodes}"),
            Self::Workload { .. } => format!("workload on {nodes}"),
            Self::Keys { .. } => format!("keys of {nodes}"),
            Self::Members { component } => format!("members of {component}"),
            Self::Restore { component } => format!("restore of {component}"),
            Self::Certificates => "certificates".to_owned(),
            Self::Software => "software".to_owned(),
        }
    }
}

impl From<StepId> for Subject {
    fn from(step: StepId) -> Self {
        Self::Step { step }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.describe(self.node().as_ref().map_or("", NodeName::as_str)))
    }
}

fn describe_path(path: &ResourcePath, nodes: &str) -> String {
    path.node().map_or_else(|| path.to_string(), |_| format!("{}/{}/{nodes}", path.site, path.kind))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ReleaseAction {
    Install,
    Upgrade,
    /// Upgrades a release whose records a tenant could have written, and replaces those records.
    Adopt,
    /// Deploys an unchanged release again, because objects are missing or edited, or its last operation did not succeed.
    Repair,
    Uninstall,
}

impl ReleaseAction {
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
