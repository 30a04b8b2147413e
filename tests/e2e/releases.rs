//! Two real versions of the platform: an upgrade while the store is written to, and the way back where there is one.

use std::collections::{BTreeMap, BTreeSet};

use castrum_artifacts::atomic;
use castrum_engine::state::Project;
use castrum_model::names::Digest;

use crate::world::{APPLY, Ran, World, catch, of_step, until, whether};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 3), ("agents", "agent", 1)];
/// What is upgraded: an engine with its swarm and a store that have no way back, and two that have one.
const UPGRADED: [&str; 4] = ["containerd", "docker", "etcd", "prometheus"];
const RELEASES: &str =
    "componentReleases: { containerd: trixie, docker: trixie, etcd: trixie, prometheus: trixie }";
/// A setting that restarts the store.
const QUOTA: &str = "etcd: { quotaBytes: 1073741824 }";
/// The exit codes of a look that found something, and of a safety guard.
const DIFFERENCES: i32 = 2;
const REFUSED: i32 = 24;
/// The exit code of a health gate that did not open.
const HEALTH: i32 = 23;

/// Writes one key after another, each to the first master that takes it; an answer that is lost is asked for again.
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

pub(super) const READER: &str = r#"
import base64, json, ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/client.pem")
encode = lambda text: base64.b64encode(text.encode()).decode()
body = json.dumps({"key": encode("test/"), "range_end": encode("test0"), "count_only": True}).encode()
request = urllib.request.Request("https://%s:2379/v3/kv/range" % sys.argv[1], data=body)
print(json.load(urllib.request.urlopen(request, timeout=5, context=context))["count"])
"#;

/// Raises an alarm of the store, or takes it back.
const ALARM: &str = r#"
import json, ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/client.pem")
body = json.dumps({"action": sys.argv[2], "memberID": 0, "alarm": "NOSPACE"}).encode()
request = urllib.request.Request("https://%s:2379/v3/maintenance/alarm" % sys.argv[1], data=body)
urllib.request.urlopen(request, timeout=5, context=context).read()
"#;

#[test]
fn an_upgrade_loses_no_write_restarts_what_it_changes_and_goes_back_where_it_can() {
    let world = World::new("upgrade", GROUPS, "");
    eprintln!("made in {:?}", world.apply_well().took);
    world.edit("{ name: swarm }", &format!("{{ name: swarm, {RELEASES} }}"));

    let before = world.units();
    assert!(version(&world, "etcd").contains("3.4."), "{}", version(&world, "etcd"));
    nothing_is_done_by_looking(&world);
    let masters = start_writing(&world);
    let former = bundle(&world, "containerd");
    let upgrading = world.start(&[&["upgrade", "--yes"][..], &UPGRADED].concat());
    a_bent_bundle_is_not_taken(&world, &former);
    let upgraded = upgrading.wait(APPLY);
    assert_eq!(upgraded.code, 0, "{}", upgraded.tail());
    let (written, gap) = stop_writing(&world);
    eprintln!("upgraded in {:?}; {written} writes, none for {gap} ms at the longest", upgraded.took);
    assert!(upgraded.stderr.contains("there is no way back: `etcd`"), "{}", upgraded.tail());
    assert!(upgraded.stderr.contains("backed up before it: "), "{}", upgraded.tail());
    assert_backed_up_first(&world);
    for (component, next) in [("docker", " 26."), ("etcd", "3.5.")] {
        assert!(version(&world, component).contains(next), "{}", version(&world, component));
    }
    for master in &masters {
        let found: u64 = python(&world, READER, master).trim().parse().expect("a number");
        assert!(written > 10 && found >= written, "{found} of {written} keys by {master}");
    }
    assert_eq!(restarted(&before, &world), names(&UPGRADED));

    let before = world.units();
    let refused = run(&world, &["rollback", "--yes"], &["etcd"]);
    assert_eq!(refused.code, REFUSED, "{}", refused.tail());
    assert!(refused.stderr.contains("there is no way back"), "{}", refused.tail());
    assert_eq!(world.units(), before, "a rollback that is refused does nothing");
    let back = run(&world, &["rollback", "--yes"], &["containerd", "prometheus"]);
    assert_eq!(back.code, 0, "{}", back.tail());
    eprintln!("back in {:?}", back.took);
    assert_eq!(restarted(&before, &world), names(&["containerd", "prometheus"]));
    assert!(version(&world, "containerd").contains("1.6."));
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply after it did something");
    an_alarm_holds_up_every_change_of_the_store(&world, &masters[0]);
    a_version_that_does_not_start_is_tried_on_one_master(&world);
    world.destroy_well();
}

/// The masters have unpacked a bundle, and their copies of it are bent when it is the agent's turn: it takes none of them, and runs
/// what it ran until there is a whole one.
fn a_bent_bundle_is_not_taken(world: &World, former: &Digest) {
    let start = || {
        world.inside("agents-1", "systemctl show --property=InvocationID --value castrum-containerd.service")
    };
    let before = start();
    let next = catch(APPLY, "the next bundle to be pinned", || {
        let next = bundle(world, "containerd");
        if next == *former { Err(next.to_string()) } else { Ok(next) }
    });
    let masters = || world.nodes().iter().filter(|node| node.starts_with("masters-"));
    let is_unpacked = format!("test ! -d /opt/castrum/store/containerd-{} || echo yes", next.short());
    catch(APPLY, "every master to have unpacked it", || {
        whether(masters().all(|master| world.inside(master, &is_unpacked).contains("yes")))
    });
    masters().for_each(|master| world.bend(master, &next));
    let refused =
        format!("journalctl --output=cat --unit=castrum-agent | grep -c 'and not {}' || true", next.short());
    until(APPLY, "the agent to refuse it", || whether(world.inside("agents-1", &refused).trim() != "0"));
    assert_eq!(start(), before, "what runs was touched");
    masters().for_each(|master| world.bend(master, &next));
}

/// While there is an alarm, no member of the store is restarted for a change of it; the same run goes on when that is over.
fn an_alarm_holds_up_every_change_of_the_store(world: &World, master: &str) {
    let before = world.units();
    python(world, ALARM, &format!("{master} ACTIVATE"));
    until(APPLY, "every master to see the alarm", || {
        let checks = run(world, &["get", "checks", "-o", "json"], &[]);
        let checks: serde_json::Value = serde_json::from_str(&checks.stdout).expect("JSON");
        let alarms = checks["items"].as_array().expect("a list").iter().filter(|it| it["check"] == "alarms");
        let seen: Vec<&str> = alarms.filter_map(|it| it["verdict"].as_str()).collect();
        if seen == ["critical"; 3] { Ok(()) } else { Err(format!("{seen:?}")) }
    });
    world.edit(RELEASES, &format!("{RELEASES}, settings: {{ {QUOTA} }}"));
    let changing = world.start(&["apply", "--yes"]);
    until(APPLY, "the change to wait for the alarm", || {
        let waits = run(world, &["explain", "wait"], &[]);
        whether(waits.stdout.contains("check alarms of etcd"))
    });
    assert_eq!(world.units(), before, "something was restarted in spite of the alarm");
    python(world, ALARM, &format!("{master} DEACTIVATE"));
    let changed = changing.wait(APPLY);
    assert_eq!(changed.code, 0, "{}", changed.tail());
    assert_eq!(restarted(&before, world), names(&["etcd"]));
}

/// A newer version comes with a setting that it does not start with: the first master that gets both goes back from both, and nobody
/// else gets them.
fn a_version_that_does_not_start_is_tried_on_one_master(world: &World) {
    let (before, former) = (world.units(), versions(world, "prometheus"));
    world.edit(QUOTA, &format!("{QUOTA}, prometheus: {{ retention: 999y }}"));
    let failed = run(world, &["upgrade", "--yes"], &["prometheus"]);
    assert_eq!(failed.code, HEALTH, "{}", failed.tail());
    assert_eq!(versions(world, "prometheus"), former, "it does not run what it ran before");
    let after = world.units();
    let touched: Vec<_> = after.keys().filter(|unit| before.get(*unit) != after.get(*unit)).collect();
    assert!(matches!(touched[..], [(_, unit)] if unit == "castrum-prometheus.service"), "{touched:?}");
    world.edit("999y", "8d");
    let mended = run(world, &["apply", "--yes"], &[]);
    assert_eq!(mended.code, 0, "{}", mended.tail());
    let next = versions(world, "prometheus");
    assert!(next.is_disjoint(&former) && next.len() == 1, "{next:?} after {former:?}");
}

/// The versions of a component that masters run.
fn versions(world: &World, component: &str) -> BTreeSet<String> {
    let masters = world.nodes().iter().filter(|node| node.starts_with("masters-"));
    masters.map(|master| version_on(world, master, component)).collect()
}

/// The bundle of a component, as the lock file pins it.
fn bundle(world: &World, component: &str) -> Digest {
    let lock = Project::of(&world.blueprint()).read_lock().expect("a lock file").expect("it is there");
    lock.pins.components[component].bundle.as_ref().expect("a bundle").digest.clone()
}

fn run(world: &World, verb: &[&str], components: &[&str]) -> Ran {
    world.start(&[verb, components].concat()).wait(APPLY)
}

/// Every backup was taken before a node was given anything else.
fn assert_backed_up_first(world: &World) {
    let listed = run(world, &["backup", "list", "-o", "json"], &[]);
    let listed: serde_json::Value = serde_json::from_str(&listed.stdout).expect("JSON");
    let backups = listed["items"].as_array().expect("a list").iter();
    let last = backups.filter_map(|backup| backup["taken_at"].as_u64()).max().expect("a backup");
    let journal = world.journal();
    let given = journal.last_run().iter().find(|event| of_step(event, "step-started", "publish "));
    assert!(last < given.expect("a change").at.0, "{listed:#}");
}

fn nothing_is_done_by_looking(world: &World) {
    let before = world.units();
    let looked = run(world, &["upgrade", "--check", "--detailed-exitcode"], &UPGRADED);
    assert_eq!(looked.code, DIFFERENCES, "{}", looked.tail());
    for told in
        ["etcd-server 3.4.", "docker.io 20.10.", "restart, irreversible", "containerd 1.6.", "prometheus 2."]
    {
        assert!(looked.stdout.contains(told), "no `{told}`\n{}", looked.stdout);
    }
    assert_eq!(world.units(), before);
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply upgrades nothing");
}

/// Begins to write on `agents-1`; the addresses of the masters.
pub(super) fn start_writing(world: &World) -> Vec<String> {
    let heard = world.statuses();
    let masters: Vec<String> =
        heard.keys().filter(|node| node.starts_with("masters-")).map(|node| address(world, node)).collect();
    lend_master_key(world, "/run/client.pem");
    world.on("agents-1", &format!("sudo tee /run/writer.py >/dev/null <<'END'\n{WRITER}\nEND"));
    let all = masters.join(" ");
    world.on("agents-1", &format!("sudo systemd-run --quiet --unit=writer python3 /run/writer.py {all}"));
    masters
}

/// Ends writing: how many writes were answered, and the longest time in milliseconds without one.
pub(super) fn stop_writing(world: &World) -> (u64, u64) {
    let told = world.on("agents-1", "sudo systemctl stop writer; cat /run/written");
    let mut numbers = told.split_whitespace().map(|word| word.parse().expect("a number"));
    (numbers.next().expect("a count"), numbers.next().expect("a time"))
}

pub(super) fn python(world: &World, script: &str, arg: &str) -> String {
    lend_master_key(world, "/run/client.pem");
    world.on("agents-1", &format!("sudo python3 - {arg} <<'END'\n{script}\nEND"))
}

/// Copies the current certificate and key of `masters-1` to `path` on `agents-1`, because etcd rejects an agent's own key.
pub(super) fn lend_master_key(world: &World, path: &str) {
    let pair = world.inside("masters-1", "cd /var/lib/castrum/pki && cat node.crt node.key");
    let path = world.root("agents-1").join(path.trim_start_matches('/'));
    atomic::write(&path, pair.as_bytes(), 0o600).expect("written");
}

fn address(world: &World, node: &str) -> String {
    let shown = world.on(node, "hostname -I");
    shown.split_whitespace().next().expect("an address").to_owned()
}

/// What the program of a component on `masters-1` says of its version.
fn version(world: &World, component: &str) -> String {
    version_on(world, "masters-1", component)
}

fn version_on(world: &World, node: &str, component: &str) -> String {
    let path = format!("/opt/castrum/active/{component}/store/usr/bin/{component}");
    world.on(node, &format!("sudo {path} --version 2>&1"))
}

/// The components of which some process is another one than before.
fn restarted(before: &BTreeMap<(String, String), String>, world: &World) -> BTreeSet<String> {
    let after = world.units();
    assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
    let other = before.iter().filter(|(unit, start)| after.get(*unit) != Some(*start));
    let unit = |unit: &str| unit.trim_start_matches("castrum-").trim_end_matches(".service").to_owned();
    other.map(|((_, name), _)| unit(name)).collect()
}

fn names(components: &[&str]) -> BTreeSet<String> {
    components.iter().map(|&name| name.to_owned()).collect()
}
