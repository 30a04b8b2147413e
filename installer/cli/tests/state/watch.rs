//! Tests a `watch` that has only the bucket's URL, while people apply from their own checkouts.

use std::fs;

use super::APPLY;
use super::s3::S3Emulator;
use super::team::{Checkout, Running, Team};

fn start_watch(team: &Team, s3: &S3Emulator) -> (Checkout, Running) {
    let endpoint = format!("--endpoint=http://127.0.0.1:{}", s3.port);
    let host = team.checkout("host");
    fs::remove_file(host.path("cluster.yaml")).expect("the blueprint is deleted");
    let watch =
        host.spawn_logged(&["watch", "--interval", "1s", "--state", "s3://clusters/small", &endpoint]);
    (host, watch)
}

fn set_agents(checkout: &Checkout, count: u32) {
    let path = checkout.path("cluster.yaml");
    let text = fs::read_to_string(&path).expect("a blueprint");
    fs::write(path, text.replace("agent, count: 2", &format!("agent, count: {count}"))).expect("written");
}

#[test]
fn watch_follows_the_apply_of_a_colleague() {
    let s3 = S3Emulator::start();
    let team = Team::with_emulator(s3.port, 10);
    let [ada, ben] = ["ada", "ben"].map(|name| team.checkout(name));
    ada.run(&APPLY).assert(0, &[]);
    let (host, _watch) = start_watch(&team, &s3);

    set_agents(&ben, 3);
    ben.run(&APPLY).assert(0, &[]);
    ben.run(&["node", "power", "off", "agents-3", "--yes"]).assert(0, &[]);
    host.await_log("repaired the cluster");

    ben.run(&APPLY).assert(0, &["everything is healthy"]);
    assert!(!host.path("castrum.lock").exists());
    let stored = s3.dump();
    let inputs: Vec<_> = stored.iter().filter(|(name, _)| name.contains("/inputs/")).collect();
    assert!(
        matches!(inputs[..], [(_, text)] if text.starts_with("age-encryption.org/v1")),
        "{:?}",
        stored.keys()
    );
}

#[test]
fn watch_neither_continues_nor_reverts_a_killed_apply() {
    let s3 = S3Emulator::start();
    let team = Team::with_emulator(s3.port, 3);
    let ada = team.checkout("ada");
    ada.run(&APPLY).assert(0, &[]);

    set_agents(&ada, 3);
    s3.control("rule?part=keyring/&skip=1&times=1&do=after");
    let killed = ada.spawn(&APPLY);
    s3.wait_for_held_request();
    drop(killed);
    s3.control("open");
    let state = s3.lease_json()["state"].clone();

    let (host, _watch) = start_watch(&team, &s3);
    host.await_log("the last change has failed or was interrupted");
    host.await_log("alert node-down firing: agents-3");
    assert_eq!(s3.lease_json()["state"], state);

    ada.run(&APPLY).assert(0, &[]);
    host.await_log("alert waiting resolved");
}

#[test]
fn apply_waits_for_a_pass() {
    let s3 = S3Emulator::start();
    let team = Team::with_emulator(s3.port, 10);
    let ada = team.checkout("ada");
    ada.run(&APPLY).assert(0, &[]);
    ada.run(&["node", "power", "off", "agents-1", "--yes"]).assert(0, &[]);

    // The pass holds the lease while it waits for the upload of its timers.
    s3.control("rule?part=state/&times=1&do=after");
    let (_host, _watch) = start_watch(&team, &s3);
    s3.wait_for_held_request();

    let apply = ada.spawn_logged(&APPLY);
    ada.await_log("waiting for `castrum watch` to finish its pass");
    s3.control("open");
    assert_eq!(apply.wait().code, 0, "{}", ada.await_log(""));
}
