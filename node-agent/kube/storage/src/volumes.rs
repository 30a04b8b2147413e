//! Local volumes: directories on a node's disks, provisioned on demand.
//!
//! The masters create a `PersistentVolume` for each claim ([`provisioner`]), and the chosen node creates its directory
//! ([`node`]). A volume has the same path on every node, and an affinity to a Node label of its own. So its immutable
//! fields name neither a node nor a disk, and its data can move ([`moves`]).

mod args;
mod changes;
pub(crate) mod consumers;
pub(crate) mod disks;
pub(crate) mod flush;
mod growth;
pub(crate) mod holds;
pub mod inspect;
pub(crate) mod location;
pub(crate) mod move_objects;
pub(crate) mod moves;
pub mod node;
pub(crate) mod pods;
pub mod provisioner;
pub mod rsync;
mod server;
pub(crate) mod trash;
pub(crate) mod tree;
mod usage;
