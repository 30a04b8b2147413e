//! Operations on the whole cluster.

pub(super) mod apply;
pub(super) mod destroy;
pub(super) mod os_update;
pub(super) mod scale;
pub(super) mod state;
pub(super) mod upgrade;
pub(super) mod watch;
