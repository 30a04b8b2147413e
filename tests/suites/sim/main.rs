//! Planner and engine tests in the simulator, and checks of the repository. They share one binary, because
//! linking each one separately would take as long as running them all.

mod agent_update;
mod availability;
mod batch_rollback;
mod blocked_members;
mod boot;
mod crash_loops;
mod deadlocks;
mod decommission;
mod disruption;
mod docs;
mod drain;
mod engine;
mod forecasts;
mod hooks;
mod hosts;
mod images;
mod infrastructure;
mod keys;
mod kills;
mod known_failures;
mod layers;
mod leftovers;
mod live_config;
mod markdown;
mod member_lists;
mod members;
mod orphans;
mod os_update;
mod plan;
mod preflight;
mod random_scenarios;
mod recover;
mod replacement;
mod restore_failures;
mod restores;
mod rollout;
mod rollout_failures;
mod safety;
mod scale_out;
mod shellcheck;
mod small_groups;
mod suite_runner;
mod upgrade_order;
mod waits;

/// The allocator of the CLI. The C library's takes a tenth of these tests' time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
