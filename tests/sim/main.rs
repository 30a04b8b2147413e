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
mod hosts;
mod images;
mod infrastructure;
mod keys;
mod kills;
mod markdown;
mod member_lists;
mod members;
mod orphans;
mod plan;
mod preflight;
mod random_scenarios;
mod rebootstrap;
mod recover;
mod replacement;
mod restores;
mod rollout;
mod rollout_failures;
mod safety;
mod scripts;
mod small_groups;
mod waits;
