//! The result of examining a node through its provider and over SSH.

use castrum_model::names::NodeName;
use schemars::JsonSchema;
use serde::Serialize;

/// One reason why a node is unreachable or failing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Diagnosis {
    pub node: NodeName,
    pub cause: Cause,
    pub message: String,
    pub hint: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    MachineGone,
    MachineOff,
    SshFailed,
    AddressChanged,
    DiskFull,
    ClockWrong,
    KeyLost,
    CertificateExpired,
    AgentStopped,
    AgentCrashing,
    MastersUnreachable,
    NotProbed,
}
