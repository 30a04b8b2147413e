//! The stages of a machine's boot, and its console output.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::Timestamp;

/// A milestone on the way from a powered-off machine to a node, in order. Virtual machines skip most of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(derive_more::Display)]
pub enum BootStage {
    /// The machine was powered on.
    #[display("power")]
    Power,
    /// The firmware asked for an address.
    #[display("DHCP")]
    Dhcp,
    /// The firmware downloaded iPXE.
    #[display("TFTP")]
    Tftp,
    /// iPXE requested its boot script, or the BMC requested the virtual CD.
    #[display("HTTP")]
    Http,
    /// The imager's kernel was downloaded.
    #[display("kernel")]
    Kernel,
    /// The imager reported the hardware.
    #[display("imager")]
    Imager,
    /// The node image is on the disk and verified.
    #[display("image written")]
    ImageWritten,
    /// The installed system runs and has read its cloud-init seed.
    #[display("cloud-init")]
    CloudInit,
    /// The node agent reported its status. Castrum adds this stage itself.
    #[display("agent")]
    Agent,
}

/// One stage of a boot, and when the machine reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StageTime {
    pub stage: BootStage,
    /// `None` if the machine has not reached the stage.
    pub at: Option<Timestamp>,
}

/// What a provider knows about the latest boot of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BootLog {
    /// The stages that apply to this machine and that the provider can observe, in order.
    pub stages: Vec<StageTime>,
    /// The most recent console output, oldest line first, without terminal control sequences.
    pub console: Vec<String>,
}

/// How far a node's latest boot got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BootDiagnosis {
    /// The provider's stages, followed by [`BootStage::Agent`].
    pub stages: Vec<StageTime>,
    /// The stage that the machine should have reached next; `None` if the boot is complete.
    pub stopped_at: Option<BootStage>,
    /// The usual causes of a boot that stops at that stage.
    pub hint: Option<String>,
    /// The last lines of the console, oldest first.
    pub console: Vec<String>,
}
