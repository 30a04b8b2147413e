//! Plans the infrastructure: networks, machines, and the enrollment of the agent on each machine.

pub(crate) mod enrollment;
pub(crate) mod removal;
pub(crate) mod resources;
