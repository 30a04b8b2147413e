//! Interrupts mutating calls after they took effect. The account must end as it does after an undisturbed run.
//!
//! One `apply` and one `destroy` get all the faults. By default, a fault hits the first call of each API operation. With
//! `CASTRUM_ALL_POINTS=1`, it hits the first attempt at every call.

use std::collections::BTreeSet;

use castrum_tests::cloud::{Account, Call, CloudCluster, Fault};
use castrum_tests::print_uncaptured;

use crate::support::{Command, all_points, assert_nothing_to_do, three_roles};

/// Identifies the calls among which only the first gets a fault; `None` for a call that never gets one.
fn fault_point(call: &Call) -> Option<String> {
    call.is_mutation().then(|| if all_points() { &call.request } else { &call.operation }.clone())
}

/// Runs `apply` and `destroy` twice: undisturbed, and then through `run` while the proxy injects `fault`.
async fn assert_no_orphans(account: &Account, fault: Fault, run: impl AsyncFn(Command, &mut CloudCluster)) {
    let empty = account.inventory().await;
    let cluster = account.declare(three_roles()).await;
    let mut clean_runs = Vec::new();
    for command in [Command::Apply, Command::Destroy] {
        command.run(&cluster).await;
        let points: BTreeSet<_> = account.proxy.take_calls().iter().filter_map(fault_point).collect();
        clean_runs.push((command, points.len(), account.inventory().await));
    }
    account.inventory().await.assert_eq(&empty, "after an undisturbed `destroy`");

    // Failed steps are retried for as long as the boot timeout.
    let mut cluster = account.declare(three_roles().limits(|limits| limits.boot_seconds = 1_800)).await;
    for (command, points, expected) in clean_runs {
        let mut hit = BTreeSet::new();
        account.proxy.inject(move |call| hit.insert(fault_point(call)?).then_some(fault));
        run(command, &mut cluster).await;
        let faults = account.proxy.stop_injecting();
        print_uncaptured(format!("{}: {command:?} had {faults} faults ({fault:?})", account.cloud));
        // An interrupted run may need slightly different calls.
        assert!(points >= 3 && faults >= points * 3 / 4, "only {faults} of {points} points were hit");
        account.inventory().await.assert_eq(&expected, &format!("after {command:?} with faults"));
        if command == Command::Apply {
            assert_nothing_to_do(account, &cluster).await;
        }
    }
}

pub async fn kills_leave_no_orphans(account: &Account) {
    const MAX_KILLS: usize = 500;
    assert_no_orphans(account, Fault::HoldResponse, async |command, cluster| {
        for _ in 0..MAX_KILLS {
            tokio::select! {
                () = command.run(cluster) => return,
                () = account.proxy.wait_until_held(1) => {}
            }
            cluster.restart().await;
            account.proxy.release().await;
        }
        panic!("{command:?} still makes new calls after {MAX_KILLS} kills");
    })
    .await;
}

pub async fn lost_responses_leave_no_orphans(account: &Account) {
    assert_no_orphans(account, Fault::LoseResponse, async |command, cluster| {
        command.run(cluster).await;
    })
    .await;
}
