//! A pod that writes to the release `db` through its Service, with a new connection for each row and without retries.
//! Unlike the app, the database has one replica, so every moment in which it is unready shows.

use std::collections::BTreeSet;

use castrum_tests::print_uncaptured;
use serde_json::json;

use super::client::Requests;
use crate::world::TestCluster;

/// Prints the number of each acknowledged row, and a line of text for each failure.
const SCRIPT: &str = r#"
    until psql -qc 'CREATE TABLE numbers (n int)' 2>/dev/null; do busybox sleep 1; done
    number=0
    while busybox sleep 0.5; do
        number=$((number + 1))
        error=$(psql -qc "INSERT INTO numbers VALUES ($number)" 2>&1) && echo $number || echo $(busybox date) $error
    done"#;

/// Returns once the first row is written.
pub(crate) fn start_writer(world: &TestCluster) {
    let container = json!({
        "name": "writer",
        "image": world.kubectl_line("get pod db-0 --output=jsonpath={.spec.containers[0].image}"),
        "command": ["sh", "-c", SCRIPT],
        "env": [{ "name": "PGCONNECT_TIMEOUT", "value": "10" }],
        "envFrom": [{ "secretRef": { "name": "db" } }],
    });
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "writer" }, "spec": { "containers": [container] } });

    world.write("writer.json", &pod.to_string());
    world.kubectl_line("apply --filename=writer.json");
    world.await_kubectl(&["logs", "writer"], |log| log.starts_with("1\n"));
}

/// Also asserts that the database has every row that it acknowledged.
pub(crate) fn stop_writer(world: &TestCluster) -> Requests {
    let log = world.await_kubectl(&["logs", "writer"], |_| true);
    world.kubectl_line("delete pod writer --now");
    let (acknowledged, failures): (Vec<_>, Vec<_>) =
        log.lines().map(str::to_owned).partition(|line| line.parse::<u64>().is_ok());

    let stored = world.await_kubectl(&["exec", "db-0", "--", "psql", "-qtAc", "TABLE numbers"], |_| true);
    let stored: BTreeSet<_> = stored.lines().collect();
    let lost: Vec<_> = acknowledged.iter().filter(|number| !stored.contains(number.as_str())).collect();
    assert!(lost.is_empty(), "the database lost the rows {lost:?}");

    let total = log.lines().count();
    print_uncaptured(format!("database: {} of {total} writes failed", failures.len()));
    Requests { total, failures }
}
