//! The imager's errors. The provider adds the host and the stage.

use std::fmt::Display;

use castrum_imager::ArgumentError;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to {action}: {cause}")]
    Failed { action: String, cause: String },
    #[error(transparent)]
    Argument(#[from] ArgumentError),
    #[error("no network interface has the address {mac} (found: {found}); check `bootMac`")]
    NoInterface { mac: String, found: String },
    #[error("the network interface {0} has no link; check the cable and the switch port")]
    NoLink(String),
    #[error(
        "no DHCP answer on {interface} ({cause}); check the DHCP server and the VLAN, or set `network.address`"
    )]
    NoLease { interface: String, cause: String },
    #[error("stopped by the provider: {0}")]
    Aborted(String),
    #[error("the host has no disk `{0}`")]
    UnknownDisk(String),
    #[error(
        "disk {disk} has {bytes}-byte sectors, but only 512 and 4096 are supported; select another `rootDisk`"
    )]
    SectorSize { disk: String, bytes: u64 },
    #[error("the root disk has 4096-byte sectors, but {0}; change that, or select another `rootDisk`")]
    NeedsSmallSectors(&'static str),
    #[error(
        "disk {disk} is too small: it has {has} MiB and the image needs {needs} MiB; select another `rootDisk`"
    )]
    TooSmall { disk: String, has: u64, needs: u64 },
    #[error("the image {0}; use a whole-disk image with a GUID partition table (GPT) and 512-byte sectors")]
    UnsupportedImage(&'static str),
    #[error("the image is corrupt: {0}")]
    CorruptImage(String),
    #[error("the provider sent {0}")]
    Protocol(&'static str),
    #[error("disk {disk} still holds data near byte {offset} after it was erased; the disk may be faulty")]
    NotErased { disk: String, offset: u64 },
}

pub trait Context<T> {
    /// `action` completes "failed to".
    fn context(self, action: impl Display) -> Result<T, Error>;
}

impl<T, E: Display> Context<T> for Result<T, E> {
    fn context(self, action: impl Display) -> Result<T, Error> {
        self.map_err(|cause| Error::Failed { action: action.to_string(), cause: cause.to_string() })
    }
}
