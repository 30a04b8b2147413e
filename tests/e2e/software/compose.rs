//! The life cycle of a Compose file on Swarm.

use std::fs;

use serde_json::json;

use super::{Step, install, printed, run_steps};
use crate::world::{APPLY_TIMEOUT, TestCluster};

const AGENT: &str = "agents-1";
const MASTER: &str = "masters-1";
/// Imports an empty image. Its containers run programs that are bind-mounted from the node.
const IMAGE: &str = "mkdir -p /run/empty/usr && cd /run/empty && ln -sf usr/bin bin && ln -sf usr/lib lib && \
    ln -sf usr/lib64 lib64 && tar -c . | /opt/castrum/active/docker/store/usr/bin/docker import - localhost/empty:1";
const COMPOSE: &str = "
x-common: &common
  image: localhost/empty:1
  stop_grace_period: 1s
  volumes: ['/usr:/usr:ro', 'data:/data']
services:
  web:
    <<: *common
    command: [sh, -c, 'exec sleep infinity']
    environment: {PASSWORD: '${PASSWORD}'}
    configs: [page]
    secrets: [token]
  worker:
    <<: *common
    command: [sleep, infinity]
configs: {page: {file: ./page.txt}}
secrets: {token: {environment: TOKEN}}
volumes: {data: {}}
";
const CRASH: &str = "echo cannot log in with $$PASSWORD; exit 3";
const STEPS: &[Step] = &[
    ("install", first_install),
    ("changed config and secret", changed_files_reach_the_tasks),
    ("deleted service", deleted_service_is_created_again),
    ("failed change", failed_change_is_rolled_back),
    ("removal", removal_keeps_volumes),
];

#[test]
fn compose_file_is_installed_changed_repaired_and_removed() {
    let world = TestCluster::kubernetes("compose", &[("masters", "master", 1), ("agents", "agent", 1)]);
    world.set("stack", json!({ "name": "swarm" }));
    world.apply_ok();
    world.ssh(AGENT, &format!("sudo sh -c '{IMAGE}'"));
    run_steps("compose", &world, STEPS);
    world.destroy_ok();
}

fn first_install(world: &TestCluster) {
    write(world, "compose.yaml", COMPOSE);
    write(world, "page.txt", "one,");
    write(world, "token.txt", "first-token");
    let secrets = json!({ "TOKEN": "file:token.txt", "PASSWORD": "generated:shop" });
    install(world, json!({ "shop": { "compose": "./compose.yaml", "secrets": secrets } }));
    assert_eq!(in_web(world, "cat /page /run/secrets/token"), "one,first-token");
    assert_no_changes(world);
}

fn changed_files_reach_the_tasks(world: &TestCluster) {
    let worker = container(world, "worker");
    write(world, "token.txt", "second-token");
    let plan = world.run_ok(&["plan"]);
    assert!(printed(&plan, "TOKEN") && !printed(&plan, "second-token"), "{}", plan.tail());
    write(world, "page.txt", "two,");
    world.apply_ok();
    assert_eq!(in_web(world, "cat /page /run/secrets/token"), "two,second-token");
    assert_eq!(container(world, "worker"), worker, "an unchanged service was restarted");
    assert_eq!(owned(world, "secret").lines().count(), 1, "the old secret was not removed");
}

fn deleted_service_is_created_again(world: &TestCluster) {
    world.docker(MASTER, "service rm shop_worker");
    let plan = world.run_ok(&["plan"]);
    assert!(printed(&plan, "Service/shop_worker"), "{}", plan.tail());
    world.apply_ok();
    assert_eq!(owned(world, "service").lines().count(), 2);
}

fn failed_change_is_rolled_back(world: &TestCluster) {
    let password = in_web(world, "printenv PASSWORD");
    write(world, "compose.yaml", &COMPOSE.replace("exec sleep infinity", CRASH));
    let failed = world.apply();
    assert_eq!(failed.code, 25, "{}", failed.tail());
    for text in ["rolled back to revision 3", "non-zero exit (3)", "cannot log in with"] {
        assert!(printed(&failed, text), "{}", failed.tail());
    }
    assert!(!printed(&failed, &password), "the error shows a secret");
    assert_eq!(in_web(world, "cat /page"), "two,");
    write(world, "compose.yaml", COMPOSE);
    assert_no_changes(world);
}

fn removal_keeps_volumes(world: &TestCluster) {
    world.set("software", json!({}));
    let refused = world.start(&["apply", "--yes", "--delete-volumes"]).wait(APPLY_TIMEOUT);
    assert!(refused.code != 0 && printed(&refused, "does not support Swarm"), "{}", refused.tail());
    assert_eq!(owned(world, "service").lines().count(), 2);
    world.apply_ok();
    for kind in ["service", "config", "secret", "network"] {
        assert_eq!(owned(world, kind).trim(), "", "a {kind} remains");
    }
    assert!(world.docker(AGENT, "volume ls --quiet").contains("shop_data"));
}

fn write(world: &TestCluster, name: &str, text: &str) {
    fs::write(world.dir().join(name), text).expect("the file is written");
}

#[track_caller]
fn assert_no_changes(world: &TestCluster) {
    world.run_ok(&["plan", "--detailed-exitcode"]);
}

/// The IDs of the stack's objects of one kind.
fn owned(world: &TestCluster, kind: &str) -> String {
    world.docker(MASTER, &format!("{kind} ls --quiet --filter label=com.docker.stack.namespace=shop"))
}

fn container(world: &TestCluster, service: &str) -> String {
    world.docker(AGENT, &format!("ps --quiet --filter name=shop_{service}")).trim().to_owned()
}

fn in_web(world: &TestCluster, command: &str) -> String {
    world.docker(AGENT, &format!("exec {} {command}", container(world, "web"))).trim().to_owned()
}
