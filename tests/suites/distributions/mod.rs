//! Runs Kubernetes on minimal Debian 11 and 12. The other tests use Debian 13.
//!
//! There are two clusters, so that every role runs on each release. `make test-distributions` runs these tests.

use serde_json::json;

use crate::kubernetes::workloads;
use crate::world::{SMALL, Scenario, TestCluster, run_scenarios, scenario, teardown};

/// The Debian versions of the master and of the other nodes.
type Versions = (u32, u32);

#[test]
fn kubernetes_with_the_master_on_debian_11_and_agents_on_12() {
    kubernetes("k-11-12", (11, 12));
}

#[test]
fn kubernetes_with_the_master_on_debian_12_and_agents_on_11() {
    kubernetes("k-12-11", (12, 11));
}

fn kubernetes(name: &str, versions: Versions) {
    const SCENARIOS: &[Scenario] = &[
        scenario("deploy app", &workloads::deploy_app),
        scenario("Job, DNS and Service", &|world| workloads::assert_service_answers(world, "client"))
            .needs(&["deploy app"]),
        scenario("Ingress", &workloads::await_ingress).needs(&["deploy app"]),
        scenario("backup", &back_up),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let world = TestCluster::kubernetes(name, SMALL);
    world.set("groups.masters.os", json!(format!("debian-{}", versions.0)));
    world.set("sites.here.os", json!(format!("debian-{}", versions.1)));
    apply(&world, versions);
    run_scenarios(name, &world, SCENARIOS);
}

/// Creates the cluster, and asserts that each node runs its release. The first run also builds both images.
fn apply(world: &TestCluster, (master, others): Versions) {
    world.run_ok(&["apply", "--yes"]);
    for (node, version) in [("masters-1", master), ("agents-1", others), ("public-1", others)] {
        let release = world.ssh(node, "cat /etc/os-release");
        assert!(release.contains(&format!("VERSION_ID=\"{version}\"")), "{node}: {release}");
    }
}

fn back_up(world: &TestCluster) {
    world.run_ok(&["backup", "create"]);
    world.run_ok(&["backup", "verify"]);
}
