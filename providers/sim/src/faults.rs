//! Faults of a running node: of its network, its disk and its clock, and in what it serves to other nodes.

/// What is wrong with a node. By default nothing is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each can be wrong beside any other")]
pub struct Trouble {
    /// Nobody reaches it: it hands out nothing, and takes no calls.
    pub unreachable: bool,
    /// It reaches nobody: it fetches nothing and hears of no manifest, and only who reaches it hears of it.
    pub cut_off: bool,
    /// Nothing more can be written to its disk.
    pub disk_full: bool,
    /// It serves wrong bytes, and manifests that were replaced since.
    pub lies: bool,
    /// How many milliseconds its clock is ahead.
    pub clock_ms: i64,
}

/// How that is said.
pub(crate) const DISK_FULL: &str = "simulated: no space left on the device";
