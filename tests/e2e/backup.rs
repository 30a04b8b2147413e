//! What quorum stores hold, that of the swarm among them: taken off the nodes, refused when it was altered, and brought back on all masters together.

use std::fs::File;
use std::process::Command;
use std::time::Duration;

use castrum_engine::backup::BackupWriter;
use castrum_model::names::Digest;
use castrum_planner::backup::Backup;
use castrum_provider::PowerState;
use serde_json::Value;

use crate::expired_certificates::{certificates_end, says_of_its_swarm};
use crate::full::work_is_done;
use crate::world::{APPLY, Cut, LARGE, Ran, World, catch, of_step, until, whether};

const COMMAND: Duration = Duration::from_mins(2);
/// A swarm that was founded anew has scheduled again what it holds, and engines have found each other.
const SCHEDULED: Duration = Duration::from_mins(3);
const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

#[test]
fn what_quorum_stores_hold_is_taken_off_the_nodes_and_brought_back() {
    let world = World::new("backup", LARGE, "timeouts: { heartbeat: 10s }\n");
    world.apply_well();
    work_is_done(&world);
    put(&world, "legion", "tenth");
    world.inside("masters-1", SERVICES);
    world.leave_a_stray_manager();
    let taken = taken(&world, &[]);
    let [item, swarm] = ["etcd", "swarm"].map(|component| item_of(&taken, component));
    assert!(swarm["content"]["services"] == 2 && swarm["content"]["configs"] == 20, "{taken}");
    let clear = swarm["sha256"].as_str().expect("a digest").to_owned();
    let [name, swarm] = [item, swarm].map(|item| item["name"].as_str().expect("a name").to_owned());
    let path = world.dir().join(format!(".castrum/backups/{name}.castrum-backup"));
    let sealed = std::fs::read(&path).expect("the backup");
    assert!(!sealed.windows(6).any(|window| window == b"legion"), "it is in the clear");
    let key = world.dir().join("config/castrum/keys").join(world.id().as_str());
    let snapshot = Command::new("age").args(["-d", "-i"]).args([&key, &path]).output().expect("`age` runs");
    assert_eq!(item["sha256"], Digest::of(&snapshot.stdout).as_str(), "`age` decrypts the backup");
    nothing_is_left(&world);

    put(&world, "legion", "ninth");
    let verified = run(&world, &["backup", "verify"]);
    assert_eq!(verified.code, 0, "{}", verified.tail());
    let mut bent = sealed.clone();
    let middle = bent.len() / 2;
    bent[middle] ^= 1;
    std::fs::write(&path, &bent).expect("written");
    let refused = run(&world, &["backup", "verify", &name]);
    assert_eq!(refused.code, 1, "{}", refused.tail());
    assert!(refused.stderr.contains("altered"), "{}", refused.tail());
    std::fs::write(&path, &sealed).expect("written");
    nothing_is_left(&world);

    let elsewhere = world.dir().join("elsewhere");
    let elsewhere = elsewhere.to_str().expect("a path");
    for _ in 0..2 {
        self::taken(&world, &["--to", elsewhere, "--keep", "1", "--no-verify"]);
        std::thread::sleep(Duration::from_secs(1));
    }
    let listed = json(&run(&world, &["backup", "list", "--from", elsewhere, "-o", "json"]));
    let items = listed["items"].as_array().expect("a list");
    assert!(items.len() == 2 && items[0]["verified"] == false, "{listed}");
    let revision = |value: &Value| value["content"]["revision"].as_u64().expect("a revision");
    assert!(revision(item_of(&listed, "etcd")) > revision(item), "{listed}");
    a_swarm_is_taken_that_is_never_at_rest_and_none_that_is_locked(&world);
    what_was_taken_comes_back(&world, &name);
    a_restore_that_is_killed_is_completed_by_an_apply(&world, &name);
    the_swarm_comes_back(&world, &swarm);
    for master in MASTERS {
        let held = format!("ls /var/lib/castrum/depot | grep {clear} || true");
        until(COMMAND, "the snapshot of the swarm to be gone", || {
            whether(world.inside(master, &held).is_empty())
        });
    }
    the_loss_of_all_masters_is_survived(&world, [&name, &swarm]);
    world.destroy_well();
}

#[test]
fn a_swarm_whose_founder_is_lost_is_founded_by_another_master() {
    let world = World::new("founder", LARGE, "timeouts: { heartbeat: 10s }\n");
    world.apply_well();
    work_is_done(&world);
    world.inside("masters-1", SERVICES);
    let taken = taken(&world, &[]);
    let [store, swarm] = ["etcd", "swarm"].map(|component| item_of(&taken, component));
    let name = |item: &Value| item["name"].as_str().expect("a name").to_owned();
    let names = [name(store), name(swarm)];
    certificates_end(&world);
    what_cannot_be_laid_down_is_begun(&world, swarm);
    let [_, swarm] = &names;
    world.cut("masters-1", Cut::Port(2377));
    let restore = world.start(&["restore", swarm, "--yes"]);
    // Such an engine goes on by itself, and joins nothing else before it has left.
    until(APPLY, "the other masters to be half way in", || {
        let statuses = world.statuses();
        let half_way = |master: &&str| statuses.get(*master).is_some_and(|it| says_of_its_swarm(it, "503"));
        whether(MASTERS[1..].iter().all(half_way))
    });
    world.lose(&["masters-1"]);
    let restored = restore.wait(APPLY);
    eprintln!("{}\n{}", restored.tail(), world.journal().tail(400));
    assert_eq!(restored.code, 0, "{}", restored.tail());
    it_serves(&world);
    world.assert_nothing_double();
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
    one_master_is_enough(&world, &names);
    world.destroy_well();
}

/// The cluster goes with its project, and another one goes on with what it held, when somebody names the former.
#[test]
fn another_cluster_goes_on_with_what_one_held() {
    let world = World::new("heir", &[("masters", "master", 1), ("agents", "agent", 1)], "");
    world.apply_well();
    put(&world, "legion", "tenth");
    world.docker("masters-1", "config create motto /etc/hostname");
    let kept = world.dir().join("kept");
    let taken = taken(&world, &["--to", kept.to_str().expect("a path")]);
    let path = |component| {
        let name = item_of(&taken, component)["name"].as_str().expect("a name");
        kept.join(format!("{name}.castrum-backup")).to_str().expect("a path").to_owned()
    };
    let (store, swarm, former) = (path("etcd"), path("swarm"), world.id().to_string());
    world.destroy_well();
    std::fs::remove_file(world.dir().join("castrum.lock")).expect("the lock file");
    std::fs::remove_dir_all(world.dir().join(".castrum")).expect("the project's own folder");
    world.apply_well();
    assert_ne!(world.id().as_str(), former);
    let refused = run(&world, &["restore", &store, "--yes"]);
    assert_eq!(refused.code, 24, "{}", refused.tail());
    assert!(refused.stderr.contains(&format!("--from-cluster {former}")), "{}", refused.tail());
    assert_eq!(get(&world, "masters-1", "legion"), "");
    let restoring = world.start(&["restore", &store, &swarm, "--from-cluster", &former, "--yes"]);
    what_is_founded_is_lost(&world);
    let restored = restoring.wait(APPLY);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    assert_eq!(get(&world, "masters-1", "legion"), "tenth");
    assert!(world.docker("masters-1", "config ls --format '{{.Name}}'").contains("motto"));
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
    world.destroy_well();
}

/// The engine leaves what the script has founded in it, before an agent knows of that: the next agent founds it once more.
fn what_is_founded_is_lost(world: &World) {
    let there = |path: &str| {
        let look = format!("ls -d /var/lib/castrum/docker/{path} 2>/dev/null || true");
        whether(!world.inside("masters-1", &look).is_empty())
    };
    catch(APPLY, "the swarm to be restored", || there("restoring"));
    world.inside("masters-1", "systemctl stop castrum-agent.service");
    until(APPLY, "the swarm to be founded", || there("replaced-*/founded"));
    world.docker("masters-1", "swarm leave --force");
    world.inside("masters-1", "systemctl start castrum-agent.service");
}

/// A backup that is whole by its seal, and holds nothing of a swarm. The installer is killed when its founder has tried it.
fn what_cannot_be_laid_down_is_begun(world: &World, like: &Value) {
    let bytes = b"nothing of a swarm";
    let about: Backup = serde_json::from_value(like.clone()).expect("what is known of a backup");
    let (name, size) = ("swarm-20200101T000000Z".to_owned(), bytes.len() as u64);
    let about = Backup { name, size, sha256: Digest::of(bytes), ..about };
    let path = world.dir().join(format!(".castrum/backups/{}.castrum-backup", about.name));
    let out = File::create_new(&path).expect("a file");
    let mut writer = BackupWriter::new(&world.keyring(), &about, &path, out).expect("a writer");
    writer.write(bytes).expect("encrypted");
    writer.finish().expect("complete");
    let restore = world.start(&["restore", &about.name, "--yes"]);
    until(APPLY, "its founder to fail", || {
        whether(world.statuses().values().any(|heard| says_of_its_swarm(heard, "the script failed")))
    });
    restore.kill();
}

/// Two of three masters are lost for good: the third goes on from the backups, and lets new ones in.
fn one_master_is_enough(world: &World, names: &[String; 2]) {
    world.lose(&["masters-1", "masters-3"]);
    let restored = world.start(&["restore", &names[0], &names[1], "--yes"]).wait(APPLY);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("two masters of three were made anew after {:?}", restored.took);
    it_serves(world);
    world.assert_nothing_double();
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
}

/// The only one of a component.
pub(crate) fn item_of<'a>(listed: &'a Value, component: &str) -> &'a Value {
    let items = listed["items"].as_array().expect("a list").iter();
    let mut own = items.filter(|item| item["component"] == component);
    own.next()
        .filter(|_| own.next().is_none())
        .unwrap_or_else(|| panic!("not one of {component}: {listed:#}"))
}

/// While services come and go without a pause; and where managers were locked, it is said at once and not when it is too late.
fn a_swarm_is_taken_that_is_never_at_rest_and_none_that_is_locked(world: &World) {
    let restless = world.dir().join("restless");
    let to = ["--to", restless.to_str().expect("a path")];
    world.inside("masters-2", RESTLESS);
    let taken = taken(world, &to);
    world.inside("masters-2", "rm /run/restless");
    assert_eq!(item_of(&taken, "swarm")["verified"], true, "{taken}");
    world.docker("masters-1", "swarm update --autolock=true");
    let refused = run(world, &[&["backup"], &to[..]].concat());
    world.docker("masters-1", "swarm update --autolock=false");
    assert!(refused.code == 1 && refused.stderr.contains("autolocked"), "{}", refused.tail());
}

/// One that drained nodes would run if they were active for a moment, and more than a manager is sent of the log in half a minute.
const SERVICES: &str = "
docker() { /opt/castrum/active/docker/store/usr/bin/docker \"$@\"; }
docker service create --detach --no-resolve-image --mode global --name idle \
    --constraint engine.labels.castrum.role==master localhost/nothing
for each in $(seq 20); do head -c 100000 /dev/urandom | base64 | docker config create config-$each -; done
";
const RESTLESS: &str = "
touch /run/restless
setsid sh -c 'while [ -e /run/restless ]; do
    /opt/castrum/active/docker/store/usr/bin/docker service create --detach --no-resolve-image --name restless localhost/nothing
    /opt/castrum/active/docker/store/usr/bin/docker service rm restless
done' </dev/null >/dev/null 2>&1 &
";
/// Counts how many scripts that found a swarm are at work at once.
const COUNT: &str = "
touch /run/counting
setsid sh -c 'while [ -e /run/counting ]; do
    ps -eo pgid,args | grep \"[F]ounds the swarm\" | cut -c1-9 | sort -u | wc -l
    sleep 0.1
done' </dev/null >/run/counted 2>&1 &
";

/// The agent that founds the swarm is killed while its script is at work: the next one waits for that, and begins none beside it.
fn the_founders_agent_is_killed(world: &World) -> &'static str {
    let mut founder = None;
    catch(APPLY, "a master to found the swarm", || {
        let founds = |master: &&&str| {
            let work = "ls -d /var/lib/castrum/docker/restoring 2>/dev/null || true";
            !world.inside(master, work).is_empty()
        };
        founder = MASTERS[1..].iter().find(founds).copied();
        whether(founder.is_some())
    });
    let founder = founder.expect("a master");
    world.inside(founder, COUNT);
    world.inside(founder, "kill -9 $(systemctl show --property=MainPID --value castrum-agent.service)");
    let kept = "ls -d /var/lib/castrum/docker/replaced-*/founded 2>/dev/null || true";
    until(APPLY, "the swarm to be founded", || whether(!world.inside(founder, kept).is_empty()));
    let most = world.inside(founder, "rm /run/counting; sort -n /run/counted | tail -n 1");
    assert_eq!(most.trim(), "1", "scripts at once on {founder}");
    founder
}

/// On one of the masters, and everybody joins it. What ran then runs again, and nothing is restarted but what stands on it.
fn the_swarm_comes_back(world: &World, name: &str) {
    let before = world.units();
    let identity =
        |node: &str| world.docker(node, "info --format '{{.Swarm.NodeID}} {{.Swarm.LocalNodeState}}'");
    let agent = identity("agents-1");
    world.docker("masters-2", "service rm hello");
    // Another master than the one that it was taken on founds it, and that one is switched on and joins.
    world.set_power(&["masters-1"], PowerState::Off);
    let restoring = world.start(&["restore", name, "--yes"]);
    let founder = the_founders_agent_is_killed(world);
    let restored = restoring.wait(APPLY);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("the restore of the swarm took {:?}", restored.took);
    assert_ne!(identity("agents-1"), agent, "it is the same member");
    it_serves(world);
    // An engine is, too, where it still gossips with those that it has left.
    let others = |(node, unit): &(String, String)| {
        let killed = node == founder && unit == "castrum-agent.service";
        node != "masters-1" && unit != "castrum-docker.service" && !killed
    };
    for (unit, start) in world.units().iter().filter(|(unit, _)| others(unit)) {
        let same = before.get(unit) == Some(start);
        assert_eq!(same, unit.1 != "castrum-edge.service", "{unit:?}");
    }
    world.assert_nothing_double();
    let again = world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "{}", again.tail());
    let kept = world.on(founder, "sudo sh -c 'ls /var/lib/castrum/docker/replaced-*/swarm/raft'");
    assert!(kept.contains("wal"), "what there was is not kept: {kept}");
}

/// Whether the service that was made before the backup runs as it did, and can be reached.
fn it_serves(world: &World) {
    until(SCHEDULED, "both replicas to run", || {
        let shown =
            world.docker("masters-3", "service ls --filter name=hello --format '{{.Name}} {{.Replicas}}'");
        if shown.trim() == "hello 2/2" { Ok(()) } else { Err(shown) }
    });
    work_is_done(world);
    let idle = world.docker("masters-2", "node ls --filter role=manager --format '{{.Availability}}'");
    assert!(idle.lines().all(|line| line.trim() == "Drain"), "masters take workload: {idle}");
    let ever = world.docker("masters-2", "service ps idle --format '{{.Node}} {{.CurrentState}}'");
    assert_eq!(ever.trim(), "", "a master took workload for a moment");
}

/// On every master, and nothing but the store is restarted for it.
fn what_was_taken_comes_back(world: &World, name: &str) {
    put(world, "cohort", "first");
    let before = world.units();
    let refused = run(world, &["restore", name]);
    assert_eq!(refused.code, 64, "nobody was asked\n{}", refused.tail());
    assert_eq!(get(world, "masters-2", "legion"), "ninth");
    // Named by its path, as one that somebody keeps elsewhere.
    let elsewhere = world.dir().join("elsewhere.castrum-backup");
    std::fs::copy(world.dir().join(format!(".castrum/backups/{name}.castrum-backup")), &elsewhere)
        .expect("copied");
    let restored = run(world, &["restore", elsewhere.to_str().expect("a path"), "--yes"]);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("a restore took {:?}", restored.took);
    as_it_was_taken(world);
    for (unit, start) in &world.units() {
        let same = before.get(unit) == Some(start);
        assert_eq!(same, unit.1 != "castrum-etcd.service", "{unit:?}");
    }
    put(world, "cohort", "second");
    assert_eq!(get(world, "masters-3", "cohort"), "second", "it takes writes");
}

fn a_restore_that_is_killed_is_completed_by_an_apply(world: &World, name: &str) {
    let mut restore = world.follow(&["restore", name, "--yes"]);
    restore.reach("a master to be told", |event| of_step(event, "step-started", "publish masters-1"));
    restore.run.kill();
    world.apply_well();
    as_it_was_taken(world);
}

/// Their machines are removed, with all that was on them. New ones are made, and the others find and join them.
fn the_loss_of_all_masters_is_survived(world: &World, names: [&str; 2]) {
    world.lose(&MASTERS);
    let refused = world.apply();
    assert_eq!(refused.code, 24, "an apply would begin with nothing\n{}", refused.tail());
    let restored = world.start(&["restore", names[0], names[1], "--yes"]).wait(APPLY);
    assert_eq!(restored.code, 0, "{}", restored.tail());
    eprintln!("all masters were made anew after {:?}", restored.took);
    for master in MASTERS {
        assert_eq!(get(world, master, "legion"), "tenth", "{master}");
    }
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(COMMAND, &nodes, |_| true);
    world.assert_nothing_double();
    it_serves(world);
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
}

/// The masters hold what was taken, keep what they had before, and have nothing of it lying about in the clear.
fn as_it_was_taken(world: &World) {
    for master in MASTERS {
        assert_eq!(get(world, master, "legion"), "tenth", "{master}");
        assert_eq!(get(world, master, "cohort"), "", "{master}: what was written since is gone");
        let kept = world.on(master, "sudo sh -c 'ls -d /var/lib/castrum/etcd/replaced-*/member'");
        assert!(!kept.trim().is_empty(), "{master} keeps what it had");
        until(COMMAND, "the snapshot to be gone", || {
            let clear =
                world.on(master, "sudo sh -c 'grep -l legion /var/lib/castrum/depot/* 2>/dev/null; true'");
            if clear.trim().is_empty() { Ok(()) } else { Err(format!("{master} has {clear}")) }
        });
    }
    let lock = std::fs::read_to_string(world.dir().join("castrum.lock")).expect("a lock file");
    assert!(!lock.contains("restores"), "{lock}");
}

pub(crate) fn get(world: &World, master: &str, key: &str) -> String {
    world.on(master, &format!("sudo {ETCDCTL} get --print-value-only {key}")).trim().to_owned()
}

fn run(world: &World, words: &[&str]) -> Ran {
    world.start(words).wait(APPLY)
}

fn json(ran: &Ran) -> Value {
    assert_eq!(ran.code, 0, "{}", ran.tail());
    serde_json::from_str(&ran.stdout).expect("JSON")
}

pub(crate) fn taken(world: &World, more: &[&str]) -> Value {
    let ran = run(world, &[&["backup", "-o", "json"], more].concat());
    eprintln!("a backup took {:?}", ran.took);
    json(&ran)
}

pub(crate) fn put(world: &World, key: &str, value: &str) {
    world.on("masters-1", &format!("sudo {ETCDCTL} put {key} {value}"));
}

const ETCDCTL: &str = "env ETCDCTL_API=3 /opt/castrum/active/etcd/store/usr/bin/etcdctl \
     --cacert /var/lib/castrum/pki/ca.crt --cert /var/lib/castrum/pki/node.crt --key /var/lib/castrum/pki/node.key \
     --endpoints https://127.0.0.1:2379";

/// Neither scratch folders nor members of it stay on the master.
fn nothing_is_left(world: &World) {
    let left = world.on(
        "masters-1",
        "sudo sh -c 'ls -d /var/lib/castrum/backup.scratch-* 2>/dev/null; pgrep -f \"name scratc[h]\"; true'",
    );
    assert_eq!(left.trim(), "", "left on the master");
}
