//! The stages of a machine's boot, and its console output.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::Timestamp;

/// A milestone on the way from a powered-off machine to a node, in order. Virtual machines skip most of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BootStage {
    /// The machine was powered on.
    Power,
    /// The firmware asked for an address.
    Dhcp,
    /// The firmware downloaded iPXE.
    Tftp,
    /// iPXE requested its boot script, or the BMC requested the virtual CD.
    Http,
    /// The imager's kernel was downloaded.
    Kernel,
    /// The imager reported the hardware.
    Imager,
    /// The node image is on the disk and verified.
    ImageWritten,
    /// The installed system runs and has read its cloud-init seed.
    CloudInit,
    /// The node agent reported its status. Castrum adds this stage itself.
    Agent,
}

impl fmt::Display for BootStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Power => "power",
            Self::Dhcp => "DHCP",
            Self::Tftp => "TFTP",
            Self::Http => "HTTP",
            Self::Kernel => "kernel",
            Self::Imager => "imager",
            Self::ImageWritten => "image written",
            Self::CloudInit => "cloud-init",
            Self::Agent => "agent",
        })
    }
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
