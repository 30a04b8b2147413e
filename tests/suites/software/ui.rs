//! The dashboard in headless Chromium. The tests use only the keyboard.

pub(crate) mod browser;

use std::fs;

use castrum_tests::print_uncaptured;
use serde_json::json;

use super::install;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SETTLE_TIMEOUT, SMALL, TestCluster, ok_if, poll_until, run_scenarios,
    scenario,
};
use browser::{Browser, ENTER, ESCAPE};

const IMAGE: &str = "castrum.internal/system:1";
/// It must be shown as text.
const LOG_LINE: &str = "<img src=x onerror=alert(1)>";

const LARGE_SIMULATION: &str = "\
apiVersion: castrum/v1
name: thousand
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 3 }
  agents: { role: agent, count: 997 }
stack: { name: ./stack }
";

/// Starts the dashboard and opens its link.
fn open(world: &TestCluster) -> (RunningProcess, Browser) {
    let server = world.start(&["ui", "-o", "json"]);
    let browser = Browser::open_dashboard(&server, world.dir());
    (server, browser)
}

#[test]
fn dashboard_shows_a_real_cluster() {
    let world = TestCluster::kubernetes("ui", SMALL);
    let rule = json!({ "alert": "Heartbeat", "expr": "vector(1)", "labels": { "severity": "info" }, "annotations": { "summary": "Always fires." } });
    world.set(
        "stack.settings.prometheus",
        json!({ "scrapeSeconds": 10, "rules": [{ "name": "test", "rules": [rule] }] }),
    );
    let serve = format!("echo '{LOG_LINE}'; trap exit TERM; busybox httpd -f -p 8080 -h / & wait");
    let shop = json!({ "image": IMAGE, "command": ["sh", "-c", serve], "host": "shop.example.org", "envFromSecrets": ["db"] });
    let report = json!({ "image": IMAGE, "command": ["sh", "-c", "true"], "schedule": "0 3 * * *" });
    let entries = json!({
        "db": { "chart": "castrum/postgresql" },
        "shop": { "chart": "castrum/app", "needs": ["db"], "values": shop },
        "report": { "chart": "castrum/job", "values": report },
    });
    install(&world, entries);
    world.run_ok(&["backup", "create"]);

    let (_server, browser) = open(&world);
    browser.await_text(&["Overview"]);

    run_scenarios(
        "ui",
        &world,
        &[
            scenario("pages", &|_| every_page_shows_data(&browser)),
            scenario("keyboard", &|_| links_and_fields_work_with_the_keyboard(&browser)),
            scenario("logs", &|world| logs_hide_the_logins_of_the_dashboard(world, &browser))
                .needs(&["pages"]),
            scenario("form", &|world| form_previews_a_change(world, &browser)),
            scenario("run in progress", &|world| pages_follow_an_apply(world, &browser)),
        ],
    );
}

fn every_page_shows_data(browser: &Browser) {
    let pages: [(&str, &str, &[&str]); 14] = [
        ("gn", "nodes", &["3 of 3 nodes", "public-1 healthy public-agent", "Memory"]),
        ("gc", "components", &["Wave 1", "kube-apiserver", "3/3"]),
        ("gr", "runs", &["castrum apply", "succeeded", "critical path", "agents-1"]),
        (
            "gs",
            "software",
            &["db healthy", "data-db-0", "shop.example.org", "CronJob report scheduled 0 3 * * *"],
        ),
        ("gp", "catalog", &["postgresql", "1 release"]),
        ("gw", "workloads", &["default db StatefulSet Ready 1/1", "default report CronJob Scheduled"]),
        ("gt", "routes", &["shop Ingress in default Served shop.example.org/", "0 requests"]),
        ("gd", "pods", &["default db-0 Running 1/1"]),
        ("gv", "volumes", &["default data-db-0 Bound agents-1", "Disk use", "GiB"]),
        ("ge", "events", &["Scheduled default pod/db-0"]),
        ("gl", "logs", &["300 lines, oldest first"]),
        ("ga", "alerts", &["Heartbeat info", "Always fires."]),
        ("gb", "backups", &["default--data-db-0-20", "frozen", "etcd-20", "restored in"]),
        (
            "go",
            "overview",
            &["Nodes 3 of 3 healthy", "Releases 3 of 3 healthy", " cores", "GiB of", "min ago"],
        ),
    ];
    for (shortcut, name, texts) in pages {
        browser.press(shortcut);
        browser.await_text(texts);
        browser.checkpoint(name);
    }
}

fn links_and_fields_work_with_the_keyboard(browser: &Browser) {
    browser.tab_to(".skip");
    browser.press(ENTER);
    assert!(browser.has_focus("main"));
    browser.tab_to("nav a[href='#/nodes']");
    browser.press(ENTER);
    browser.await_text(&["3 of 3 nodes"]);
    browser.press("/masters");
    browser.await_text(&["1 of 3 nodes"]);
    browser.tab_to("tbody a");
    browser.press(ENTER);
    browser.await_text(&["Last heartbeat", "etcd healthy"]);
    browser.checkpoint("node");

    browser.press("gs");
    browser.await_text(&["Deployment"]);
    browser.tab_to("[aria-label='Logs of shop']");
    browser.press(ENTER);
    browser.await_text(&[LOG_LINE]);
    browser.checkpoint("pod-logs");
}

fn logs_hide_the_logins_of_the_dashboard(world: &TestCluster, browser: &Browser) {
    assert!(world.run_ok(&["logs", "--grep", "publickey"]).stdout.contains("Accepted publickey for castrum"));
    world.exec("masters-1", "systemd-run --unit=other --wait sh -c 'echo another publickey; sleep 1'");
    poll_until(SETTLE_TIMEOUT, "the other line to arrive", || {
        ok_if(world.run_ok(&["logs", "--grep", "^another"]).stdout.contains("another publickey"))
    });

    browser.eval("location.hash = '#/logs?grep=publickey'");
    browser.await_text(&["another publickey"]);
    assert_eq!(browser.eval("document.body.innerText.includes('Accepted publickey')"), false);
}

fn form_previews_a_change(world: &TestCluster, browser: &Browser) {
    let blueprint = fs::read(world.blueprint()).expect("a blueprint");
    browser.press("gp");
    browser.await_text(&["postgresql"]);
    browser.tab_to("a[href='#/catalog/castrum%2Fapp']");
    browser.press(ENTER);
    browser.await_text(&["replicas", "needs"]);
    browser.tab_to("[name='values.image']");
    browser.press("blog:2");
    browser.tab_to("[name='values.host']");
    browser.press(&format!("Not a host{ENTER}"));
    browser.await_text(&["cluster.yaml:", "Not a host"]);
    browser.checkpoint("form-error");

    // The Tab key selects the text of a field, so typing replaces it.
    browser.tab_to("[name='values.host']");
    browser.press(&format!("blog.example.org{ENTER}"));
    browser.await_text(&[
        "Blueprint change",
        "+ install app",
        "castrum package install castrum/app",
        "blog.example.org",
    ]);
    browser.checkpoint("form");
    assert_eq!(fs::read(world.blueprint()).expect("a blueprint"), blueprint);
}

fn pages_follow_an_apply(world: &TestCluster, browser: &Browser) {
    browser.press(&format!("{ESCAPE}gr"));
    browser.await_text(&["Timeline"]);
    browser.tab_to(".scrolling");
    // The job keeps the run going until the test has seen it.
    let wait = "until [ -e /tmp/go ]; do busybox sleep 1; done";
    world.set("software.migrate", json!({ "chart": "castrum/job", "timeout": "10m", "values": { "image": IMAGE, "command": ["sh", "-c", wait] } }));
    let apply = world.start(&["apply", "--yes"]);
    browser.await_text(&["Run in progress", "Result running", "migrate"]);
    assert!(browser.has_focus(".scrolling"), "an update moved the focus");
    browser.checkpoint("run-in-progress");

    let pod = world.await_kubectl(
        &["get", "pods", "--selector=app.kubernetes.io/instance=migrate", "--output=name"],
        |name| !name.is_empty(),
    );
    world.await_field(pod.trim(), "{.status.phase}", "Running");
    world.kubectl(&["exec", pod.trim(), "--", "busybox", "touch", "/tmp/go"]);
    let ran = apply.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    browser.await_text(&["Result succeeded", "migrate"]);
    browser.press("gs");
    browser.await_text(&["Job migrate complete"]);
    browser.checkpoint("jobs");
}

#[test]
fn dashboard_lists_a_thousand_nodes() {
    let world = TestCluster::with_blueprint("ui-large", LARGE_SIMULATION);
    world.apply_ok();
    let (_server, browser) = open(&world);
    browser.await_text(&["of 1,000 healthy", "Simulated nodes have no metrics"]);
    // The second frame begins after the first one, which has the list, was laid out and painted.
    let milliseconds = browser.eval(
        "(async () => {
            const started = performance.now();
            location.hash = '#/nodes';
            do await new Promise(requestAnimationFrame); while (document.querySelectorAll('tbody tr').length < 1000);
            await new Promise(requestAnimationFrame);
            return Math.round(performance.now() - started);
        })()",
    );
    print_uncaptured(format!("ui: listing 1,000 nodes took {milliseconds} ms"));
    browser.checkpoint("thousand-nodes");
    browser.press("/agents-997");
    browser.await_text(&["1 of 1,000 nodes", "agents-997 healthy"]);
}
