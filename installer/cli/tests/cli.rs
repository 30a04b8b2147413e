//! Tests the help, output, errors and exit codes of the real `castrum` binary.

mod program;

use std::fmt::Write as _;
use std::process::Output;

use tempfile::TempDir;

use program::castrum;

const SMALL: &str = concat!(
    "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
  agents: { role: agent, count: 2 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

fn new_project(blueprint: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("cluster.yaml"), blueprint).expect("written");
    dir
}

/// Adds stack settings to a blueprint that ends with its `stack`.
fn with_settings(blueprint: &str, settings: &str) -> String {
    format!("{}, settings: {{ {settings} }} }}\n", blueprint.strip_suffix(" }\n").expect("a stack"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("`castrum` was not killed by a signal")
}

#[test]
fn every_command_has_help() {
    let dir = new_project(SMALL);
    let top = castrum::command();
    let mut commands = vec![String::new()];
    for noun in top.get_subcommands().filter(|noun| !noun.is_hide_set()) {
        commands.push(noun.get_name().to_owned());
        commands
            .extend(noun.get_subcommands().map(|verb| format!("{} {}", noun.get_name(), verb.get_name())));
    }
    let mut all = String::new();
    for command in commands {
        let mut args: Vec<&str> = command.split_whitespace().collect();
        args.push("--help");
        let output = castrum(dir.path(), &args);
        assert_eq!(code(&output), 0, "{command}");
        write!(all, "$ castrum {}\n{}\n", args.join(" "), text(&output.stdout))
            .expect("writing to a `String` cannot fail");
    }
    insta::assert_snapshot!("help", all);
}

#[test]
fn a_plan_shows_the_changes_and_changes_nothing() {
    let dir = new_project(SMALL);
    let output = castrum(dir.path(), &["plan"]);
    assert_eq!(code(&output), 0, "{}", text(&output.stderr));
    insta::assert_snapshot!("plan", text(&output.stdout));
    let again = castrum(dir.path(), &["plan"]);
    assert_eq!(output.stdout, again.stdout);
    assert_eq!(code(&castrum(dir.path(), &["plan", "--detailed-exitcode"])), 2);
    let files: Vec<_> =
        std::fs::read_dir(dir.path()).expect("a directory").flatten().map(|f| f.file_name()).collect();
    assert_eq!(files, ["cluster.yaml"], "a plan writes nothing");
    let json: serde_json::Value =
        serde_json::from_slice(&castrum(dir.path(), &["plan", "-o", "json"]).stdout).expect("JSON");
    assert_eq!(json["format_version"], 1);
}

#[test]
fn invalid_blueprint_reports_every_error_with_its_position() {
    let dir = new_project(
        "apiVersion: castrum/v1\nname: Small\nsites: {here: {provider: sim}}\ngroups:\n  masters: {rolle: master, count: 2}\n",
    );
    let output = castrum(dir.path(), &["validate"]);
    assert_eq!(code(&output), 10);
    insta::assert_snapshot!("findings", text(&output.stderr));
    let json = castrum(dir.path(), &["validate", "-o", "json"]);
    let value: serde_json::Value = serde_json::from_slice(&json.stdout).expect("JSON");
    assert!(value["findings"].as_array().is_some_and(|findings| findings.len() >= 3), "{value}");
    for command in ["plan", "apply", "destroy", "status"] {
        assert_eq!(code(&castrum(dir.path(), &[command])), 10, "{command}");
    }
}

#[test]
fn common_mistakes_give_the_expected_error_text_and_exit_code() {
    let dir = new_project(SMALL);
    let cases: [(&[&str], i32); 11] = [
        (&["status"], 1),
        (&["backup", "create"], 1),
        (&["backup", "restore", "etcd-1"], 1),
        (&["apply"], 64),
        (&["plan", "nowhere.yaml"], 10),
        (&["frobnicate"], 64),
        (&["get", "noodles"], 64),
        (&["explain", "groups.cuont"], 64),
        (&["wait-for", "heathy"], 64),
        (&["init"], 1),
        (&["run", "timeline"], 1),
    ];
    let mut all = String::new();
    for (args, expected_code) in cases {
        let output = castrum(dir.path(), args);
        assert_eq!(code(&output), expected_code, "{args:?}: {}", text(&output.stderr));
        assert!(output.stdout.is_empty(), "errors should not go to stdout: {args:?}");
        write!(all, "$ castrum {}   # {expected_code}\n{}\n", args.join(" "), text(&output.stderr))
            .expect("writing to a `String` cannot fail");
    }
    insta::assert_snapshot!("errors", all);
}

#[test]
fn init_writes_a_valid_and_formatted_blueprint() {
    let dir = tempfile::tempdir().expect("a directory");
    assert_eq!(code(&castrum(dir.path(), &["init", "--provider", "sim"])), 0);
    assert_eq!(code(&castrum(dir.path(), &["validate"])), 0);
    assert_eq!(code(&castrum(dir.path(), &["fmt", "--check"])), 0);
}

#[test]
fn init_sets_a_receiver_only_if_it_has_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let without = castrum(dir.path(), &["init", "--provider", "ssh"]);
    let written = std::fs::read_to_string(dir.path().join("cluster.yaml")).expect("a blueprint");
    assert!(text(&without.stderr).contains("no alert will arrive"), "{without:?}");
    assert!(written.contains("\n# alerts: "), "{written}");
    assert_eq!(code(&castrum(dir.path(), &["fmt", "--check"])), 0);

    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_castrum"));
    command.args(["init", "--provider", "ssh", "-"]).env_clear().env("HOME", dir.path());
    let with = command.env("ALERTS_WEBHOOK", "https://chat.example.org/hook").output().expect("castrum runs");
    assert!(text(&with.stdout).contains("\nalerts: { webhook: \"env:ALERTS_WEBHOOK\" }"), "{with:?}");
}

#[test]
fn plan_rejects_unknown_stack_settings() {
    let wrong = with_settings(SMALL, "web: { greting: hi }");
    let dir = new_project(&wrong);
    let output = castrum(dir.path(), &["plan"]);
    assert_eq!(code(&output), 10);
    assert!(text(&output.stderr).contains("did you mean `greeting`"), "{}", text(&output.stderr));
}

#[test]
fn completions_are_written_for_every_shell() {
    let dir = new_project(SMALL);
    for shell in ["bash", "zsh", "fish"] {
        let output = castrum(dir.path(), &["completion", shell]);
        assert!(code(&output) == 0 && text(&output.stdout).contains("castrum"), "{shell}");
    }
}

#[test]
fn user_config_provides_defaults_for_flags() {
    let dir = new_project(SMALL);
    let config = dir.path().join(".config/castrum");
    std::fs::create_dir_all(&config).expect("a directory");
    let explained = |args: &[&str]| castrum(dir.path(), &[&["explain", "name"], args].concat());
    let is_json = |output: &Output| serde_json::from_str::<serde_json::Value>(&text(&output.stdout)).is_ok();
    assert!(!is_json(&explained(&[])));
    std::fs::write(config.join("config.yaml"), "output: json\nnoColor: true\n").expect("written");
    assert!(is_json(&explained(&[])));
    assert!(!is_json(&explained(&["--output", "table"])), "a flag should override the config file");
    std::fs::write(config.join("config.yaml"), "# nothing yet\n").expect("written");
    assert_eq!(code(&explained(&[])), 0);
    std::fs::write(config.join("config.yaml"), "outptu: json\n").expect("written");
    let refused = explained(&[]);
    assert_eq!(code(&refused), 1);
    let message = text(&refused.stderr);
    assert!(
        message.contains("config.yaml") && message.contains("outptu") && message.contains("hint:"),
        "{message}"
    );
    assert_eq!(
        code(&castrum(dir.path(), &["--help"])),
        0,
        "`--help` should work with an invalid config file"
    );
}

#[test]
fn simulated_cluster_is_created_reapplied_and_destroyed() {
    let dir = new_project(SMALL);
    let apply = castrum(dir.path(), &["apply", "--yes", "-o", "json"]);
    assert_eq!(code(&apply), 0, "{}", text(&apply.stderr));
    let last = text(&apply.stdout).lines().last().map(serde_json::from_str::<serde_json::Value>);
    assert_eq!(last.expect("events").expect("JSON")["event"], "run-finished");
    let status = castrum(dir.path(), &["status"]);
    assert_eq!(code(&status), 0, "another process finds it healthy\n{}", text(&status.stdout));
    let again = castrum(dir.path(), &["apply", "--yes", "-o", "json"]);
    let did_something = text(&again.stdout).contains("\"step-started\"");
    assert!(code(&again) == 0 && !did_something, "{}", text(&again.stdout));
    let saved = castrum(dir.path(), &["plan", "--out", "saved.plan"]);
    assert_eq!(code(&saved), 0, "{}", text(&saved.stderr));
    let changed = SMALL.replace("count: 2", "count: 3");
    std::fs::write(dir.path().join("cluster.yaml"), changed).expect("written");
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes", "saved.plan"])), 13, "the plan is stale");
    let destroyed = castrum(dir.path(), &["destroy", "--yes"]);
    assert_eq!(code(&destroyed), 0, "{}", text(&destroyed.stderr));
    assert_eq!(code(&castrum(dir.path(), &["destroy", "--yes"])), 0);
}

#[test]
fn output_file_replaces_only_an_earlier_output() {
    let dir = new_project(SMALL);
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    for (command, output) in
        [(&["plan", "--out"][..], "saved.plan"), (&["run", "timeline", "--svg"], "run.svg")]
    {
        for (path, expected) in [(output, 0), (output, 0), ("cluster.yaml", 24), ("castrum.lock", 24)] {
            let ran = castrum(dir.path(), &[command, &[path]].concat());
            assert_eq!(code(&ran), expected, "{command:?} {path}\n{}", text(&ran.stderr));
        }
    }
    assert_eq!(std::fs::read_to_string(dir.path().join("cluster.yaml")).expect("the blueprint"), SMALL);
}

#[test]
fn masters_can_be_added_removed_and_all_replaced() {
    let dir = new_project(SMALL);
    let blueprint = dir.path().join("cluster.yaml");
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    for declared in [SMALL.replace("masters:", "heads:"), SMALL.to_owned()] {
        std::fs::write(&blueprint, declared).expect("written");
        for args in [&["plan"][..], &["apply", "--yes"], &["plan", "--detailed-exitcode"]] {
            let ran = castrum(dir.path(), args);
            assert_eq!(code(&ran), 0, "{args:?}\n{}{}", text(&ran.stdout), text(&ran.stderr));
        }
    }
    for count in ["count: 3", "count: 1"] {
        std::fs::write(&blueprint, SMALL.replacen("count: 1", count, 1)).expect("written");
        let planned = castrum(dir.path(), &["plan"]);
        assert_eq!(code(&planned), 0, "{}", text(&planned.stderr));
        let changed = castrum(dir.path(), &["apply", "--yes"]);
        assert_eq!(code(&changed), 0, "{count}\n{}", text(&changed.stderr));
    }
    std::fs::write(&blueprint, SMALL).expect("written");
    assert_eq!(code(&castrum(dir.path(), &["plan", "--detailed-exitcode"])), 0, "nothing was touched");
    assert_eq!(code(&castrum(dir.path(), &["destroy", "--yes"])), 0);
    std::fs::write(&blueprint, SMALL.replace("count: 1", "count: 3")).expect("written");
    let again = castrum(dir.path(), &["apply", "--yes"]);
    assert_eq!(
        code(&again),
        0,
        "`apply` after `destroy` should accept any number of masters\n{}",
        text(&again.stderr)
    );
}

#[test]
fn listing_and_rotating_keys_prints_no_secrets() {
    let dir = new_project(SMALL);
    let run = |args: &[&str]| castrum(dir.path(), args);
    let early = run(&["keys", "rotate", "--yes"]);
    assert!(code(&early) != 0 && text(&early.stderr).contains("castrum apply"), "{}", text(&early.stderr));
    assert_eq!(code(&run(&["apply", "--yes"])), 0);
    let listed = || -> serde_json::Value {
        let listed = run(&["keys", "list", "--output", "json"]);
        assert_eq!(code(&listed), 0, "{}", text(&listed.stderr));
        serde_json::from_slice(&listed.stdout).expect("json")
    };
    let before = listed();
    assert_eq!((&before["stage"], &before["authorities"][0]["use"]), (&"steady".into(), &"active".into()));
    let unconfirmed = run(&["keys", "rotate"]);
    assert_eq!(
        code(&unconfirmed),
        64,
        "confirmation should require a terminal\n{}",
        text(&unconfirmed.stderr)
    );
    assert_eq!(listed(), before, "an unconfirmed rotation should not start");
    let rotated = run(&["keys", "rotate", "--yes"]);
    assert_eq!(code(&rotated), 0, "{}", text(&rotated.stderr));
    let after = listed();
    assert_eq!((&after["stage"], after["authorities"].as_array().map(Vec::len)), (&"steady".into(), Some(1)));
    for field in ["authority", "verify_key", "login"] {
        assert_ne!(after["authorities"][0][field], before["authorities"][0][field], "{field}");
    }
    let table = run(&["keys", "list"]);
    let shown = format!("{}{}{}", text(&table.stdout), text(&rotated.stderr), after);
    assert!(text(&table.stdout).contains("active") && !shown.contains("PRIVATE"), "{shown}");
    let again = run(&["plan", "--detailed-exitcode"]);
    assert_eq!(code(&again), 0, "there is something left to do\n{}", text(&again.stdout));
}

#[test]
fn keyring_can_be_reencrypted_with_a_passphrase_or_a_key() {
    let dir = new_project(SMALL);
    let run = |secrets: &str, args: &str| {
        let line = format!("{secrets} exec {} {args}", env!("CARGO_BIN_EXE_castrum"));
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &line]).current_dir(dir.path()).env_clear().env("HOME", dir.path());
        command.stdin(std::process::Stdio::null()).output().expect("castrum runs")
    };
    assert_eq!(code(&run("", "apply --yes")), 0);
    let old = "CASTRUM_KEYRING_PASSPHRASE=first";
    let new = "CASTRUM_KEYRING_NEW_PASSPHRASE=first";
    assert_eq!(code(&run(new, "keys reseal")), 64, "confirmation should require a terminal");
    let sealed = run(new, "keys reseal --yes");
    assert_eq!(code(&sealed), 0, "{}", text(&sealed.stderr));
    assert!(!text(&sealed.stderr).contains("first"), "the output leaks the passphrase");
    assert_ne!(code(&run("", "keys list")), 0, "the old key still decrypts the keyring");
    assert_eq!(code(&run(old, "keys list")), 0);
    assert_ne!(code(&run("CASTRUM_KEYRING_PASSPHRASE=another", "keys reseal --yes")), 0);
    assert_eq!(code(&run(old, "keys reseal --yes")), 0);
    assert_ne!(code(&run(old, "keys list")), 0, "the old passphrase still decrypts the keyring");
    assert_eq!(code(&run("", "apply --yes")), 0);
}

#[test]
fn forbidden_setting_change_blocks_the_whole_apply_until_it_is_reverted() {
    let world = tempfile::tempdir().expect("a directory");
    let site = format!("provider: sim, settings: {{ state: {} }}", world.path().join("world.json").display());
    let small = SMALL.replace("provider: sim", &site);
    let dir = new_project(&small);
    let run = |args: &[&str]| castrum(dir.path(), args);
    let (head, _) = small.split_once("stack:").expect("a stack");
    let declare = |settings: &str| {
        let stack = format!("{{ settings: {{ {settings} }} }}");
        std::fs::write(dir.path().join("cluster.yaml"), format!("{head}stack: {stack}\n"))
    };
    let lock = || std::fs::read_to_string(dir.path().join(".castrum/state.json")).expect("it exists");
    // Before the cluster exists, no setting is forbidden.
    declare("pod-network: { podCidr: 10.7.0.0/16 }").expect("written");
    assert_eq!(code(&run(&["apply", "--yes"])), 0);
    let original_lock = lock();

    declare("pod-network: { podCidr: 10.9.0.0/16 }, etcd: { quotaBytes: 4294967296 }").expect("written");
    let plan = run(&["plan"]);
    assert_eq!(code(&plan), 24);
    let printed = text(&plan.stdout);
    let (_, impact) = printed.split_once("Changes and their impact\n").expect("the changes");
    insta::assert_snapshot!("forbidden", format!("{impact}== stderr\n{}", text(&plan.stderr)));
    let json: serde_json::Value = serde_json::from_slice(&run(&["plan", "-o", "json"]).stdout).expect("JSON");
    let changes: Vec<_> = json["changes"].as_array().expect("changes").iter().collect();
    let change = |name: &str| changes.iter().find(|change| change["component"] == name).expect(name);
    assert_eq!(change("etcd")["class"], "restart");
    assert_eq!(change("pod-network")["class"], "forbidden");
    assert_eq!(change("pod-network")["nodes"]["masters"][0], "masters-1");
    let refused = run(&["apply", "--yes"]);
    assert!(code(&refused) == 24 && lock() == original_lock, "nothing was done\n{}", text(&refused.stderr));
    let moved = std::fs::rename(dir.path().join(".castrum/state.json"), dir.path().join("away"));
    assert!(moved.is_ok() && code(&run(&["plan"])) == 24, "the change should stay refused without the state");
    std::fs::rename(dir.path().join("away"), dir.path().join(".castrum/state.json"))
        .expect("the file is moved back");

    declare("pod-network: { podCidr: 10.7.0.0/16 }, etcd: { quotaBytes: 4294967296 }").expect("written");
    let applied = run(&["apply", "--yes"]);
    assert_eq!(code(&applied), 0, "{}", text(&applied.stderr));
    assert!(lock().contains("4294967296") && !lock().contains("2147483648"), "{}", lock());
    assert_eq!(code(&run(&["plan", "--detailed-exitcode"])), 0);
}

#[test]
fn first_and_last_host_setting_restart_no_other_component() {
    for stack in [concat!(env!("CARGO_MANIFEST_DIR"), "/../../blueprints/examples/stack"), "kubernetes"] {
        let blueprint = |host: &str| {
            format!(
                "apiVersion: castrum/v1\nname: a\nstack: {{ name: {stack} }}\nsites:\n  here: {{ provider: sim }}\n\
                 groups:\n  masters: {{ role: master, count: 1 }}\n  w: {{ role: agent, count: 1{host} }}\n"
            )
        };
        let dir = new_project(&blueprint(""));
        for host in [", host: { sysctls: { net.ipv4.tcp_keepalive_time: 601 } }", ""] {
            assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
            std::fs::write(dir.path().join("cluster.yaml"), blueprint(host)).expect("written");
            let plan = text(&castrum(dir.path(), &["plan"]).stdout);
            assert!(plan.contains("~ host on") && !plan.contains("nodes of the cluster"), "{plan}");
            assert!(!plan.contains("Will be interrupted"), "{plan}");
            assert!(
                plan.lines().all(|line| !line.ends_with(": restart") || line.contains("~ host on")),
                "{plan}"
            );
        }
    }
}

#[test]
fn saved_retry_plan_retries_the_failed_change() {
    let quota = "etcd: { quotaBytes: 4294967296 }";
    let changed = with_settings(SMALL, quota);
    let breaks = "provider: sim, settings: { components: { etcd: { breaksWith: [\"4294967296\"] } } }";
    let dir = new_project(SMALL);
    let run = |args: &[&str], expected_code: i32| {
        let ran = castrum(dir.path(), args);
        assert_eq!(code(&ran), expected_code, "{args:?}: {}", text(&ran.stderr));
    };
    let declare = |text: &str| std::fs::write(dir.path().join("cluster.yaml"), text).expect("written");
    run(&["apply", "--yes"], 0);
    declare(&changed.replace("provider: sim", breaks));
    run(&["apply", "--yes"], 23);
    // Removes the simulated fault without changing the component's settings.
    declare(&changed);
    run(&["plan", "--retry", "--out", "kept"], 0);
    run(&["apply", "kept", "--yes"], 0);
    run(&["plan", "--detailed-exitcode"], 0);
}

const THREE_MASTERS: &str = concat!(
    "\
apiVersion: castrum/v1
name: three
sites: { here: { provider: sim, settings: { state: WORLD } } }
groups:
  masters: { role: master, count: 3 }
  edges: { role: public-agent, count: 2 }
stack: { name: ",
    env!("CARGO_MANIFEST_DIR"),
    "/../../blueprints/examples/stack }
"
);

#[test]
fn plan_that_would_lose_quorum_is_refused_and_changes_nothing() {
    let world = tempfile::tempdir().expect("a directory");
    let state_path = world.path().join("world.json");
    let three = THREE_MASTERS.replace("WORLD", &state_path.display().to_string());
    let dir = new_project(&three);
    let run = |args: &[&str]| castrum(dir.path(), args);
    assert_eq!(code(&run(&["apply", "--yes"])), 0);
    let read = |path: &std::path::Path| std::fs::read_to_string(path).expect("it exists");
    let lock = || read(&dir.path().join(".castrum/state.json"));
    let running = read(&state_path);
    let (paused, agents) = running.split_once('\n').expect("a line for each node");
    let mut paused: serde_json::Value = serde_json::from_str(paused).expect("JSON");
    paused["resources"]["by_path"]["here/machine/masters-3"][0]["machine"]["power"] = "paused".into();
    paused["nodes"]["masters-3"]["paused"] = true.into();
    std::fs::write(&state_path, format!("{paused}\n{agents}")).expect("written");

    let rotated = run(&["keys", "rotate", "--yes"]);
    assert_eq!(code(&rotated), 24, "{}", text(&rotated.stderr));
    let keys: serde_json::Value =
        serde_json::from_str(&text(&run(&["keys", "list", "-o", "json"]).stdout)).expect("JSON");
    assert_eq!(
        keys["stage"], "steady",
        "a refused rotation should not start, or every later run would be refused too"
    );

    let original_lock = lock();
    let settings = "etcd: { quotaBytes: 4294967296 }";
    std::fs::write(dir.path().join("cluster.yaml"), with_settings(&three, settings)).expect("written");
    let plan = run(&["plan"]);
    assert_eq!(code(&plan), 24, "{}", text(&plan.stderr));
    insta::assert_snapshot!("refused", format!("{}== stderr\n{}", text(&plan.stdout), text(&plan.stderr)));
    let json: serde_json::Value = serde_json::from_slice(&run(&["plan", "-o", "json"]).stdout).expect("JSON");
    let violation = &json["disruption"]["violations"][0];
    assert_eq!((&json["disruption"]["safe"], &violation["rule"]), (&false.into(), &"quorum".into()));
    assert_eq!(
        (&violation["already_down"][0], &violation["taken_down"][0]),
        (&"masters-3".into(), &"masters-1".into())
    );
    let refused = run(&["apply", "--yes"]);
    assert_eq!(code(&refused), 24, "{}", text(&refused.stderr));
    assert!(text(&refused.stderr).contains("masters-3 is already down"), "{}", text(&refused.stderr));
    let output = text(&run(&["apply", "--yes", "-o", "json"]).stderr);
    let output =
        output.lines().last().map(serde_json::from_str::<serde_json::Value>).expect("a line").expect("JSON");
    assert_eq!(
        (&output["code"], &output["error"].as_array().map(Vec::len)),
        (&24.into(), &Some(2)),
        "{output}"
    );
    assert_eq!(lock(), original_lock, "nothing was pinned");

    std::fs::write(&state_path, running).expect("written");
    let applied = run(&["apply", "--yes"]);
    assert_eq!(code(&applied), 0, "{}", text(&applied.stderr));
}

#[test]
fn explain_wait_rejects_unknown_targets() {
    let dir = new_project(SMALL);
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    let explain_wait = |about: &str| castrum(dir.path(), &["run", "waits", about]);
    assert_eq!(text(&explain_wait("masters-1").stdout), "No waits for `masters-1`.\n");
    for about in ["cluster.yaml", "mastres-1"] {
        let refused = explain_wait(about);
        assert!(code(&refused) == 64 && text(&refused.stderr).contains("is not a node"), "{about}");
    }
}

#[test]
fn custom_check_scripts_are_inputs_to_the_plan() {
    let dir = new_project(&format!("{SMALL}checks: {{ own: {{ description: It passes., run: own.sh }} }}\n"));
    let script = |text: &str| std::fs::write(dir.path().join("own.sh"), text).expect("a script");
    let plan = || castrum(dir.path(), &["plan", "--detailed-exitcode"]);
    let missing = plan();
    assert_eq!(code(&missing), 10);
    assert!(text(&missing.stderr).contains("cannot read the script `own.sh`"), "{}", text(&missing.stderr));
    script("echo no interpreter\n");
    assert!(text(&plan().stderr).contains("`own.sh` does not begin with `#!`"));
    script("#!/bin/sh\nexit 0\n");
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    assert_eq!(code(&plan()), 0);
    script("#!/bin/sh\nexit 1\n");
    assert_eq!(code(&plan()), 2, "a changed script should show up in the plan");
    std::fs::remove_file(dir.path().join("own.sh")).expect("removed");
    std::os::unix::fs::symlink("/etc/hostname", dir.path().join("own.sh")).expect("a link");
    assert!(text(&plan().stderr).contains("is outside the blueprint's directory"));
}

#[test]
fn recover_finds_a_simulated_cluster_and_creates_a_keyring() {
    let world = tempfile::tempdir().expect("a directory");
    let site = format!("provider: sim, settings: {{ state: {} }}", world.path().join("world.json").display());
    let dir = new_project(&SMALL.replace("provider: sim", &site));
    let run = |args: &[&str]| castrum(dir.path(), args);
    assert_eq!(code(&run(&["state", "recover"])), 1, "there is no cluster yet");
    assert_eq!(code(&run(&["apply", "--yes"])), 0);
    let intact = run(&["state", "recover"]);
    assert_eq!(code(&intact), 0, "{}", text(&intact.stderr));
    assert!(text(&intact.stderr).contains("nothing to recover"), "{}", text(&intact.stderr));
    insta::assert_snapshot!("recover", text(&intact.stdout));

    std::fs::remove_dir_all(dir.path().join(".castrum")).expect("it was there");
    let json: serde_json::Value =
        serde_json::from_slice(&run(&["state", "recover", "-o", "json"]).stdout).expect("JSON");
    assert_eq!((&json["keyring"], &json["format_version"]), (&"missing".into(), &1.into()));
    assert!(json["findings"].as_array().is_some_and(|findings| findings.len() >= 3), "{json}");
    for (args, expected_code) in
        [(&["plan"][..], 24), (&["status"], 0), (&["apply", "--yes"], 24), (&["state", "recover"], 64)]
    {
        let message = run(args);
        assert_eq!(code(&message), expected_code, "{args:?}: {}", text(&message.stderr));
        let named = text(&message.stderr).contains("castrum state recover") || args == ["state", "recover"];
        assert!(named, "{args:?}: {}", text(&message.stderr));
    }
    assert!(
        !dir.path().join(".castrum/keyring").exists(),
        "an unconfirmed `recover` should not create a keyring"
    );
    let recovered = run(&["state", "recover", "--yes"]);
    assert_eq!(code(&recovered), 0, "{}", text(&recovered.stderr));
    assert_eq!(code(&run(&["apply", "--yes"])), 0);
    assert!(text(&run(&["state", "recover"]).stderr).contains("nothing to recover"));
}

#[test]
fn incomplete_destroy_exits_30_and_prints_the_labels_of_leftovers() {
    let dir = new_project(SMALL);
    let path = dir.path().join("cluster.yaml");
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    let stuck = SMALL.replace("provider: sim", "provider: sim, settings: { faults: { dead: [agents-2] } }");
    std::fs::write(&path, stuck).expect("written");
    let left = castrum(dir.path(), &["destroy", "--yes"]);
    let output = text(&left.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(code(&left), 30, "{output}");
    assert!(output.contains("castrum-resource=here/machine/agents-2"), "{output}");
    assert!(output.contains("then run `destroy` again"), "{output}");
    std::fs::write(&path, SMALL).expect("written");
    let ended = castrum(dir.path(), &["destroy", "--yes"]);
    assert_eq!(code(&ended), 0, "{}", text(&ended.stderr));
}

#[test]
fn explain_wait_shows_a_failed_step_until_a_later_run_succeeds() {
    let denied = "provider: sim, settings: { faults: { denied: [agents-2] } }";
    let dir = new_project(&SMALL.replace("provider: sim", denied));
    let waits = || -> serde_json::Value {
        let output = castrum(dir.path(), &["run", "waits", "agents-2", "-o", "json"]);
        assert_eq!(code(&output), 0, "{}", text(&output.stderr));
        serde_json::from_slice(&output.stdout).expect("JSON")
    };
    assert_ne!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    let output = waits();
    let wait = &output["waits"][0];
    assert_eq!(
        (&wait["condition"]["kind"], &wait["needs_apply"]),
        (&"operator-action".into(), &true.into()),
        "{output:#}"
    );
    assert!(wait["last_seen"].as_str().is_some_and(|seen| seen.contains("not allowed")), "{output:#}");
    std::fs::write(dir.path().join("cluster.yaml"), SMALL).expect("written");
    assert_eq!(code(&castrum(dir.path(), &["apply", "--yes"])), 0);
    assert_eq!(waits()["waits"], serde_json::json!([]));
}

#[test]
fn blueprint_option_works_before_and_after_every_command() {
    let dir = new_project(SMALL);
    std::fs::rename(dir.path().join("cluster.yaml"), dir.path().join("x.yaml")).expect("renamed");
    let run = |line: &str| castrum(dir.path(), &line.split(' ').collect::<Vec<_>>());
    for command in
        ["validate", "apply -y", "status", "node list", "keys list", "backup list", "run list", "version"]
    {
        for line in [format!("{command} -f x.yaml"), format!("-f x.yaml {command}")] {
            assert_eq!(code(&run(&line)), 0, "{line}");
        }
    }
    for (line, hint) in [
        ("backup x.yaml", "-f x.yaml"),
        ("status x.yaml", "-f x.yaml"),
        ("unlock", "state unlock"),
        ("plan a -f b", "twice"),
    ] {
        let output = run(line);
        assert!(
            code(&output) == 64 && text(&output.stderr).contains(hint),
            "{line}: {}",
            text(&output.stderr)
        );
    }
}

#[test]
fn missing_blueprint_is_answered_with_init() {
    let dir = new_project(SMALL);
    for command in ["validate", "fmt", "plan"] {
        let output = castrum(dir.path(), &[command, "nowhere.yaml"]);
        assert_eq!(code(&output), 10, "{command}");
        assert!(text(&output.stderr).contains("`castrum init`"), "{command}: {output:?}");
    }
}
