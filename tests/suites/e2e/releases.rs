//! Upgrades components between two real Debian releases during continuous etcd writes, and rolls back those
//! that are reversible.

use std::collections::{BTreeMap, BTreeSet};

use castrum_common::atomic;
use castrum_model::names::Digest;
use castrum_state::store::Project;

use super::{APPLY, DESTROY, keys, with_edit};
use crate::world::{
    APPLY_TIMEOUT, RunOutput, TestCluster, is_step_event, ok_if, poll_fast_until, poll_until, run_scenarios,
    scenario, setup,
};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 3), ("agents", "agent", 1)];
/// The upgraded components. The upgrade of etcd is irreversible, and that of the web server can be rolled back.
const UPGRADED: [&str; 2] = ["etcd", "web"];
const RELEASES: &str = "componentReleases: { etcd: trixie, web: trixie }";
/// A setting that restarts etcd.
const QUOTA: &str = "etcd: { quotaBytes: 1073741824 }";
/// Exit codes for pending changes (`--detailed-exitcode`) and for a refusal by a safety check.
const DIFFERENCES: i32 = 2;
const REFUSED: i32 = 24;
/// Exit code of a rollout that stopped at a failed health check.
const HEALTH: i32 = 23;

/// Writes consecutive keys, each to the first master that accepts it. Retries a write whose response is lost.
const WRITER: &str = r#"
import base64, json, ssl, sys, time, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/client.pem")
encode = lambda text: base64.b64encode(text.encode()).decode()
def put(host, number):
    body = json.dumps({"key": encode("test/%06d" % number), "value": encode(str(number))}).encode()
    request = urllib.request.Request("https://%s:2379/v3/kv/put" % host, data=body)
    urllib.request.urlopen(request, timeout=2, context=context).read()
number, gap, last = 0, 0.0, time.time()
while True:
    for host in sys.argv[1:]:
        try:
            put(host, number)
            break
        except OSError:
            continue
    else:
        time.sleep(0.05)
        continue
    number, gap, last = number + 1, max(gap, time.time() - last), time.time()
    with open("/run/written", "w") as file:
        file.write("%d %d" % (number, gap * 1000))
    time.sleep(0.02)
"#;

const READER: &str = r#"
import base64, json, ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/client.pem")
encode = lambda text: base64.b64encode(text.encode()).decode()
body = json.dumps({"key": encode("test/"), "range_end": encode("test0"), "count_only": True}).encode()
request = urllib.request.Request("https://%s:2379/v3/kv/range" % sys.argv[1], data=body)
print(json.load(urllib.request.urlopen(request, timeout=5, context=context))["count"])
"#;

/// Activates or deactivates an etcd alarm.
const ALARM: &str = r#"
import json, ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/client.pem")
body = json.dumps({"action": sys.argv[2], "memberID": 0, "alarm": "NOSPACE"}).encode()
request = urllib.request.Request("https://%s:2379/v3/maintenance/alarm" % sys.argv[1], data=body)
urllib.request.urlopen(request, timeout=5, context=context).read()
"#;

#[test]
fn key_rotation_and_upgrades_lose_no_writes() {
    let world = TestCluster::new("upgrade", GROUPS, "rollout: { minReady: 1s }\n");

    run_scenarios(
        "releases",
        &world,
        &[
            APPLY,
            scenario("key rotation", &keys::rotate_under_writes),
            scenario("key list", &keys::assert_key_list_shows_new_ca).needs(&["key rotation"]),
            scenario("private agent", &keys::new_key_opens_a_private_agent).needs(&["key rotation"]),
            setup("select releases", &|world| world.configure_stack(RELEASES)),
            scenario("upgrade check", &assert_upgrade_check_changes_nothing),
            scenario("upgrade", &|world| with_long_bake(world, || upgrade_loses_no_write(world))),
            scenario("refused rollback", &irreversible_rollback_is_refused).needs(&["upgrade"]),
            scenario("rollback", &reversible_component_rolls_back).needs(&["upgrade"]),
            scenario("etcd alarm", &assert_etcd_alarm_blocks_rollout).needs(&["upgrade"]),
            scenario("failed upgrade", &assert_failed_upgrade_stops_at_first_master)
                .needs(&["rollback", "etcd alarm"]),
            DESTROY,
        ],
    );
}

/// Slows the rollouts of `work` down, so that a fault takes effect before the next node changes.
fn with_long_bake<T>(world: &TestCluster, work: impl FnOnce() -> T) -> T {
    with_edit(world, "minReady: 1s", "minReady: 10s", work)
}

fn upgrade_loses_no_write(world: &TestCluster) {
    let before = world.units();
    assert!(version(world, "etcd").contains("3.4."), "{}", version(world, "etcd"));

    start_writing(world);
    let previous = bundle(world, "web");
    let upgrading = world.start(&[&["upgrade", "--yes"][..], &UPGRADED].concat());
    assert_corrupt_bundle_is_rejected(world, &previous);
    let upgraded = upgrading.wait(APPLY_TIMEOUT);
    assert_eq!(upgraded.code, 0, "{}", upgraded.tail());
    let (written, gap) = stop_writing(world);
    eprintln!("upgraded in {:?}; {written} writes, longest gap {gap} ms", upgraded.took);

    assert!(upgraded.stderr.contains("irreversible change to `etcd`"), "{}", upgraded.tail());
    let reports_backup = |line: &str| line.contains("created backup ") && line.contains("before the change");
    assert!(upgraded.stderr.lines().any(reports_backup), "{}", upgraded.tail());
    assert_backed_up_first(world);
    for (component, next) in [("web", "1.26."), ("etcd", "3.5.")] {
        assert!(version(world, component).contains(next), "{}", version(world, component));
    }
    assert_no_write_lost(world, written);
    assert_eq!(restarted(&before, world), names(&UPGRADED));
}

fn irreversible_rollback_is_refused(world: &TestCluster) {
    let before = world.units();
    let refused = run(world, &["rollback", "--yes"], &["etcd"]);
    assert_eq!(refused.code, REFUSED, "{}", refused.tail());
    let message = refused.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(message.contains("this downgrade is not supported"), "{}", refused.tail());
    assert_eq!(world.units(), before, "a refused rollback restarted a unit");
}

fn reversible_component_rolls_back(world: &TestCluster) {
    let before = world.units();
    let back = run(world, &["rollback", "--yes"], &["web"]);
    assert_eq!(back.code, 0, "{}", back.tail());
    eprintln!("rolled back in {:?}", back.took);
    assert_eq!(restarted(&before, world), names(&["web"]));
    assert!(version(world, "web").contains("1.22."));
    world.assert_converged();
}

/// Corrupts the masters' copies of a new bundle before the agent downloads it. The agent must reject them and
/// keep its current version until a valid copy exists.
fn assert_corrupt_bundle_is_rejected(world: &TestCluster, previous: &Digest) {
    let start =
        || world.exec("agents-1", "systemctl show --property=InvocationID --value castrum-web.service");
    let before = start();
    let next = poll_fast_until(APPLY_TIMEOUT, "the next bundle to be pinned", || {
        let next = bundle(world, "web");
        if next == *previous { Err(next.to_string()) } else { Ok(next) }
    });
    let masters = || world.nodes().iter().filter(|node| node.starts_with("masters-"));
    let is_unpacked = format!("test ! -d /opt/castrum/store/web-{} || echo yes", next.short());
    poll_fast_until(APPLY_TIMEOUT, "every master to unpack the new bundle", || {
        ok_if(masters().all(|master| world.exec(master, &is_unpacked).contains("yes")))
    });
    masters().for_each(|master| world.toggle_blob_corruption(master, &next));
    let refused =
        format!("journalctl --output=cat --unit=castrum-agent | grep -c 'expected {}' || true", next.short());
    poll_until(APPLY_TIMEOUT, "the agent to reject the corrupt bundle", || {
        ok_if(world.exec("agents-1", &refused).trim() != "0")
    });
    assert_eq!(start(), before, "web was restarted");
    masters().for_each(|master| world.toggle_blob_corruption(master, &next));
}

/// An etcd alarm blocks the rollout of an etcd change. The same run continues once the alarm is cleared.
fn assert_etcd_alarm_blocks_rollout(world: &TestCluster) {
    let master = world.address("masters-1");
    let before = world.units();
    python(world, ALARM, &format!("{master} ACTIVATE"));
    poll_until(APPLY_TIMEOUT, "every master to see the alarm", || {
        let checks = run(world, &["get", "checks", "-o", "json"], &[]);
        let checks: serde_json::Value = serde_json::from_str(&checks.stdout).expect("JSON");
        let alarms = checks["items"].as_array().expect("a list").iter().filter(|it| it["check"] == "alarms");
        let seen: Vec<&str> = alarms.filter_map(|it| it["verdict"].as_str()).collect();
        if seen == ["critical"; 3] { Ok(()) } else { Err(format!("{seen:?}")) }
    });
    world.edit(RELEASES, &format!("{RELEASES}, settings: {{ {QUOTA} }}"));
    let changing = world.start(&["apply", "--yes"]);
    poll_until(APPLY_TIMEOUT, "the change to wait for the alarm", || {
        let waits = run(world, &["run", "waits"], &[]);
        ok_if(waits.stdout.contains("check alarms of etcd"))
    });
    assert_eq!(world.units(), before, "something was restarted in spite of the alarm");
    python(world, ALARM, &format!("{master} DEACTIVATE"));
    let changed = changing.wait(APPLY_TIMEOUT);
    assert_eq!(changed.code, 0, "{}", changed.tail());
    assert_eq!(restarted(&before, world), names(&["etcd"]));
}

/// Upgrades the web server together with a setting that makes it crash. The first master must roll back both, and
/// no other master may get them.
fn assert_failed_upgrade_stops_at_first_master(world: &TestCluster) {
    // A node rolls back to its last change that has finished baking.
    for node in world.nodes() {
        poll_until(APPLY_TIMEOUT, "the previous change to finish baking", || {
            ok_if(world.exec(node, "grep -c last_good /var/lib/castrum/state.json || true").trim() == "0")
        });
    }
    let before = world.units();
    let previous = versions(world, "web");
    world.edit(QUOTA, &format!("{QUOTA}, web: {{ directives: broken; }}"));
    let failed = with_long_bake(world, || run(world, &["upgrade", "--yes"], &["web"]));
    assert_eq!(failed.code, HEALTH, "{}", failed.tail());
    assert_eq!(versions(world, "web"), previous, "a master does not run the previous version");
    let after = world.units();
    let touched: Vec<_> = after.keys().filter(|unit| before.get(*unit) != after.get(*unit)).collect();
    assert!(matches!(touched[..], [(_, unit)] if unit == "castrum-web.service"), "{touched:?}");
    world.edit("broken;", "etag off;");
    let fixed = run(world, &["apply", "--yes"], &[]);
    assert_eq!(fixed.code, 0, "{}", fixed.tail());
    let next = versions(world, "web");
    assert!(next.is_disjoint(&previous) && next.len() == 1, "{next:?} after {previous:?}");
}

/// The versions of a component that masters run.
fn versions(world: &TestCluster, component: &str) -> BTreeSet<String> {
    let masters = world.nodes().iter().filter(|node| node.starts_with("masters-"));
    masters.map(|master| version_on(world, master, component)).collect()
}

/// The bundle of a component, as the lock file pins it.
fn bundle(world: &TestCluster, component: &str) -> Digest {
    let lock = Project::for_blueprint(&world.blueprint())
        .read_record()
        .expect("a lock file")
        .expect("the lock file exists");
    lock.pins.components[component].bundle.as_ref().expect("a bundle").digest.clone()
}

fn run(world: &TestCluster, verb: &[&str], components: &[&str]) -> RunOutput {
    world.start(&[verb, components].concat()).wait(APPLY_TIMEOUT)
}

/// Asserts that all backups were taken before the first manifest was published.
fn assert_backed_up_first(world: &TestCluster) {
    let listed = run(world, &["backup", "list", "-o", "json"], &[]);
    let listed: serde_json::Value = serde_json::from_str(&listed.stdout).expect("JSON");
    let backups = listed["items"].as_array().expect("a list").iter();
    let last = backups.filter_map(|backup| backup["taken_at"].as_u64()).max().expect("a backup");
    let journal = world.journal();
    let first_publish =
        journal.last_run().iter().find(|event| is_step_event(event, "step-started", "publish "));
    assert!(last < first_publish.expect("a change").at.0, "{listed:#}");
}

fn assert_upgrade_check_changes_nothing(world: &TestCluster) {
    let before = world.units();
    let checked = run(world, &["upgrade", "--check", "--detailed-exitcode"], &UPGRADED);
    assert_eq!(checked.code, DIFFERENCES, "{}", checked.tail());
    for expected in ["etcd-server 3.4.", "restart, irreversible", "nginx 1.22."] {
        assert!(checked.stdout.contains(expected), "the output lacks `{expected}`\n{}", checked.stdout);
    }
    assert_eq!(world.units(), before);
    world.apply_ok();
    assert_eq!(
        world.journal().last_steps(),
        Vec::<String>::new(),
        "`apply` should not upgrade pinned versions"
    );
}

/// Starts the etcd writer on `agents-1`, and returns the masters' addresses.
pub(super) fn start_writing(world: &TestCluster) -> Vec<String> {
    // An earlier scenario may have left its writer, and its keys would make up for lost writes.
    world.exec("agents-1", "systemctl stop writer; rm -f /run/written");
    world.etcdctl("masters-1", "del --prefix test/");

    let masters = master_addresses(world);
    copy_master_key_to_agent(world, "/run/client.pem");
    world.ssh("agents-1", &format!("sudo tee /run/writer.py >/dev/null <<'END'\n{WRITER}\nEND"));
    let all = masters.join(" ");
    world.ssh("agents-1", &format!("sudo systemd-run --quiet --unit=writer python3 /run/writer.py {all}"));
    masters
}

/// Stops the writer. Returns the number of acknowledged writes and the longest gap between them in
/// milliseconds.
pub(super) fn stop_writing(world: &TestCluster) -> (u64, u64) {
    let output = world.ssh("agents-1", "sudo systemctl stop writer; cat /run/written");
    let mut numbers = output.split_whitespace().map(|number| number.parse().expect("a number"));
    (numbers.next().expect("a count"), numbers.next().expect("a time"))
}

pub(super) fn assert_no_write_lost(world: &TestCluster, written: u64) {
    for master in &master_addresses(world) {
        let found: u64 = python(world, READER, master).trim().parse().expect("a number");
        assert!(written > 10 && found >= written, "{master} has {found} of {written} written keys");
    }
}

pub(super) fn python(world: &TestCluster, script: &str, arg: &str) -> String {
    copy_master_key_to_agent(world, "/run/client.pem");
    world.ssh("agents-1", &format!("sudo python3 - {arg} <<'END'\n{script}\nEND"))
}

/// Copies the current certificate and key of `masters-1` to `path` on `agents-1`, because etcd rejects an
/// agent's own key.
pub(super) fn copy_master_key_to_agent(world: &TestCluster, path: &str) {
    let pair = world.exec("masters-1", "cd /var/lib/castrum/pki && cat node.crt node.key");
    let path = world.root("agents-1").join(path.trim_start_matches('/'));
    atomic::write(&path, pair.as_bytes(), 0o600).expect("the file is written");
}

fn master_addresses(world: &TestCluster) -> Vec<String> {
    let masters = world.nodes().iter().filter(|node| node.starts_with("masters-"));
    masters.map(|master| world.address(master).to_string()).collect()
}

/// The version of a component's binary on `masters-1`.
fn version(world: &TestCluster, component: &str) -> String {
    version_on(world, "masters-1", component)
}

fn version_on(world: &TestCluster, node: &str, component: &str) -> String {
    let command = if component == "web" { "sbin/nginx -v" } else { "bin/etcd --version" };
    world.exec(node, &format!("/opt/castrum/active/{component}/store/usr/{command} 2>&1"))
}

/// The components that restarted on any node since `before`.
fn restarted(before: &BTreeMap<(String, String), String>, world: &TestCluster) -> BTreeSet<String> {
    let after = world.units();
    assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
    let other = before.iter().filter(|(unit, start)| after.get(*unit) != Some(*start));
    let unit = |unit: &str| unit.trim_start_matches("castrum-").trim_end_matches(".service").to_owned();
    other.map(|((_, name), _)| unit(name)).collect()
}

fn names(components: &[&str]) -> BTreeSet<String> {
    components.iter().map(|&name| name.to_owned()).collect()
}
