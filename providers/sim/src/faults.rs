//! Faults of a running node: of its network, its disk and its clock, and in what it serves to other nodes.

/// The faults injected into one node. The default is none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
pub struct NodeFaults {
    /// Inbound connections fail, so the node serves no blobs and no requests.
    pub unreachable: bool,
    /// Outbound connections fail, so the node fetches no blobs or manifests. Its status is visible only to
    /// callers that connect to it.
    pub cut_off: bool,
    /// Writes to the node's disk fail.
    pub disk_full: bool,
    /// The node serves corrupt blobs and superseded manifests.
    pub serves_bad_data: bool,
    /// How far the node's clock is ahead, in milliseconds.
    pub clock_ms: i64,
}

/// The error message for a full disk.
pub(crate) const DISK_FULL: &str = "simulated: no space left on the device";
