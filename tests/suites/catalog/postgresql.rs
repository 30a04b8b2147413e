//! `castrum/postgresql`: durability, backup and restore, and a major upgrade.

use serde_json::{Value, json};

use super::{back_up_and_verify, backups, fail_to_install, install, kill_pod, restore, secret_value, shell};
use crate::kubernetes::printed;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const NOTES: &str = "SELECT string_agg(text, ' ' ORDER BY id) FROM notes";
const ADD_ROLE_AND_DATABASE: &str = "
psql --command='CREATE ROLE reader LOGIN; GRANT SELECT ON notes TO reader'
createdb reports
psql reports --command='CREATE TABLE totals AS SELECT 42'";

pub(super) fn postgresql(world: &TestCluster) {
    install(world, entries(&json!({ "majorVersion": 15 })));
    query(world, "CREATE TABLE notes (id serial, text text); INSERT INTO notes (text) VALUES ('first')");
    assert_eq!(query(world, "SELECT rolsuper FROM pg_roles WHERE rolname = current_user"), "f");
    assert_eq!(
        query(world, "SELECT (timestamptz '2026-01-01 12:00Z' AT TIME ZONE 'Europe/Berlin')::time"),
        "13:00:00"
    );
    kill_pod(world, "db-0");
    assert_eq!(query(world, NOTES), "first");

    shell(world, "db-0", ADD_ROLE_AND_DATABASE).expect("the superuser's commands succeed");
    back_up_and_verify(world, "db");
    query(world, "DROP TABLE notes");
    shell(world, "db-0", "dropdb reports; dropuser reader").expect("both are dropped");
    restore(world, "db", "db-0");
    assert_eq!(query(world, NOTES), "first");
    assert_role_and_database_exist(world);

    failed_upgrade_is_rolled_back(world);
    query(world, "INSERT INTO notes (text) VALUES ('second')");

    let old_url = secret_value(world, "db", "DATABASE_URL");
    let password = "a new: p@ss/word";
    install(world, entries(&json!({ "password": password })));
    assert!(query(world, "SHOW server_version").starts_with("17."));
    assert_eq!(query(world, NOTES), "first second");
    assert_role_and_database_exist(world);

    let is_automatic = |backup: &Value| {
        backup["name"].as_str().is_some_and(|name| name.contains("data-db-0"))
            && backup["reason"] == "before_change"
            && backup["verification"]["checked"] == true
    };
    let listed = backups(world, &["list"]);
    assert!(listed.iter().any(is_automatic), "{listed:#?}");
    back_up_and_verify(world, "db");

    let refusal = psql(world, &old_url, NOTES).expect_err("the old password is refused");
    assert!(refusal.contains("password authentication failed"), "{refusal}");

    let ran = fail_to_install(world, entries(&json!({ "majorVersion": 15, "password": password })));
    assert!(printed(&ran, "cannot be downgraded from the data format 17 to 15"), "{}", ran.tail());
    assert_eq!(query(world, NOTES), "first second");
}

fn assert_role_and_database_exist(world: &TestCluster) {
    assert_eq!(psql(world, "user=reader", "SELECT text FROM notes WHERE id = 1").as_deref(), Ok("first"));
    assert_eq!(psql(world, "reports", "TABLE totals").as_deref(), Ok("42"));
}

fn failed_upgrade_is_rolled_back(world: &TestCluster) {
    // PostgreSQL 17 removed this parameter.
    let mut failing = entries(&json!({ "parameters": { "old_snapshot_threshold": 60 } }));
    failing["db"]["timeout"] = json!("1m");
    let ran = fail_to_install(world, failing);
    assert!(
        printed(&ran, "unrecognized configuration parameter") && printed(&ran, "rolled back"),
        "{}",
        ran.tail()
    );
    assert!(query(world, "SHOW server_version").starts_with("15."));
}

fn entries(values: &Value) -> Value {
    json!({ "db": { "chart": "castrum/postgresql", "values": values } })
}

/// Runs SQL as an app would, once the Service reaches the server.
fn query(world: &TestCluster, sql: &str) -> String {
    let url = secret_value(world, "db", "DATABASE_URL");
    poll_until(SETTLE_TIMEOUT, "the Service to answer", || shell(world, "db-0", "pg_isready --host=db"));
    psql(world, &url, sql).expect("the command succeeds")
}

fn psql(world: &TestCluster, url: &str, sql: &str) -> Result<String, String> {
    let args = ["exec", "db-0", "--", "psql", url, "--no-align", "--tuples-only", "--command", sql];
    world.try_kubectl(&args).map(|output| output.trim().to_owned())
}
