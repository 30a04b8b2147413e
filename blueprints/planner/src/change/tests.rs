//! Changes of the stack `swarm`, each told as a person would read it.

use std::fmt::Write as _;

use castrum_config::blueprint::StackChoice;
use castrum_config::stack::StackFiles;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::package::LockedPackage;

use super::*;
use crate::lock::{Lock, LockedComponent, makeups};

/// A platform as it is declared and pinned.
#[derive(Clone)]
struct Platform {
    files: StackFiles,
    choice: StackChoice,
    lock: Lock,
}

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

impl Platform {
    /// The stack as it comes, everything from Debian 12.
    fn swarm() -> Self {
        let files = castrum_config::stacks::files("swarm").expect("it is brought along");
        let choice = StackChoice { name: "swarm".to_owned(), ..StackChoice::default() };
        let lock = Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        let mut platform = Self { files, choice, lock };
        for (component, package, version) in [
            ("etcd", "etcd-server", "3.4.23-4+b4"),
            ("containerd", "containerd", "1.6.20~ds1-1+b1"),
            ("docker", "docker.io", "20.10.24+dfsg1-1+b3"),
            ("node-exporter", "prometheus-node-exporter", "1.5.0-1+b6"),
        ] {
            platform = platform.version(component, package, version);
        }
        platform
    }

    fn version(mut self, component: &str, package: &str, version: &str) -> Self {
        let sha256 = Digest::of(version.as_bytes());
        let bundle = Some(Blob { digest: sha256.clone(), size: 1 });
        let (package, version) = (package.to_owned(), version.to_owned());
        let packages =
            vec![LockedPackage { name: package, version, architecture: "amd64".to_owned(), sha256, size: 1 }];
        let locked = LockedComponent { packages, bundle, ..LockedComponent::default() };
        self.lock.pins.components.insert(name(component), locked);
        self
    }

    fn set(mut self, component: &str, setting: &str, value: impl Into<serde_json::Value>) -> Self {
        let settings = self.choice.settings.entry(component.to_owned()).or_default();
        settings.insert(setting.to_owned(), value.into());
        self
    }

    fn replace(mut self, file: &str, old: &str, new: &str) -> Self {
        let text = self.files.get_mut(file).expect("a file of the stack");
        assert!(text.contains(old), "{file} has no `{old}`");
        *text = text.replace(old, new);
        self
    }

    fn stack(&self) -> Stack {
        Stack::read(&self.files).expect("valid")
    }

    fn makeups(&self) -> BTreeMap<ComponentName, Makeup> {
        makeups(&self.stack(), &self.choice, &self.lock.pins)
    }

    fn applied(&self) -> Applied {
        self.makeups().into_iter().map(|(name, makeup)| (name, vec![makeup])).collect()
    }
}

/// Rolls `platform` out over `applied`, and returns the configurations that the state then records.
fn rolled_out(applied: &Applied, platform: &Platform, holdings: &Holdings) -> Applied {
    let mut state = state_with(applied);
    begin_rollout(&mut state, platform.makeups(), holdings);
    state.applied_components().clone()
}

fn state_with(applied: &Applied) -> ClusterState {
    serde_json::from_value(serde_json::json!({ "applied_components": applied })).expect("a state")
}

/// Every component is held by one node, otherwise than it shall be.
fn all_differ() -> Holdings {
    let node = || BTreeSet::from(["masters-1".parse().expect("a name")]);
    let differing = || BTreeMap::from([("masters".parse().expect("a name"), node())]);
    let holding = || Holding { differing: differing(), ..Holding::default() };
    let components = Platform::swarm().stack().components;
    Holdings {
        components: components.into_keys().map(|name| (name, holding())).collect(),
        ..Holdings::default()
    }
}

/// Every component is held as it shall be but for what the lock file tells.
fn all_same() -> Holdings {
    let mut holdings = all_differ();
    for holding in holdings.components.values_mut() {
        *holding = Holding { unknown: 1, ..Holding::default() };
    }
    holdings
}

fn lines(applied: &Applied, after: &Platform, holdings: &Holdings) -> Vec<String> {
    let changes = changes(applied, &after.stack(), &after.makeups(), holdings);
    let line = |change: &Change, difference: &Difference| {
        let Difference { attribute: what, from, to, class, undo, reason, remedy } = difference;
        let ends = match (from, to) {
            (Some(from), Some(to)) => format!(": {from} -> {to}"),
            _ => String::new(),
        };
        let remedy = remedy.as_ref().map(|remedy| format!(" ({remedy})")).unwrap_or_default();
        format!("{} {} {}: {what}{ends} -- {reason}{remedy}", change.component, class.as_str(), undo.as_str())
    };
    changes.iter().flat_map(|change| change.differences.iter().map(|d| line(change, d))).collect()
}

fn told(after: &Platform) -> Vec<String> {
    lines(&Platform::swarm().applied(), after, &all_same())
}

#[test]
fn each_change_has_its_class_and_its_reason() {
    let swarm = Platform::swarm;
    let cases = [
        ("nothing", swarm()),
        ("read by a process", swarm().set("etcd", "quotaBytes", 4_294_967_296_u64)),
        ("named by a unit, cannot be undone", swarm().set("prometheus", "retention", "1d")),
        ("read at the founding only", swarm().set("overlay", "subnet", "10.9.0.0/16")),
        ("likewise", swarm().set("swarm", "addressPool", "10.8.0.0/16")),
        ("read again", swarm().set("prometheus", "scrapeSeconds", 10)),
        (
            "likewise, a template",
            swarm().replace("prometheus/prometheus.yaml.hbs", "job_name: etcd", "job_name: store"),
        ),
        (
            "to be read again from now on",
            swarm().replace("stack.yaml", "reload: [prometheus.yaml]", "reload: []").set(
                "prometheus",
                "scrapeSeconds",
                10,
            ),
        ),
        ("a template", swarm().replace("docker/daemon.json.hbs", "warn", "info")),
        ("a unit", swarm().replace("router/unit.service.hbs", "RestartSec=1", "RestartSec=2")),
        ("a check", swarm().replace("stack.yaml", "9100/metrics", "9100/")),
        (
            "the description of a check",
            swarm().replace("stack.yaml", "        description: ", "        description: Reworded "),
        ),
        ("a founding", swarm().replace("stack.yaml", "SubnetSize: 24", "SubnetSize: 26")),
        ("another founding", swarm().replace("stack.yaml", "Attachable: true", "Attachable: false")),
        (
            "a folder that moves",
            swarm().replace("stack.yaml", "path: /var/lib/castrum/etcd,", "path: /data/etcd,"),
        ),
        ("a folder's mode", swarm().replace("stack.yaml", "etcd, mode: \"0700\"", "etcd, mode: \"0750\"")),
        ("an account with data", swarm().replace("stack.yaml", "account: castrum-etcd", "account: other")),
        (
            "an account without",
            swarm().replace("stack.yaml", "account: castrum-node-exporter", "account: other"),
        ),
        ("an account less", swarm().replace("stack.yaml", "    account: castrum-router\n", "")),
        (
            "roles of a store",
            swarm().replace(
                "stack.yaml",
                "roles: [master]\n    quorum",
                "roles: [master, agent]\n    quorum",
            ),
        ),
        ("roles", swarm().replace("stack.yaml", "roles: [public-agent]", "roles: [master]")),
    ];
    let mut text = String::new();
    for (case, after) in cases {
        let _ = writeln!(text, "== {case}\n{}", told(&after).join("\n"));
    }
    insta::assert_snapshot!(text);
}

#[test]
fn each_version_has_its_way_there_and_back() {
    let swarm = Platform::swarm;
    let mut text = String::new();
    for (component, package, version) in [
        ("etcd", "etcd-server", "3.5.16-4+b4"),
        ("etcd", "etcd-server", "3.4.27-1"),
        ("etcd", "etcd-server", "3.6.1-1"),
        ("etcd", "etcd-server", "3.3.25-1"),
        ("docker", "docker.io", "26.1.5+dfsg1-9"),
        ("containerd", "containerd", "1.7.24~ds1-6"),
        ("node-exporter", "prometheus-node-exporter", "1.9.0-1"),
    ] {
        text += &told(&swarm().version(component, package, version)).join("\n");
        text += "\n";
    }
    insta::assert_snapshot!(text);
}

#[test]
fn there_is_a_way_back_as_long_as_somebody_runs_the_version_before() {
    let (old, new) = (Platform::swarm(), Platform::swarm().version("etcd", "etcd-server", "3.5.16-4"));
    let mut applied = old.applied();
    applied = rolled_out(&applied, &new, &all_same());
    assert_eq!(applied[&name("etcd")].len(), 2, "some node may still have the one before");
    let mut holdings = all_differ();
    let back = |holdings: &Holdings| {
        let told = changes(&applied, &old.stack(), &old.makeups(), holdings);
        told.iter().find(|change| change.component == name("etcd")).expect("it differs").class
    };
    assert_eq!(back(&holdings), Class::Forbidden);
    holdings.components.get_mut(&name("etcd")).expect("held").same = 1;
    assert_eq!(back(&holdings), Class::Restart);
}

#[test]
fn data_that_each_node_has_for_itself_is_gone_back_to_by_nobody_who_wrote_it_anew() {
    let (old, new) = (Platform::swarm(), Platform::swarm().version("docker", "docker.io", "26.1.5+dfsg1-9"));
    let mut applied = old.applied();
    applied = rolled_out(&applied, &new, &all_same());
    let mut holdings = all_differ();
    let back = |holdings: &Holdings| {
        let told = changes(&applied, &old.stack(), &old.makeups(), holdings);
        told.iter().find(|change| change.component == name("docker")).expect("it differs").class
    };
    holdings.components.get_mut(&name("docker")).expect("held").same = 1;
    assert_eq!(back(&holdings), Class::Forbidden, "that another has the former says nothing of this one");
    let all_went_back = Holding { same: 2, ..Holding::default() };
    holdings.components.insert(name("docker"), all_went_back);
    assert_eq!(back(&holdings), Class::Restart);
}

#[test]
fn what_data_stands_on_is_backed_up_before_it_changes_for_good_and_once() {
    let swarm = Platform::swarm;
    let begun = || {
        let mut holdings = all_differ();
        holdings.components.values_mut().for_each(|holding| holding.same = 1);
        holdings
    };
    let asked = |after: &Platform, state: &ClusterState| {
        let told = changes(&swarm().applied(), &after.stack(), &after.makeups(), &all_same());
        to_back_up(&after.stack(), &told, &begun(), state)
            .into_keys()
            .map(|name| name.to_string())
            .collect::<Vec<_>>()
    };
    let mut state = ClusterState::default();
    let docker = |version| swarm().version("docker", "docker.io", version);
    assert_eq!(asked(&docker("26.1.5+dfsg1-9"), &state), ["docker"], "the swarm's data is written by it");
    assert_eq!(asked(&swarm().version("etcd", "etcd-server", "3.5.16-4"), &state), ["etcd"]);
    assert_eq!(
        asked(&swarm().version("etcd", "etcd-server", "3.4.27-1"), &state),
        [""; 0],
        "it has a way back"
    );
    assert_eq!(
        asked(&swarm().set("prometheus", "retention", "1d"), &state),
        [""; 0],
        "nobody can back that up"
    );
    let told =
        changes(&swarm().applied(), &swarm().stack(), &docker("26.1.5+dfsg1-9").makeups(), &all_same());
    state.apply(StateChange::RecordBackup(to_back_up(&swarm().stack(), &told, &begun(), &state)));
    let again = to_back_up(&swarm().stack(), &told, &all_differ(), &state);
    assert_eq!(&again, state.backed_up_changes(), "no node has begun, and data was written since");
    assert_eq!(asked(&docker("26.1.5+dfsg1-9"), &state), [""; 0], "it goes on with what was begun");
    assert_eq!(asked(&docker("28.0.1-1"), &state), ["docker"], "that is another one");
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 1 };
    let restore = crate::lock::PendingRestore { id: "1".to_owned(), backup: "etcd-1".to_owned(), snapshot };
    let (component, lost) = (name("etcd"), BTreeSet::new());
    state.apply(StateChange::BeginRestore { component, restore, bootstrap: false, lost });
    assert_eq!(asked(&docker("28.0.1-1"), &state), [""; 0], "what is replaced cannot be asked for");
}

#[test]
fn a_version_and_a_setting_of_a_component_change_together_and_each_is_told() {
    let told =
        told(&Platform::swarm().version("etcd", "etcd-server", "3.5.16-4").set("etcd", "quotaBytes", 5));
    let said = |begins: &str| told.iter().any(|line| line.starts_with(begins));
    assert!(said("etcd restart irreversible: version of etcd-server: 3.4.23-4+b4 -> 3.5.16-4"), "{told:?}");
    assert!(said("etcd restart reversible: setting quotaBytes: 2147483648 -> 5"), "{told:?}");
    assert_eq!(told.len(), 2, "{told:?}");
}

#[test]
fn what_was_begun_is_known_until_every_node_has_taken_it_up() {
    let (first, second) = (Platform::swarm(), Platform::swarm().set("etcd", "quotaBytes", 5_u64));
    let (mut applied, etcd) = (first.applied(), name("etcd"));
    applied = rolled_out(&applied, &second, &all_same());
    // The next apply was not completed either: each of both may run somewhere.
    assert_eq!(lines(&applied, &second, &all_differ()).len(), Platform::swarm().stack().components.len());
    assert!(lines(&applied, &second, &all_differ()).iter().any(|line| line.contains("2147483648 -> 5")));
    applied = rolled_out(&applied, &first, &all_same());
    assert_eq!(applied[&etcd], [second.makeups()[&etcd].clone(), first.makeups()[&etcd].clone()]);
    let mut state = state_with(&applied);
    let end = StateChange::EndRollout { components: first.makeups(), machines: BTreeMap::new() };
    assert_ne!(applied, first.applied());
    state.apply(end.clone());
    assert_eq!(state, state_with(&first.applied()));
    state.apply(end);
    assert_eq!(state, state_with(&first.applied()));
}

#[test]
fn what_no_node_can_hold_may_be_anything() {
    let after = Platform::swarm().set("overlay", "subnet", "10.9.0.0/16");
    let applied = Platform::swarm().applied();
    assert_eq!(lines(&applied, &after, &Holdings::default()), Vec::<String>::new());
    let blind = Holdings { others: Holding { unknown: 1, ..Holding::default() }, ..Holdings::default() };
    assert_eq!(lines(&applied, &after, &blind).len(), 1, "where nobody can look, there may be some");
    let mut begun_anew = applied;
    begun_anew = rolled_out(&begun_anew, &after, &Holdings::default());
    assert_eq!(begun_anew, after.applied());
}

#[test]
fn without_a_record_only_what_can_do_no_harm_is_taken_for_harmless() {
    let swarm = Platform::swarm();
    let told = lines(&Applied::new(), &swarm, &all_differ());
    let class = |component: &str| {
        let line = told.iter().find(|line| line.starts_with(&format!("{component} "))).expect("told");
        line.split(' ').nth(1).expect("a class").to_owned()
    };
    assert_eq!((class("etcd"), class("overlay")), ("forbidden".to_owned(), "forbidden".to_owned()));
    assert_eq!(class("node-exporter"), "restart");
    assert_eq!(lines(&Applied::new(), &swarm, &all_same()), Vec::<String>::new());
}

#[test]
fn other_nodes_concern_only_whose_files_name_them() {
    let swarm = Platform::swarm();
    let told = lines(&swarm.applied(), &swarm, &all_differ());
    let of =
        |component: &str| told.iter().filter(|line| line.starts_with(component)).cloned().collect::<Vec<_>>();
    assert_eq!(
        of("prometheus"),
        [
            "prometheus reload reversible: nodes of the cluster -- its files name nodes, and the nodes have changed"
        ]
    );
    assert_eq!(of("overlay"), ["overlay live reversible: nodes of the cluster -- no process reads it"]);
}

#[test]
fn other_keys_are_told_as_what_they_are_and_restart_also_what_could_be_reloaded() {
    let swarm = Platform::swarm();
    let mut holdings = all_differ();
    let prometheus = holdings.components.get_mut(&name("prometheus")).expect("held");
    prometheus.rekeyed = 1;
    let told = |holdings: &Holdings, after: &Platform| {
        let told = lines(&swarm.applied(), after, holdings).into_iter();
        told.filter(|line| line.starts_with("prometheus")).collect::<Vec<_>>()
    };
    let keys = "prometheus restart reversible: certificates and keys -- its process reads those of its node, and they are to be \
                other ones";
    assert_eq!(told(&holdings, &swarm), [keys], "one node, and its keys are why");
    let both = told(&holdings, &Platform::swarm().set("prometheus", "scrapeSeconds", 10));
    assert_eq!((both[0].as_str(), both.len()), (keys, 2), "{both:?}");
    let prometheus = holdings.components.get_mut(&name("prometheus")).expect("held");
    prometheus.differing.values_mut().next().expect("a group").insert("masters-2".parse().expect("a name"));
    let both = told(&holdings, &swarm);
    assert!(both.len() == 2 && both[1].contains("nodes of the cluster"), "{both:?}");
}

#[test]
fn a_component_that_leaves_the_stack_is_stopped_but_for_a_store() {
    let swarm = Platform::swarm();
    let mut applied = swarm.applied();
    let mut gone = applied[&name("router")].clone();
    applied.insert(name("old-router"), gone.clone());
    gone[0].quorum = true;
    applied.insert(name("old-store"), gone);
    let holdings = Holdings { others: Holding { unknown: 1, ..Holding::default() }, ..Holdings::default() };
    insta::assert_snapshot!(lines(&applied, &swarm, &holdings).join("\n"));
}
