//! Backs up and restores on real nodes: on request into directories, and on a schedule into a real S3 server.

pub(crate) mod app;
mod attacks;
mod capture;
mod checks;
mod databases;
mod interruptions;
mod restores;
mod scheduled;
mod snapshots;
mod stores;

use castrum_model::backup::Backup;
use castrum_tests::backups::{mount_pool, parse_backups};

use crate::kubernetes::{apply, assert_printed};
use crate::volumes::{assert_ends, disable_monitoring};
use crate::world::{
    APPLY_TIMEOUT, RunOutput, RunningProcess, Scenario, TestCluster, run_scenarios, scenario, setup,
};

const XFS_NODE: &str = "agents-1";
const EXT4_NODE: &str = "agents-2";
const POOL_SIZE: &str = "2G";
const FAILED: i32 = 1;
const REFUSED: i32 = 24;

#[test]
fn claims_return_from_a_directory() {
    const SCENARIOS: &[Scenario] = &[
        setup("install", &install),
        scenario("round trip", &restores::files_return_with_every_attribute),
        scenario("other file system", &restores::attributes_survive_a_change_from_ext4_to_xfs),
        scenario("undo", &restores::replaced_data_is_saved_first),
        scenario("recreated claim", &restores::empty_successor_does_not_displace_the_backup),
        scenario("failed restore", &restores::damaged_backup_neither_overwrites_nor_starts_a_pod),
        scenario("damaged repository", &checks::damaged_repository_is_replaced),
        scenario("failing check", &checks::rejected_backup_is_passed_over),
        scenario("finished pod", &checks::check_of_a_finished_root_pod_reads_private_files),
        scenario("isolated check", &checks::check_has_neither_network_nor_credentials),
        scenario("confined restore", &attacks::restore_writes_only_into_its_volume),
        scenario("long path", &checks::long_path_does_not_hide_the_cause),
        scenario("many claims", &attacks::pod_with_many_claims_does_not_exhaust_the_master),
        scenario("not verified", &checks::lack_of_room_is_no_verdict),
        scenario("two volumes", &capture::volumes_of_a_pod_share_one_instant),
        scenario("no room", &capture::live_copy_does_not_displace_the_consistent_one),
        scenario("killed worker", &capture::pod_thaws_without_the_worker),
        scenario("other volume", &restores::volume_of_another_provisioner_returns),
        scenario("deleted pod", &interruptions::volume_stays_mounted_after_its_pod_is_deleted),
        scenario("killed controller", &interruptions::restore_outlives_the_controller),
        scenario("restart loop", &interruptions::restart_loop_ends_the_job),
        scenario("stalled API", &interruptions::only_master_continues_while_its_api_stalls),
        scenario("snapshots", &snapshots::backup_has_the_instant_of_the_snapshots),
        scenario("dead node", &restores::one_command_replaces_the_node_and_restores_its_claim),
        scenario("release", &databases::release_is_restored_under_another_name),
        scenario("transfers", &databases::every_backup_of_busy_databases_restores),
    ];
    let world = TestCluster::kubernetes("backups", &[("masters", "master", 1), ("agents", "agent", 2)]);
    disable_monitoring(&world);
    run_scenarios("directory", &world, SCENARIOS);
}

fn install(world: &TestCluster) {
    // A deleted claim must come back from its backup, and the scenarios count on the free space of the pools.
    world.set("stack.settings.local-volumes.trashDays", serde_json::json!(0));
    apply(world);
    mount_pool(&world.root(XFS_NODE), "xfs", POOL_SIZE);
    mount_pool(&world.root(EXT4_NODE), "ext4", POOL_SIZE);
    assert_printed(&start(world, "status").wait(APPLY_TIMEOUT), &["nothing leaves the cluster"]);
}

/// Starts `castrum` with arguments that have no spaces.
fn start(world: &TestCluster, line: &str) -> RunningProcess {
    world.start(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs `castrum`, which must exit with `code` and print `text`.
#[track_caller]
fn run(world: &TestCluster, line: &str, code: i32, text: &str) -> RunOutput {
    assert_ends(start(world, line), code, text)
}

/// Runs a subcommand of `backup`, which must succeed, and returns the records that it prints.
#[track_caller]
fn records(world: &TestCluster, line: &str) -> Vec<Backup> {
    parse_backups(&run(world, &format!("backup {line} -o json"), 0, "items").stdout)
}

fn backup_key(world: &TestCluster) -> String {
    world.keyring().open().expect("the keyring opens").seeds().backup_keys().trim().to_owned()
}

#[track_caller]
fn sql(world: &TestCluster, release: &str, statement: &str) -> String {
    world.kubectl(&["exec", &format!("{release}-0"), "--", "psql", "-qtAc", statement])
}
