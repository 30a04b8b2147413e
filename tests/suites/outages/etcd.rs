//! A member with damaged data, the loss and return of two masters, and masters with new addresses.

use std::time::Duration;

use castrum_provider::PowerState;
use serde_json::Value;

use super::client::Client;
use super::output::assert_status_snapshot;
use super::{MASTERS, Undo, address_holder, await_healthy, runbook};
use crate::kubernetes::workloads;
use crate::world::{Partition, Scenario, TestCluster, ok_if, poll_until, scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("etcd-damage", &damaged_member_rebuilds_itself),
    scenario("etcd-survivor", &one_master_is_enough),
    scenario("etcd-split", &removed_majority_stops_serving),
    scenario("etcd-early-return", &masters_return_during_the_recovery),
    scenario("etcd-deleted", &deleted_masters_are_created_again),
    scenario("new-addresses", &all_masters_return_with_new_addresses),
];

const TIMEOUT: Duration = Duration::from_mins(4);
const REFUSED: i32 = 24;
const PARTIAL: i32 = 30;
const SURVIVOR: &str = "masters-3";
const LOST: [&str; 2] = ["masters-1", "masters-2"];
const CONFIRMED_RECOVERY: [&str; 5] = ["etcd", "recover", "--yes", "--confirm-lost", "masters-1,masters-2"];

fn bring_masters_back_after_failure(world: &TestCluster) {
    if std::thread::panicking() {
        world.set_power(&LOST, PowerState::On);
        world.heal_partitions();
        world.apply();
    }
}

/// Empty if the call fails.
pub(crate) fn etcdctl(world: &TestCluster, master: &str, args: &str) -> String {
    let line = format!(
        "cd /opt/castrum/active/etcd && store/usr/bin/etcdctl --endpoints https://127.0.0.1:2379 \
         --cacert secrets/etcd-ca.crt --cert secrets/member.crt --key secrets/member.key {args} || true"
    );
    world.exec(master, &line)
}

/// A field of the response to a linearizable read, which only a voter with quorum serves.
fn header(world: &TestCluster, master: &str, field: &str) -> Option<u64> {
    let response: Value = serde_json::from_str(&etcdctl(world, master, "get health -w json")).ok()?;
    response["header"][field].as_u64()
}

fn damaged_member_rebuilds_itself(world: &TestCluster) {
    let holder = address_holder(world);
    let victim = MASTERS.into_iter().find(|master| *master != holder).expect("another master");
    etcdctl(world, holder, "put /canary canary-intact");
    let client = Client::start(world);

    for damage in [
        "rm -r ../member",
        "for log in wal/*.wal; do dd if=/dev/zero of=$log bs=64 count=1 conv=notrunc; done",
        "dd if=/dev/zero of=snap/db bs=4096 count=2 conv=notrunc",
        "LC_ALL=C sed -i s/canary-intact/canary-broken/g snap/db",
    ] {
        let old_id = header(world, victim, "member_id").expect("the member serves");
        // A member that has stopped responding compares its hash as soon as it is back.
        let line = format!(
            "cd /var/lib/castrum/etcd/member/member && systemctl kill --signal=STOP castrum-etcd && {damage}; \
             sleep 8; systemctl kill --signal=KILL castrum-etcd"
        );
        world.exec(victim, &line);
        client.await_write();

        poll_until(TIMEOUT, &format!("a new member after `{damage}`"), || {
            ok_if(header(world, victim, "member_id").is_some_and(|id| id != old_id))
        });
        assert!(etcdctl(world, victim, "get /canary").contains("canary-intact"), "after `{damage}`");
        poll_until(TIMEOUT, "the unit to start", || {
            ok_if(world.exec(victim, "systemctl is-active castrum-etcd || true").trim() == "active")
        });
    }

    world.exec(victim, "grep -q canary-broken /var/lib/castrum/etcd/damaged/member/snap/db");
    await_healthy(world);
    client.stop().assert_no_write_lost(world);
}

fn one_master_is_enough(world: &TestCluster) {
    let _undo = Undo(|| bring_masters_back_after_failure(world));
    await_refusal(world, "it has quorum");
    let old_cluster = header(world, SURVIVOR, "cluster_id");
    let client = Client::start(world);
    client.await_write();

    // From here on, every write needs the survivor.
    world.cut_power(LOST[0]);
    client.await_write();
    world.cut_power(LOST[1]);
    world.exec(SURVIVOR, "sleep 1; systemctl kill --signal=KILL castrum-etcd");
    await_plan(world);

    world.run_ok(&["etcd", "recover", "--yes"]);
    client.await_write();
    assert_rejoined(world, old_cluster);
    client.stop().assert_no_write_lost(world);
}

fn removed_majority_stops_serving(world: &TestCluster) {
    let _undo = Undo(|| bring_masters_back_after_failure(world));
    let old_cluster = header(world, SURVIVOR, "cluster_id");
    cut_off_the_majority(world);
    assert_status_snapshot(world, "etcd-quorum-lost", "castrum etcd recover");

    let recovery = world.start(&CONFIRMED_RECOVERY);
    poll_until(TIMEOUT, "the survivor to serve", || ok_if(header(world, SURVIVOR, "cluster_id").is_some()));
    poll_until(TIMEOUT, "the API to answer", || world.try_kubectl_line("get --raw /readyz"));
    poll_until(TIMEOUT, "the agent to drop the old masters", || {
        let servers = world.exec("agents-1", "cat /var/lib/castrum/live/api-proxy/servers.cfg");
        ok_if(LOST.iter().all(|master| !servers.contains(master)))
    });
    let ran = recovery.wait(TIMEOUT);
    assert_eq!(ran.code, PARTIAL, "{}", ran.tail());

    world.heal_partitions();
    for master in LOST {
        poll_until(TIMEOUT, "the old master to stop serving", || {
            ok_if(world.exec(master, "journalctl -u castrum-etcd -n 3").contains("was removed from etcd"))
        });
        assert_eq!(etcdctl(world, master, "get health --consistency=s -w json"), "");
    }

    world.apply_ok();
    assert_rejoined(world, old_cluster);
}

fn masters_return_during_the_recovery(world: &TestCluster) {
    let _undo = Undo(|| bring_masters_back_after_failure(world));
    let old_cluster = header(world, SURVIVOR, "cluster_id");
    cut_off_the_majority(world);

    let recovery = world.start(&CONFIRMED_RECOVERY);
    poll_until(TIMEOUT, "the restore to begin", || {
        ok_if(world.exec(SURVIVOR, "systemctl is-active castrum-kube-scheduler || true").trim() == "inactive")
    });
    world.heal_partitions();

    let ran = recovery.wait(TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    assert_rejoined(world, old_cluster);
}

/// This scenario and the next run last, because only the command under test can undo their faults.
fn deleted_masters_are_created_again(world: &TestCluster) {
    let old_cluster = header(world, SURVIVOR, "cluster_id");
    let client = Client::start(world);
    for master in LOST {
        client.await_write();
        world.delete_machines(&[master]);
    }

    await_plan(world);
    assert_status_snapshot(world, "etcd-masters-deleted", "next: castrum etcd recover");

    world.run_ok(&runbook::approved_repair("EtcdNoLeader"));
    client.await_write();
    assert_new_cluster(world, old_cluster);
    client.stop().assert_no_write_lost(world);
}

fn all_masters_return_with_new_addresses(world: &TestCluster) {
    let old_cluster = header(world, SURVIVOR, "cluster_id");
    let client = Client::start(world);
    client.await_write();

    for (master, host) in MASTERS.into_iter().zip(31..) {
        world.cut_power(master);
        world.change_address(master, [10, 20, 0, host].into());
    }
    world.set_power(&MASTERS, PowerState::On);
    await_plan(world);
    assert_status_snapshot(world, "new-addresses", "next: castrum etcd recover");

    world.run_ok(&["etcd", "recover", "--yes"]);
    client.await_write();
    assert_new_cluster(world, old_cluster);
    client.stop().assert_no_write_lost(world);
    workloads::assert_service_answers(world, "at-new-addresses");
}

fn cut_off_the_majority(world: &TestCluster) {
    for master in LOST {
        world.partition(master, Partition::Full);
    }
    await_refusal(world, "--confirm-lost masters-1,masters-2");
}

/// The recovery is refused until the survivor reports the loss of its quorum.
fn await_plan(world: &TestCluster) {
    poll_until(TIMEOUT, "a plan", || {
        let planned = world.start(&["etcd", "recover", "--dry-run"]).wait(TIMEOUT);
        if planned.stderr.contains("the very last writes") { Ok(()) } else { Err(planned.tail()) }
    });
}

fn await_refusal(world: &TestCluster, text: &str) {
    poll_until(TIMEOUT, "the recovery to be refused", || {
        let ran = world.start(&["etcd", "recover", "--yes"]).wait(TIMEOUT);
        assert_ne!(ran.code, 0, "{}", ran.tail());
        if ran.code == REFUSED && ran.stderr.contains(text) { Ok(()) } else { Err(ran.tail()) }
    });
}

fn assert_new_cluster(world: &TestCluster, old_cluster: Option<u64>) {
    await_healthy(world);
    let cluster = header(world, SURVIVOR, "cluster_id");
    assert_ne!(cluster, old_cluster);
    assert!(header(world, SURVIVOR, "revision") > Some(1_000_000_000));

    for master in LOST {
        assert_eq!(header(world, master, "cluster_id"), cluster, "{master}");
    }
}

fn assert_rejoined(world: &TestCluster, old_cluster: Option<u64>) {
    assert_new_cluster(world, old_cluster);
    for master in LOST {
        world.exec(master, "cd /var/lib/castrum/etcd && ls replaced-*/member/snap/db && rm -r replaced-*");
    }
}
