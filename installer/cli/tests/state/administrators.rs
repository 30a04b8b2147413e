//! Administrators with keys of their own share a cluster's state in S3.

use std::fs;
use std::process::Command;

use super::APPLY;
use super::s3::S3Emulator;
use super::team::{Checkout, Team};

const INVALID: i32 = 10;
const STALE: i32 = 13;
const REFUSED: i32 = 24;

/// Creates a private key in one of the default paths, and returns its public key.
fn generate_key(checkout: &Checkout, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(checkout.path(".")).output();
    String::from_utf8(output.expect("sh runs").stdout).expect("UTF-8").trim().to_owned()
}

fn ssh_key(checkout: &Checkout) -> String {
    generate_key(checkout, "mkdir .ssh; cd .ssh; ssh-keygen -q -N '' -t ed25519 -f id_ed25519; cat *.pub")
}

fn age_key(checkout: &Checkout) -> String {
    generate_key(
        checkout,
        "mkdir -p .config/castrum; cd .config/castrum; age-keygen -o admin.key; age-keygen -y admin.key",
    )
}

/// Replaces the `administrators` of the blueprint, and what follows them, with `entries` and `rest`.
fn declare(checkout: &Checkout, entries: &str, rest: &str) {
    let path = checkout.path("cluster.yaml");
    let blueprint = fs::read_to_string(&path).expect("a blueprint");
    let start = blueprint.split("administrators:").next().expect("a start");
    fs::write(path, format!("{start}administrators: {{ {entries} }}\n{rest}\n")).expect("written");
}

fn pull(checkout: &Checkout, from: &Checkout) {
    for file in ["cluster.yaml", "castrum.lock"] {
        fs::copy(from.path(file), checkout.path(file)).expect("copied");
    }
}

#[test]
fn administrators_replace_the_passphrase_and_one_is_removed_by_an_interrupted_apply() {
    let s3 = S3Emulator::start();
    let team = Team::with_emulator(s3.port, 6);
    let [ada, ben, cy] = ["ada", "ben", "cy"].map(|name| team.checkout(name));
    let ben_key = ssh_key(&ben);
    let remaining = format!("ada: {}, ci: {}", ssh_key(&ada), age_key(&cy));
    ada.run(&APPLY).assert(0, &[]);

    // Mistakes change nothing.
    declare(&ada, &format!("{remaining}q"), "");
    ada.run(&APPLY).assert(INVALID, &["administrator `ci`", "typo"]);
    declare(&ada, &format!("ben: {ben_key}"), "");
    ada.run(&APPLY).assert(REFUSED, &["you could not open the keyring"]);

    declare(&ada, &format!("{remaining}, ben: {ben_key}"), "");
    assert!(ada.run(&["plan", "--detailed-exitcode"]).assert(2, &[]).out.contains("+ ben: SHA256:"));
    ada.run(&["keys", "rotate", "--yes"]).assert(REFUSED, &["run `castrum apply` first"]);
    ada.run(&APPLY).assert(0, &[]);
    ben.run(&["keys", "list"]).assert(1, &["the lock file does not pin"]);
    for checkout in [&ben, &cy] {
        pull(checkout, &ada);
        checkout.run(&["plan", "--detailed-exitcode"]).assert(0, &[]);
    }
    ben.run(&APPLY).assert(0, &[]);
    for view in [["run", "list"], ["run", "events"]] {
        let shown = ada.run(&view).assert(0, &[]).out;
        assert!(shown.contains(" ben") && !shown.contains("ben@"), "{shown}");
    }
    // The last run with steps is from before the switch, so it has the login name.
    assert!(ada.run(&["run", "timeline"]).assert(0, &[]).out.contains(" by ada@"));

    declare(&ada, "", "");
    ada.run(&APPLY).assert(REFUSED, &["the blueprint has no `administrators`"]);
    declare(&ada, &remaining, &format!("access: {{ authorizedKeys: [{ben_key}] }}"));
    ada.run(&APPLY).assert(REFUSED, &["`access.authorizedKeys`"]);

    declare(&ada, &remaining, "");
    let plan = ada.run(&["plan"]).assert(0, &[]).out;
    assert!(plan.contains("- ben: SHA256:") && plan.contains("not rotated: the backups"), "{plan}");
    let authority = |checkout: &Checkout| {
        let keys = checkout.run(&["keys", "list", "-o", "json"]).assert(0, &[]).out;
        let keys: serde_json::Value = serde_json::from_str(&keys).expect("JSON");
        (keys["stage"].as_str().expect("a stage").to_owned(), keys["authorities"][0]["authority"].clone())
    };
    let (_, old_authority) = authority(&ben);

    // The run is killed while it stores the keyring of the rotation's second stage.
    s3.control("rule?part=keyring/&skip=1&times=1&do=after");
    let running = ada.spawn(&APPLY);
    s3.wait_for_held_request();
    drop(running);
    ben.run(&["keys", "list"]).assert(1, &["none of the administrators (ada, ci)"]);
    assert_ne!(authority(&cy).0, "steady");

    // An outdated checkout still opens the keyring, but must not bring the removed person back.
    cy.run(&["plan"]).assert(STALE, &["pull the newest blueprint"]);
    pull(&cy, &ada);
    cy.run(&APPLY).assert(0, &[]);
    let (stage, new_authority) = authority(&ada);
    assert!(stage == "steady" && new_authority != old_authority);
    ada.run(&["plan", "--detailed-exitcode"]).assert(0, &[]);
}
