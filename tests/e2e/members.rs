//! Masters come, are lost for good, get other machines, and go, while somebody writes to the quorum store without a pause; nothing of it is lost.

use std::time::Duration;

use crate::world::{APPLY, World, until};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 1)];
/// A member whose machine is gone is expelled when it has been silent for so long.
const LIMITS: &str = "timeouts: { heartbeat: 10s }\n";
const ETCDCTL: &str = "env ETCDCTL_API=3 /opt/castrum/active/etcd/store/usr/bin/etcdctl \
     --cacert /var/lib/castrum/pki/ca.crt --cert /var/lib/castrum/pki/node.crt --key /var/lib/castrum/pki/node.key \
     --endpoints https://127.0.0.1:2379";
const DOCKER: &str = "/opt/castrum/active/docker/store/usr/bin/docker";

#[test]
fn masters_come_are_lost_and_go_while_the_store_is_written_to() {
    let world = World::new("members", GROUPS, LIMITS);
    let made = world.apply_well();
    let store = started(&world);
    write_on(&world);

    masters(&world, 1, 3);
    let grown = world.apply_well();
    assert_eq!(members(&world), ["masters-1", "masters-2", "masters-3"]);
    assert_eq!(managers(&world), 3);
    world.leave_a_stray_manager();
    who_leads_the_swarm_is_seen(&world);

    // Agents are made while the lost master is still to be expelled, one of them at the address that this one had.
    let before = world.address("masters-2");
    world.lose(&["masters-2", "agents-1"]);
    world.edit("agents: { role: agent, count: 1 }", "agents: { role: agent, count: 2 }");
    let replaced = world.apply_well();
    assert_ne!(world.address("masters-2"), before, "the new machine is at the address of the old one");
    assert_eq!(members(&world), ["masters-1", "masters-2", "masters-3"]);
    assert_eq!(managers(&world), 3);
    nothing_is_left_to_do(&world);

    // One that is there goes to another machine, while it is written to as before.
    let identity = || world.docker("masters-3", "info --format '{{.Swarm.NodeID}}'");
    let before = identity();
    let anew = world.start(&["node", "replace", "masters-3", "--yes"]).wait(APPLY);
    assert_eq!(anew.code, 0, "{}", anew.tail());
    assert_ne!(identity(), before, "it is the same machine");
    assert_eq!(members(&world), ["masters-1", "masters-2", "masters-3"]);
    assert_eq!(managers(&world), 3);
    nothing_is_left_to_do(&world);

    masters(&world, 3, 5);
    let five = world.apply_well();
    assert_eq!((members(&world).len(), managers(&world)), (5, 5));

    masters(&world, 5, 3);
    let shrunk = world.apply_well();
    assert_eq!(members(&world), ["masters-1", "masters-2", "masters-3"]);
    assert_eq!(managers(&world), 3);
    assert_eq!(world.machines().len(), 5, "three masters and two agents");
    assert_eq!(started(&world), store, "the store was restarted where it stayed");
    nothing_is_lost(&world);
    nothing_is_left_to_do(&world);
    let growth = [("made", made), ("1 to 3", grown), ("3 to 5", five), ("5 to 3", shrunk)];
    let losses = [("lost", replaced), ("replaced", anew)];
    eprintln!(
        "{:?} {:?}",
        growth.map(|(what, ran)| (what, ran.took)),
        losses.map(|(what, ran)| (what, ran.took))
    );
    world.destroy_well();
}

#[test]
fn masters_get_other_names_all_at_once_and_the_store_and_the_swarm_go_on() {
    let world = World::new("renamed", &[("masters", "master", 3), ("agents", "agent", 1)], "");
    world.apply_well();
    world.on("masters-1", &format!("sudo {ETCDCTL} put kept yes"));
    let swarm = |node: &str| world.docker(node, "info --format '{{.Swarm.Cluster.ID}}'");
    let before = swarm("masters-1");
    world.edit(" masters:", " heads:");
    let ran = world.apply_well();
    eprintln!("renamed in {:?}", ran.took);
    let kept = world.on("heads-2", &format!("sudo {ETCDCTL} get kept --print-value-only"));
    assert_eq!((kept.trim(), swarm("heads-3")), ("yes", before));
    assert_eq!(members_by(&world, "heads-1"), ["heads-1", "heads-2", "heads-3"]);
    assert_eq!(managers_by(&world, "heads-1"), 3);
    assert_eq!(world.machines().len(), 4, "three masters and an agent");
    nothing_is_left_to_do(&world);
    world.destroy_well();
}

/// Declares another number of masters.
fn masters(world: &World, from: u32, to: u32) {
    let line = |count: u32| format!("masters: {{ role: master, count: {count} }}");
    world.edit(&line(from), &line(to));
}

/// Writes on and on, and notes what was taken.
fn write_on(world: &World) {
    let script = format!(
        "n=0; while [ ! -e /tmp/enough ]; do n=$((n+1)); \
         {ETCDCTL} put written/$n $n >/dev/null 2>&1 && echo $n >>/tmp/written; sleep 0.5; done"
    );
    world.on("masters-1", &format!("sudo systemd-run --quiet --unit=writer sh -c {}", quoted(&script)));
}

fn quoted(script: &str) -> String {
    format!("'{}'", script.replace('\'', r"'\''"))
}

fn nothing_is_lost(world: &World) {
    let check = format!(
        "sudo sh -c {}",
        quoted(&format!(
            "touch /tmp/enough; while systemctl is-active --quiet writer; do sleep 0.1; done; sort /tmp/written >/tmp/noted; \
             {ETCDCTL} get written/ --prefix --print-value-only | grep . | sort >/tmp/found; \
             wc -l </tmp/noted; comm -23 /tmp/noted /tmp/found | wc -l"
        ))
    );
    let said = world.on("masters-1", &check);
    let numbers: Vec<u64> = said.split_whitespace().map(|word| word.parse().expect("a number")).collect();
    let [noted, lost] = numbers.as_slice() else { panic!("{said}") };
    eprintln!("{noted} writes were taken while members changed, and {lost} are lost");
    assert!(*noted > 20 && *lost == 0, "{said}");
}

/// The names of those that have a vote, all of which have started.
pub(crate) fn members(world: &World) -> Vec<String> {
    members_by(world, "masters-1")
}

fn members_by(world: &World, master: &str) -> Vec<String> {
    let list = world.on(master, &format!("sudo {ETCDCTL} member list"));
    let mut names = Vec::new();
    for line in list.lines() {
        let fields: Vec<&str> = line.split(", ").collect();
        assert!(fields[1] == "started" && fields.last() == Some(&"false"), "{list}");
        names.push(fields[2].to_owned());
    }
    names.sort();
    names
}

/// How many managers the swarm has, all of which are reachable.
pub(crate) fn managers(world: &World) -> usize {
    managers_by(world, "masters-1")
}

fn managers_by(world: &World, master: &str) -> usize {
    let mut list = world.swarm_members(master, "{{.Hostname}} {{.ManagerStatus}}");
    // An agent that has become a manager has a status, and is counted.
    list.retain(|line| {
        !(line.starts_with("agents-") || line.starts_with("public-")) || line.trim().contains(' ')
    });
    assert!(list.iter().all(|line| line.ends_with(" Leader") || line.ends_with(" Reachable")), "{list:?}");
    list.len()
}

/// A change leaves that one for last.
fn who_leads_the_swarm_is_seen(world: &World) {
    until(Duration::from_mins(2), "the leader of the swarm to be told", || {
        let list = format!("sudo {DOCKER} node ls --format '{{{{.Hostname}}}} {{{{.ManagerStatus}}}}'");
        let list = world.on("masters-1", &list);
        let leads: Vec<&str> = list.lines().filter_map(|line| line.trim().strip_suffix(" Leader")).collect();
        let statuses = world.statuses();
        let told = statuses.iter().filter(|(_, heard)| {
            let swarm = heard.status.components.iter().find(|(name, _)| name.as_str() == "swarm");
            swarm.is_some_and(|(_, status)| status.checks.values().any(|result| result.leads))
        });
        let told: Vec<&str> = told.map(|(node, _)| node.as_str()).collect();
        if leads.len() == 1 && told == leads { Ok(()) } else { Err(format!("{told:?}, and it is {leads:?}")) }
    });
}

fn nothing_is_left_to_do(world: &World) {
    let again = world.start(&["apply", "--yes"]).wait(Duration::from_mins(1));
    assert_eq!((again.code, world.journal().last_steps()), (0, Vec::<String>::new()), "{}", again.tail());
}

/// Which start of the store it is.
fn started(world: &World) -> String {
    world.on("masters-1", "systemctl show --property=InvocationID --value castrum-etcd.service")
}
