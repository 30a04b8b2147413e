//! Runs the CLI on the example blueprints.

use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_artifacts::Cache;
use castrum_tests::cloud::{Account, Cloud, castrum, with_example_stack};
use serde_json::json;

use crate::support::mutations;

/// Splits a cloud's example into the text before its `sites` and the text after them. Drops the header comment,
/// and selects the example stack.
fn example_without_sites(cloud: Cloud) -> (String, String) {
    let text = with_example_stack(&fs::read_to_string(cloud.example()).unwrap());
    let (head, rest) = text[text.find("apiVersion:").unwrap()..].split_once("\nsites:\n").unwrap();
    let tail = rest.split_inclusive('\n').skip_while(|line| line.starts_with(' ')).collect();
    (head.to_owned(), tail)
}

/// Runs the CLI in `dir`, and returns its output. The command must exit with `code`.
pub fn run(account: &Account, dir: &Path, args: &[&str], code: i32) -> String {
    let mut command = Command::new(castrum());
    command.args(args).current_dir(dir).env("HOME", dir).envs(&account.environment);
    let output = command.env("XDG_CACHE_HOME", Cache::default_root().parent().unwrap()).output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "`castrum {}`\n{text}", args.join(" "));
    text
}

pub async fn example_is_valid_and_can_be_planned(account: &Account) {
    let (head, tail) = example_without_sites(account.cloud);
    let expected = example_without_sites(Cloud::Aws);
    assert_eq!((&head, &tail), (&expected.0, &expected.1), "the examples should differ only in `sites`");
    let dir = tempfile::tempdir().unwrap();
    let blueprint = dir.path().join("cluster.yaml");
    fs::copy(account.cloud.example(), &blueprint).unwrap();
    run(account, dir.path(), &["validate"], 0);
    assert_eq!(account.proxy.take_calls(), [], "`validate` should work offline");

    let mut sites = json!({ "cloud": { "provider": account.cloud.name(), "settings": account.settings } });
    fs::write(&blueprint, format!("{head}\nsites: {sites}\n{tail}")).unwrap();
    let before = account.inventory().await;
    let plan = run(account, dir.path(), &["plan"], 0);
    for expected in [
        "network in cloud: nodes",
        "masters-1..masters-3 in cloud",
        " x machine of type ",
        if account.cloud == Cloud::Azure { "6 x disk of 30 GiB" } else { "6 x disk of 20 GiB" },
        "4 x public IPv4 address",
        "1 x NAT gateway",
    ] {
        assert!(plan.contains(expected), "the plan lacks `{expected}`\n{plan}");
    }
    let mut calls = account.proxy.take_calls();
    assert!(!calls.is_empty(), "the first `plan` should contact the cloud\n{plan}");

    let mut unedited = sites.clone();
    unedited["cloud"]["settings"]["admin"] = json!(["203.0.113.7/32"]);
    fs::write(&blueprint, format!("{head}\nsites: {unedited}\n{tail}")).unwrap();
    let refusal = run(account, dir.path(), &["apply", "--yes"], 11);
    assert!(refusal.contains("`admin` has the placeholder"), "{refusal}");

    // The floating IPs of a private cloud are often in the company's network.
    unedited["cloud"]["settings"]["admin"] = json!(["192.168.1.20/32"]);
    fs::write(&blueprint, format!("{head}\nsites: {unedited}\n{tail}")).unwrap();
    let is_refused = account.cloud != Cloud::OpenStack;
    let output = run(account, dir.path(), &["plan"], if is_refused { 11 } else { 0 });
    assert_eq!(output.contains("`admin` has only private ranges"), is_refused, "{output}");

    let mistyped = match account.cloud {
        Cloud::Aws | Cloud::OpenStack => "m5.larg",
        Cloud::Gcp => "e2-standar-2",
        Cloud::Azure => "Standard_D2s_v",
    };
    sites["cloud"]["settings"]["instanceType"] = json!(mistyped);
    fs::write(&blueprint, format!("{head}\nsites: {sites}\n{tail}")).unwrap();
    let refusal = run(account, dir.path(), &["apply", "--yes"], 11);
    assert!(refusal.contains(&format!("`{mistyped}` is not offered")), "{refusal}");
    sites["cloud"]["settings"].as_object_mut().unwrap().remove("instanceType");
    sites["cloud"]["settings"]["cidr"] = json!("10.0.0.0/24");
    fs::write(&blueprint, format!("{head}\nsites: {sites}\n{}", tail.replace("count: 2", "count: 300")))
        .unwrap();
    let refusal = run(account, dir.path(), &["plan"], 11);
    assert!(refusal.contains("has room for at most"), "{refusal}");
    calls.extend(account.proxy.take_calls());
    assert_eq!(mutations(&calls), [""; 0]);
    account.inventory().await.assert_eq(&before, "after `plan` and a refused `apply`");
}

pub async fn preview_of_the_example_calls_no_api(account: &Account) {
    let before = account.inventory().await;
    let (head, tail) = example_without_sites(account.cloud);
    let sites = json!({ "cloud": { "provider": account.cloud.name(), "settings": account.settings } });
    let packaged = format!("kubernetes, version: {}", castrum_tests::stack::packaged_version());
    let base =
        format!("{head}\nsites: {sites}\n{tail}").replace(castrum_tests::stack::EXAMPLE_DIR, &packaged);
    let dir = tempfile::tempdir().unwrap();
    let blueprint = dir.path().join("cluster.yaml");
    fs::write(&blueprint, &base).unwrap();
    let commit =
        "git init -q; git add .; git -c user.name=Tester -c user.email=tester@example.org commit -qm Base";
    assert!(Command::new("sh").args(["-ec", commit]).current_dir(dir.path()).status().unwrap().success());
    account.proxy.take_calls();

    fs::write(&blueprint, base.replace("count: 2", "count: 3")).unwrap();
    let preview = run(account, dir.path(), &["plan", "--base", "HEAD"], 0);
    assert!(preview.contains("+ machine agents-3"), "{preview}");
    assert_eq!(account.proxy.take_calls(), [], "the preview should work offline");
    account.inventory().await.assert_eq(&before, "after the preview");
}

pub async fn subnet_in_the_pod_range_is_refused_before_anything_is_created(account: &Account) {
    let settings = account.private_site_in_existing_network("10.77.1.0/24").await;
    let blueprint = json!({
        "apiVersion": "castrum/v1",
        "name": "overlap",
        "sites": { "cloud": { "provider": account.cloud.name(), "settings": settings } },
        "groups": { "masters": { "role": "master", "count": 1, "schedulable": true } },
        "stack": { "version": castrum_tests::stack::packaged_version(), "settings": { "pod-network": { "podCidr": "10.76.0.0/14" } } },
    });
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cluster.yaml"), format!("{blueprint:#}")).unwrap();

    let refusal = run(account, dir.path(), &["plan"], 11);
    for expected in ["overlaps the container range 10.76.0.0/14", "`stack.settings.pod-network.podCidr`"] {
        assert!(refusal.contains(expected), "{refusal}");
    }
    assert_eq!(mutations(&account.proxy.take_calls()), [""; 0]);
}

/// Asserts that the commands of an existing cluster end with exit code 11 if `setting` names a missing account.
async fn assert_missing_account_is_refused(cloud: Cloud, setting: &str) {
    let account = Account::start(cloud).await;
    let dir = tempfile::tempdir().unwrap();
    let (head, tail) = example_without_sites(cloud);
    let mut sites = json!({ "cloud": { "provider": cloud.name(), "settings": account.settings } });
    sites["cloud"]["settings"][setting] = json!("missing-account");
    fs::write(dir.path().join("cluster.yaml"), format!("{head}\nsites: {sites}\n{tail}")).unwrap();
    let site = json!({ "provider": cloud.name(), "identity": "an earlier account" });
    let lock = json!({ "format_version": 3, "cluster_id": "0123456789ab", "cluster_name": "demo", "sites": { "cloud": site } });
    fs::write(dir.path().join("castrum.lock"), lock.to_string()).unwrap();
    for command in [&["plan"][..], &["apply", "--yes"], &["destroy", "--yes"]] {
        let output = run(&account, dir.path(), command, 11);
        assert!(output.contains("missing-account"), "{output}");
    }
}

mod gcp {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn missing_project_is_refused() {
        super::assert_missing_account_is_refused(super::Cloud::Gcp, "project").await;
    }
}

mod azure {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn missing_resource_group_is_refused() {
        super::assert_missing_account_is_refused(super::Cloud::Azure, "resourceGroup").await;
    }
}
