//! Each thing that is asked for is refused where it is lacking, where it cannot be told, and only then.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::diagnostic::Severity;
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::*;
use castrum_model::status::NodeStatus;
use serde_json::json;

use crate::clocks::clocks;
use crate::observed::Observed;

const FOLDERS: [&str; 2] = ["/opt/castrum/store", "/var/lib/castrum"];

fn demands() -> Demands {
    Demands {
        millicpus: 1500,
        memory_mib: 1000,
        disk_mib: FOLDERS.map(|folder| (folder.to_owned(), 600)).into(),
        kernel: ["filesystem:overlay", "module:vxlan", "sysctl:a.b>=128"].map(kernel).into(),
        names: [Lookup::HostName, Lookup::Address].into(),
        ports: vec![Served {
            port: port(2379),
            component: "etcd".parse().expect("a name"),
            from: Role::ALL.into(),
        }],
        mtu: 1500,
        conflicts: vec![Conflict::with_account("etcd")],
        ignored: BTreeSet::new(),
    }
}

fn kernel(text: &str) -> KernelDemand {
    text.parse().expect("a demand")
}

fn port(number: u16) -> Port {
    Port { number, protocol: Protocol::Tcp }
}

/// A machine that has everything.
fn whole() -> Measures {
    let disk = DiskSeen { device: 1, free_mib: 1200, free_inodes: Some(10_000) };
    Measures {
        bare: true,
        millicpus: Some(1500),
        memory_mib: Some(1000),
        disks: FOLDERS.map(|folder| (folder.to_owned(), disk.clone())).into(),
        kernel: demands().kernel.into_iter().map(|demand| (demand, 128)).collect(),
        names: [Lookup::HostName, Lookup::Address].map(|lookup| (lookup, Ok("a".to_owned()))).into(),
        ports: [(port(2379), None)].into(),
        conflicts: Some(String::new()),
        peers: [(other(), near())].into(),
    }
}

fn other() -> NodeName {
    "masters-2".parse().expect("a name")
}

/// Another node with which all is well.
fn near() -> PeerSeen {
    PeerSeen {
        silent: None,
        ahead_ms: 100,
        there: [(port(2379), Reached::Open), (port(2380), Reached::Closed)].into(),
        here: [(port(2379), Reached::Open)].into(),
        full_there: Some(true),
        full_here: None,
    }
}

fn found(change: impl FnOnce(&mut Measures)) -> Vec<(Subject, Severity, String)> {
    let mut measures = whole();
    change(&mut measures);
    let lacks = judge(&demands(), &measures);
    assert!(lacks.iter().all(|lack| !lack.remedy.is_empty()), "{lacks:?}");
    lacks.into_iter().map(|lack| (lack.subject, lack.severity, lack.said)).collect()
}

fn one(subject: Subject, severity: Severity, said: &str) -> Vec<(Subject, Severity, String)> {
    vec![(subject, severity, said.to_owned())]
}

#[test]
fn a_machine_that_has_everything_is_taken() {
    assert_eq!(found(|_| {}), []);
}

#[test]
fn each_lack_is_an_error_that_says_what_was_found_and_what_is_asked_for() {
    let error = |subject, said| one(subject, Severity::Error, said);
    assert_eq!(
        found(|m| m.millicpus = Some(1499)),
        error(Subject::Cpus, "it has 1.499 processors, and what it shall carry asks for 1.5")
    );
    assert_eq!(
        found(|m| m.memory_mib = Some(899)),
        error(Subject::Memory, "it has 899 MiB of memory, and what it shall carry asks for 1000 MiB")
    );
    assert_eq!(
        found(|m| m.kernel.extend([(kernel("filesystem:overlay"), 0)])),
        error(Subject::Kernel, "the kernel does not know file systems of the kind `overlay`")
    );
    assert_eq!(
        found(|m| m.kernel.extend([(kernel("module:vxlan"), 0)])),
        error(Subject::Kernel, "the kernel has no `vxlan`, neither built in nor as a module")
    );
    assert_eq!(
        found(|m| m.kernel.extend([(kernel("sysctl:a.b>=128"), 127)])),
        error(Subject::Kernel, "`a.b` is 127, and at least 128 is asked for")
    );
    assert_eq!(
        found(|m| m.names.extend([(Lookup::HostName, Err("`rack-1` is not known".to_owned()))])),
        error(Subject::Names, "its own host name does not resolve: `rack-1` is not known")
    );
    assert_eq!(
        found(|m| m.names.extend([(Lookup::Address, Err("`10.0.0.7` is not known".to_owned()))])),
        error(Subject::Names, "its own address does not resolve: `10.0.0.7` is not known")
    );
    assert_eq!(
        found(|m| m.ports.extend([(port(2379), Some("`python3` (pid 7)".to_owned()))])),
        error(Subject::Ports, "port 2379/tcp, which etcd will listen on, is held by `python3` (pid 7)")
    );
}

#[test]
fn folders_on_one_file_system_share_its_space() {
    let small = |device, free_mib| DiskSeen { device, free_mib, free_inodes: None };
    let both = |m: &mut Measures, first, second| {
        m.disks = FOLDERS.map(str::to_owned).into_iter().zip([first, second]).collect();
    };
    assert_eq!(
        found(|m| both(m, small(1, 1199), small(1, 1199))),
        one(
            Subject::Disk,
            Severity::Error,
            "1199 MiB are free for `/opt/castrum/store`, `/var/lib/castrum`, and 1200 MiB are asked for"
        )
    );
    assert_eq!(found(|m| both(m, small(1, 600), small(2, 600))), []);
    let full = DiskSeen { device: 2, free_mib: 600, free_inodes: Some(9_999) };
    assert_eq!(
        found(|m| both(m, small(1, 600), full)),
        one(
            Subject::Inodes,
            Severity::Error,
            "the file system of `/var/lib/castrum` takes only 9999 more files"
        )
    );
}

#[test]
fn what_could_not_be_told_counts_as_lacking() {
    let unknown = Measures { bare: true, ..Measures::default() };
    let lacks = judge(&demands(), &unknown);
    let subjects: BTreeSet<Subject> = lacks.iter().map(|lack| lack.subject).collect();
    // That a file system has no room for files is told together with its space, and who is not up is not asked.
    let told = [Subject::Inodes, Subject::Reach, Subject::Mtu, Subject::Clock];
    let all = Subject::ALL.into_iter().filter(|subject| !told.contains(subject));
    assert_eq!(subjects, all.collect());
    assert!(lacks.iter().all(|f| f.severity == Severity::Error && f.said.ends_with("could not be told")));
}

#[test]
fn conflicting_software_is_an_error_only_before_the_first_install() {
    let message = "Castrum would conflict with another user: account `etcd` exists";
    let conflicts = Some("conflict account:etcd\n".to_owned());
    let lacks = judge(&demands(), &Measures { conflicts: conflicts.clone(), ..whole() });
    let lacks: Vec<_> = lacks.iter().map(|lack| (lack.subject, lack.severity, lack.said.as_str())).collect();
    assert_eq!(lacks, [(Subject::Conflicts, Severity::Error, message)]);
    assert_eq!(judge(&demands(), &Measures { conflicts, bare: false, ..whole() }), []);
}

#[test]
fn a_little_less_memory_is_a_warning() {
    let said = "it has 900 MiB of memory, and what it shall carry asks for 1000 MiB";
    assert_eq!(found(|m| m.memory_mib = Some(900)), one(Subject::Memory, Severity::Warning, said));
}

#[test]
fn what_the_blueprint_ignores_is_a_warning_and_nothing_else_is() {
    let ignoring = Demands { ignored: [Subject::Cpus].into(), ..demands() };
    let poor = Measures { millicpus: Some(1), memory_mib: Some(1), ..whole() };
    let severities: BTreeMap<Subject, Severity> =
        judge(&ignoring, &poor).into_iter().map(|lack| (lack.subject, lack.severity)).collect();
    let wanted = [(Subject::Cpus, Severity::Warning), (Subject::Memory, Severity::Error)];
    assert_eq!(severities, wanted.into());
}

#[test]
fn disks_and_ports_of_a_node_that_carries_something_are_its_own() {
    let taken = Measures { bare: false, disks: BTreeMap::new(), ports: BTreeMap::new(), ..whole() };
    assert_eq!(judge(&demands(), &taken), []);
}

#[test]
fn what_is_lacking_between_two_nodes_names_the_other() {
    let between = |change: fn(&mut PeerSeen)| {
        let mut measures = whole();
        change(measures.peers.get_mut(&other()).expect("it is there"));
        let lacks = judge(&demands(), &measures);
        assert!(lacks.iter().all(|lack| lack.peer == Some(other()) && !lack.remedy.is_empty()), "{lacks:?}");
        lacks.into_iter().map(|lack| (lack.subject, lack.severity, lack.said)).collect::<Vec<_>>()
    };
    assert_eq!(
        between(|seen| seen.silent = Some("no route".to_owned())),
        one(
            Subject::Reach,
            Severity::Error,
            "the agent of masters-2 (port 7443/tcp) cannot be reached: no route"
        )
    );
    assert_eq!(
        between(|seen| drop(seen.there.insert(port(2380), Reached::Blocked("no answer".to_owned())))),
        one(Subject::Reach, Severity::Error, "masters-2 cannot be reached at 2380/tcp (no answer)")
    );
    assert_eq!(
        between(|seen| drop(seen.here.insert(port(2379), Reached::Blocked("no answer".to_owned())))),
        one(Subject::Reach, Severity::Error, "masters-2 cannot reach this node at 2379/tcp (no answer)")
    );
    assert_eq!(
        between(|seen| seen.full_there = Some(false)),
        one(Subject::Mtu, Severity::Error, "packets of 1500 bytes do not pass to masters-2")
    );
    assert_eq!(
        between(|seen| seen.full_here = Some(false)),
        one(Subject::Mtu, Severity::Error, "packets of 1500 bytes do not pass from masters-2")
    );
}

#[test]
fn the_clock_of_this_machine_is_compared_with_those_of_nodes() {
    let told = |ahead_seconds: &[i64]| {
        let mut observed = Observed::default();
        for (at, seconds) in ahead_seconds.iter().enumerate() {
            let name: NodeName = format!("agents-{}", at + 1).parse().expect("a name");
            let at = Timestamp(1_000_000_u64.saturating_add_signed(seconds * 1000));
            observed.hear(status(&name, at), 2_000, Timestamp(1_002_000));
        }
        let of = |lack: &Lack| lack.peer.as_ref().map_or_else(|| "here".to_owned(), ToString::to_string);
        let line = |lack: Lack| format!("{} {}: {}", lack.severity.as_str(), of(&lack), lack.said);
        clocks(&observed, false).into_iter().map(line).collect::<Vec<_>>()
    };
    assert_eq!(told(&[]), Vec::<String>::new());
    assert_eq!(told(&[0, 2, -2]), Vec::<String>::new(), "it takes time to be heard");
    assert_eq!(
        told(&[0, 31, -4]),
        [
            "error agents-2: its clock is 31 seconds ahead of that of this machine",
            "warning agents-3: its clock is 4 seconds behind that of this machine",
        ]
    );
    assert_eq!(
        told(&[600, 600, 599, 0]),
        [
            "error here: the clock of this machine is 600 seconds behind those of most nodes",
            "error agents-4: its clock is 600 seconds behind those of most nodes",
        ]
    );
    assert_eq!(
        told(&[-5, -5]),
        ["warning here: the clock of this machine is 5 seconds ahead of those of most nodes"]
    );
    assert_eq!(told(&[40]), ["error agents-1: its clock is 40 seconds ahead of that of this machine"]);
}

fn status(node: &NodeName, at: Timestamp) -> NodeStatus {
    let status = json!({
        "format_version": 1, "cluster": "0123456789ab", "node": node, "incarnation": "1", "agent_version": "",
        "agent": null, "boot_id": "", "sequence": 1, "started_at": 0, "at": at, "generation": 0, "content": null,
        "components": {}, "blobs": [], "certificates": {},
    });
    serde_json::from_value(status).expect("a status")
}

#[test]
fn a_clock_that_is_off_by_ten_minutes_is_found_either_way() {
    let clock =
        |ahead_ms: i64| found(|m| m.peers.get_mut(&other()).expect("it is there").ahead_ms = ahead_ms);
    let ten = 10 * 60 * 1000;
    assert_eq!(
        clock(ten),
        one(Subject::Clock, Severity::Error, "its clock is 600 seconds behind that of masters-2")
    );
    assert_eq!(
        clock(-ten),
        one(Subject::Clock, Severity::Error, "its clock is 600 seconds ahead of that of masters-2")
    );
    assert_eq!(
        clock(4_000),
        one(Subject::Clock, Severity::Warning, "its clock is 4 seconds behind that of masters-2")
    );
    assert_eq!(clock(-2_999), []);
}

#[test]
fn kernel_demands_are_read_as_they_are_written() {
    for text in ["filesystem:overlay", "module:nf_nat", "sysctl:net.ipv4.ip_forward>=1"] {
        assert_eq!(kernel(text).to_string(), text);
    }
    let bad = [
        "overlay",
        "module:",
        "module:../x",
        "module:a>=1",
        "sysctl:a",
        "sysctl:a>=b",
        "disk:a",
        "filesystem:a b",
    ];
    for text in bad {
        assert!(text.parse::<KernelDemand>().is_err(), "{text}");
    }
}

#[test]
fn a_subject_has_the_word_that_it_is_written_with() {
    for subject in Subject::ALL {
        assert_eq!(serde_json::to_value(subject).expect("a word"), subject.as_str());
    }
}

mod held_back {
    //! What a node makes of it.

    use std::sync::Arc;

    use super::*;
    use castrum_agent_core::{Action, Attempt, HeldFacts, NodeFacts, decide, holds};
    use castrum_model::manifest::{Blob, ComponentManifest, Digests, Manifest};
    use castrum_model::status::Phase;

    const NOW: Timestamp = Timestamp(100_000);

    fn manifest() -> Manifest {
        let component = ComponentManifest {
            name: "etcd".parse().expect("a name"),
            wave: 1,
            requires: BTreeSet::new(),
            bundle: None,
            account: None,
            folders: Vec::new(),
            config: [("a".to_owned(), "b".to_owned())].into(),
            reload: std::collections::BTreeSet::new(),
            first: std::collections::BTreeMap::new(),
            unit: None,
            membership: None,
            facts: BTreeMap::new(),
            checks: Vec::new(),
            restore: None,
            availability: None,
            credentials: None,
            digest: Digest::of(b""),
            digests: Digests::default(),
        };
        Manifest {
            format_version: 1,
            cluster: "0123456789ab".parse().expect("an id"),
            cluster_name: "demo".parse().expect("a name"),
            node: "masters-1".parse().expect("a name"),
            role: Role::Master,
            generation: 1,
            content: Digest::of(b""),
            agent: Blob { digest: Digest::of(b"agent"), size: 1 },
            masters: Vec::new(),
            preflight: Some(Arc::new(Preflight::new(demands()))),
            orders: std::collections::BTreeMap::new(),
            recall: std::collections::BTreeMap::new(),
            incarnation: None,
            excused: BTreeSet::new(),
            authorized_keys: Vec::new(),
            probation: None,
            availability: castrum_model::availability::Availability::Active,
            credentials: None,
            components: vec![Arc::new(component.sealed())],
        }
    }

    fn report(manifest: &Manifest, measures: &Measures) -> Report {
        let preflight = manifest.preflight.as_ref().expect("asked for");
        let lacks = judge(&preflight.demands, measures);
        Report { of: preflight.of.clone(), at: NOW, attempt: 1, lacks, holds: true }
    }

    fn measuring(manifest: &Manifest, bare: bool) -> Vec<Action> {
        vec![Action::Preflight { of: manifest.preflight.as_ref().expect("asked for").of.clone(), bare }]
    }

    #[test]
    fn nothing_is_laid_down_before_the_machine_was_looked_at() {
        let (manifest, mut facts) = (manifest(), NodeFacts::default());
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!(decision.actions, measuring(&manifest, true));
        let held = &decision.phases[&manifest.components[0].name];
        assert_eq!(
            (held.phase, held.note.as_deref()),
            (Phase::Waiting, Some("the machine is being looked at first"))
        );
        let of = manifest.preflight.as_ref().expect("asked for").of.clone();
        facts.preflight = Some(Report { of, at: NOW, attempt: 1, lacks: Vec::new(), holds: false });
        let decision = decide(&manifest, &facts, NOW);
        assert!(matches!(decision.actions[..], [Action::Configure { .. }]), "{:?}", decision.actions);
    }

    #[test]
    fn what_is_lacking_keeps_everything_back_and_is_looked_at_again() {
        let manifest = manifest();
        let poor = report(&manifest, &Measures { memory_mib: Some(1), ..whole() });
        let [action] = &measuring(&manifest, true)[..] else { unreachable!("one") };
        let error = poor.summary();
        let attempt = Attempt { action: action.clone(), count: 1, last: NOW, error };
        let facts = NodeFacts { preflight: Some(poor), attempts: vec![attempt], ..NodeFacts::default() };
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!((decision.actions.len(), decision.wake_at), (0, Some(NOW.plus(1000))));
        let note = decision.phases[&manifest.components[0].name].note.clone().expect("a note");
        assert!(note.starts_with("preflight: memory: it has 1 MiB"), "{note}");
        assert_eq!(decide(&manifest, &facts, NOW.plus(1000)).actions, std::slice::from_ref(action));
    }

    #[test]
    fn what_is_between_it_and_an_excused_node_keeps_nothing_back() {
        let mut manifest = manifest();
        let far = PeerSeen { full_there: Some(false), ..near() };
        let poor = report(&manifest, &Measures { peers: [(other(), far)].into(), ..whole() });
        let facts = NodeFacts { preflight: Some(poor), ..NodeFacts::default() };
        assert!(holds(&manifest, &facts));
        assert_eq!(decide(&manifest, &facts, NOW).actions, measuring(&manifest, true));
        manifest.excused.insert(other());
        assert!(!holds(&manifest, &facts));
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(matches!(actions[..], [Action::Configure { .. }]), "{actions:?}");
    }

    #[test]
    fn other_demands_are_measured_anew_and_stop_nothing_that_is_there() {
        let manifest = manifest();
        let other = Report { of: Digest::of(b"other"), ..report(&manifest, &whole()) };
        let mut facts = NodeFacts { preflight: Some(other), ..NodeFacts::default() };
        assert_eq!(decide(&manifest, &facts, NOW).actions, measuring(&manifest, true));
        facts.components.insert(manifest.components[0].name.clone(), HeldFacts::default());
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(actions.starts_with(&measuring(&manifest, false)) && actions.len() == 2, "{actions:?}");
        facts.preflight = Some(report(&manifest, &Measures { bare: false, memory_mib: Some(1), ..whole() }));
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(matches!(actions[..], [Action::Configure { .. }]), "{actions:?}");
    }
}
