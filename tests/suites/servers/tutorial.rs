//! Runs the commands and the blueprint of the tutorial as they are written.

use std::fs;
use std::process::Command;

use castrum_tests::backups::{KEY_ID, SECRET};
use serde_json::{Value, json};

use super::internet::{Internet, webhook_url};
use super::stock_host;
use crate::world::{
    APPLY_TIMEOUT, RunOutput, RunningProcess, TestCluster, castrum_binary, with_test_version,
};

const TUTORIAL: &str = include_str!("../../../docs/first-server.md");
const README: &str = include_str!("../../../README.md");

/// The contents of a page's code blocks in one language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fenced = page.split("```").skip(1).step_by(2);
    fenced.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

#[test]
fn tutorial_is_short_and_opens_the_readme() {
    let blueprint = blocks(TUTORIAL, "yaml").concat();

    assert!(blocks(TUTORIAL, "sh").concat().lines().count() <= 3);
    assert!(blueprint.lines().count() <= 17);
    assert_eq!(blocks(README, "yaml")[0], blocks(TUTORIAL, "yaml")[0]);
}

/// Downloads what the cluster will need, and leaves the project without a blueprint.
pub fn fill_caches(world: &TestCluster) {
    world.set("groups.servers.schedulable", json!(true));
    world.set("groups.servers.ingress", json!(true));
    world.set("stack.settings.keepalived.address", json!(super::VIRTUAL_ADDRESS));
    world.set("stack.settings.pod-network.backend", json!("wireguard"));
    world.set("software.db.chart", json!("castrum/postgresql"));
    world.fill_caches();

    crate::world::shell(r#"cd "$1"; rm -rf cluster.yaml castrum.lock .castrum"#, &[world.dir()]);
}

pub fn follow(world: &TestCluster, internet: &Internet) {
    let [init, apply] = blocks(TUTORIAL, "sh")[..] else { panic!("the tutorial has two steps") };
    let blueprint = blocks(TUTORIAL, "yaml").concat();

    // Each step has its own shell here, so both get the variables.
    let (export, init) = init.split_once('\n').expect("two lines");
    let export =
        export.replace("URL", &webhook_url()).replace("KEY_ID:SECRET", &format!("{KEY_ID}:{SECRET}"));

    stock_host::enable_ufw(internet);
    let initialized = run_in_terminal(world, &format!("{export}\n{init}"));
    let rules = initialized.stdout.split('`').find(|quoted| quoted.contains("ufw prepend allow"));
    internet.hosts.exec(1, rules.unwrap_or_else(|| panic!("no command for ufw\n{}", initialized.tail())));

    let written = fs::read_to_string(world.blueprint()).expect("a blueprint");
    let mut written: Vec<_> =
        written.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    let at = written.iter().position(|line| *line == "administrators:").expect("the user's key is listed");
    let administrator = written.drain(at..at + 2).collect::<String>();
    assert!(administrator.contains(": ssh-ed25519 "), "{administrator}");
    assert_eq!(written, blueprint.lines().take(8).collect::<Vec<_>>());

    let blueprint = with_test_version(&blueprint);
    world.write("cluster.yaml", &blueprint);
    let applied = run_in_terminal(world, &format!("{export}\n{apply}"));
    assert_eq!(applied.code, 0, "{}", applied.tail());
    assert!(
        applied.stdout.contains("letsencrypt.org/repository"),
        "the plan lacks the CA's terms:\n{applied:?}"
    );

    assert_eq!(internet.chat_messages("shop: test message"), 1, "{}", applied.tail());

    // The tutorial's own blueprint has no administrator.
    assert!(applied.stdout.contains("AGE-SECRET-KEY-1"), "no recovery code:\n{}", applied.tail());

    // Later scenarios edit the blueprint with `set`.
    let blueprint: Value = serde_saphyr::from_str(&blueprint).expect("YAML");
    world.write("cluster.yaml", &format!("{blueprint:#}"));
}

/// Runs shell commands on a terminal, at which the user types `yes`.
fn run_in_terminal(world: &TestCluster, commands: &str) -> RunOutput {
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"echo yes | PATH="${1%/*}:$PATH" script --quiet --return --command "$0" /dev/null"#]);
    shell.arg(commands).arg(castrum_binary()).current_dir(world.dir());
    shell
        .envs(world.upstream_environment())
        .envs(&world.environment)
        .env_remove("CASTRUM_BACKUP_CREDENTIALS")
        .env_remove("ALERTS_WEBHOOK");
    shell.env("XDG_CONFIG_HOME", world.dir().join("config")).env("SHELL", "/bin/sh").env("TERM", "dumb");

    RunningProcess::start(shell, world.dir()).wait(APPLY_TIMEOUT)
}
