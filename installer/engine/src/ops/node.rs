//! Operations on one node.

pub(super) mod availability;
pub(super) mod console;
pub(super) mod power;
pub(super) mod replace;
