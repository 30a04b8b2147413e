//! Tests rollouts, members, backups, keys and faults with the example stack.
//!
//! Two tests run at once, in name order. Give a long test an early name, so that it overlaps with the others.
//!
//! A scenario that disturbs the creation of a cluster comes before [`APPLY`]. The later scenarios then reuse its
//! cluster, but do not need it.

pub(crate) mod access;
mod agent_update;
pub(crate) mod backup;
mod concurrent_apply;
mod crashes;
mod drain;
pub(crate) mod existing;
mod faults;
mod frozen;
pub(crate) mod full;
mod host_settings;
mod keys;
pub(crate) mod killed;
mod lifecycle;
mod members;
pub(crate) mod os_update;
mod preflight;
pub(crate) mod recover;
mod releases;
mod roles;
mod rollback;
pub(crate) mod secret_leaks;
pub(crate) mod team;
mod trust;
mod unauthorized_node;
mod user_data;
pub(crate) mod watch;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::world::{Scenario, TestCluster, setup, teardown};

/// One master and one private agent.
const PAIR: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 1)];

const APPLY: Scenario = setup("apply", &|world| drop(world.apply_ok()));
const DESTROY: Scenario = teardown("destroy", &TestCluster::destroy_ok);

/// Runs `cleanup` even if `work` panics, so that an injected fault does not fail the later scenarios too.
fn with_cleanup<T>(work: impl FnOnce() -> T, cleanup: impl FnOnce()) -> T {
    let result = catch_unwind(AssertUnwindSafe(work));
    cleanup();
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Replaces `from` with `to` in the blueprint while `work` runs. Restores the file afterwards, but does not apply it.
fn with_edit<T>(world: &TestCluster, from: &str, to: &str, work: impl FnOnce() -> T) -> T {
    let original = fs::read_to_string(world.blueprint()).expect("a blueprint");
    world.edit(from, to);
    with_cleanup(work, || fs::write(world.blueprint(), original).expect("the file is written"))
}
