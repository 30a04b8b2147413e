//! Hooks: the operator's shell commands that run on a node before and after it changes.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::NodeName;

/// The hooks of a group. Each runs as root with `sh -eu`.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    pub before: Option<String>,
    pub after: Option<String>,
    /// The time limit of each hook.
    pub timeout_seconds: u32,
}

/// When a hook runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum HookStage {
    Before,
    After,
}

/// One run of a hook.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HookRun {
    pub stage: HookStage,
    pub script: String,
    pub timeout_seconds: u32,
    /// What happens to the node: `update`, `rollback`, `replace` or `remove`.
    pub change: String,
    /// The names of the components that change, separated by spaces.
    pub components: String,
}

impl Hooks {
    /// A run of the hook for `stage`; `None` if there is no such hook.
    pub fn run(&self, stage: HookStage, change: &str, components: &str) -> Option<HookRun> {
        let script = match stage {
            HookStage::Before => self.before.clone(),
            HookStage::After => self.after.clone(),
        }?;
        let change = change.to_owned();
        let components = components.to_owned();
        Some(HookRun { stage, script, timeout_seconds: self.timeout_seconds, change, components })
    }
}

impl HookRun {
    /// The environment variables of the script.
    pub fn environment(&self, node: &NodeName) -> [(&'static str, String); 4] {
        [
            ("CASTRUM_NODE", node.to_string()),
            ("CASTRUM_HOOK", self.stage.to_string()),
            ("CASTRUM_CHANGE", self.change.clone()),
            ("CASTRUM_COMPONENTS", self.components.clone()),
        ]
    }
}
