//! Tests that preflight fails exactly when a requirement is unmet or cannot be measured.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::diagnostic::Severity;
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::*;
use castrum_model::status::NodeStatus;
use serde_json::json;

use crate::clocks::check_clock_skew;
use crate::observed::Observed;

const DIRECTORIES: [&str; 2] = ["/opt/castrum/store", "/var/lib/castrum"];

fn requirements() -> Requirements {
    Requirements {
        millicpus: 1500,
        memory_mib: 1000,
        disk_mib: DIRECTORIES.map(|directory| (directory.to_owned(), 600)).into(),
        kernel: ["filesystem:overlay", "module:vxlan", "sysctl:a.b>=128"].map(kernel).into(),
        recommended: Vec::new(),
        ports: vec![ServedPort {
            port: port(2379),
            component: "etcd".parse().expect("a name"),
            from: Role::ALL.into(),
        }],
        mtu: 1500,
        conflicts: vec![Conflict::with_account("etcd")],
        platform: Some(Platform::default()),
        ignored: BTreeSet::new(),
        sites: BTreeMap::new(),
    }
}

fn kernel(text: &str) -> KernelRequirement {
    text.parse().expect("a kernel requirement")
}

fn port(number: u16) -> Port {
    Port { number, protocol: Protocol::Tcp }
}

/// The measurements of a machine that meets every requirement.
fn sufficient() -> Measurements {
    let disk = DiskMeasurement { device: 1, free_mib: 1200, free_inodes: Some(10_000) };
    Measurements {
        is_fresh: true,
        millicpus: Some(1500),
        memory_mib: Some(1000),
        disks: DIRECTORIES.map(|directory| (directory.to_owned(), disk.clone())).into(),
        kernel: requirements().kernel.into_iter().map(|demand| (demand, 128)).collect(),
        ports: [(port(2379), None)].into(),
        conflicts: Some(String::new()),
        platform: Some("platform machine x86_64\n".to_owned()),
        peers: [(other(), reachable_peer())].into(),
        paths: Vec::new(),
    }
}

fn other() -> NodeName {
    "masters-2".parse().expect("a name")
}

/// A peer that is fully reachable.
fn reachable_peer() -> PeerMeasurement {
    PeerMeasurement {
        agent_error: None,
        ahead_ms: 100,
        outbound: [(port(2379), Reachability::Open), (port(2380), Reachability::Closed)].into(),
        inbound: [(port(2379), Reachability::Open)].into(),
        mtu_outbound: Some(true),
        mtu_inbound: None,
    }
}

fn failures_after(change: impl FnOnce(&mut Measurements)) -> Vec<(PreflightCategory, Severity, String)> {
    let mut measurements = sufficient();
    change(&mut measurements);
    let failures = evaluate_requirements(&requirements(), &measurements);
    assert!(failures.iter().all(|failure| !failure.hint.is_empty()), "{failures:?}");
    failures.into_iter().map(|failure| (failure.category, failure.severity, failure.message)).collect()
}

fn site_path(between_masters: bool, state: PathState) -> SitePath {
    let from = "rack".parse().expect("a name");
    let to = "cloud".parse().expect("a name");
    SitePath { from, to, peer: other(), between_masters, state }
}

#[test]
fn missing_recommended_features_with_the_same_warning_are_one_warning() {
    let recommend =
        |text| Recommendation { kernel: kernel(text), warning: "limits are not enforced".to_owned() };
    let recommended = ["module:vxlan", "cgroup:cpu", "cgroup:memory"].map(recommend).into();
    let failures = evaluate_requirements(&Requirements { recommended, ..requirements() }, &sufficient());
    let found: Vec<_> = failures.iter().map(|failure| (failure.severity, failure.message.as_str())).collect();
    let message = "limits are not enforced: the cgroup v2 controller `cpu` is not available";
    assert_eq!(found, [(Severity::Warning, message)]);
}

#[test]
fn unreachable_site_is_one_error_that_names_both_sites_and_the_peer() {
    let mut measurements = sufficient();
    measurements.paths.push(site_path(false, PathState::Unreachable("no response".to_owned())));
    let unreachable = PeerMeasurement { agent_error: Some("timeout".to_owned()), ..reachable_peer() };
    measurements.peers.insert(other(), unreachable);
    let expected = PreflightFailure {
        category: PreflightCategory::Reach,
        severity: Severity::Error,
        message: "cannot connect from site rack to site cloud (masters-2) on port 7443/tcp: no response"
            .to_owned(),
        hint: ROUTE_HINT.to_owned(),
        peer: Some(other()),
    };
    assert_eq!(evaluate_requirements(&requirements(), &measurements), [expected]);
}

#[test]
fn small_path_mtu_and_high_latency_between_masters_are_warnings() {
    let failures = |between_masters, rtt_us, mtu| {
        failures_after(|m| m.paths.push(site_path(between_masters, PathState::Reachable { rtt_us, mtu })))
    };
    let mtu = |path, is_black_hole| Some(PathMtu { path, interface: 9001, is_black_hole });
    assert_eq!(failures(true, 100_000, mtu(9001, false)), []);
    assert_eq!(failures(false, 250_000, None), []);
    let slow = "the round-trip time between masters from site rack to site cloud (masters-2) is 250 ms";
    assert_eq!(
        failures(true, 250_000, None),
        [(PreflightCategory::Reach, Severity::Warning, slow.to_owned())]
    );
    let small =
        "the path MTU from site rack to site cloud (masters-2) is 1500, below the interface MTU of 9001";
    for (is_black_hole, suffix) in [(false, ""), (true, ", and larger packets are dropped silently")] {
        let expected = (PreflightCategory::Mtu, Severity::Warning, format!("{small}{suffix}"));
        assert_eq!(failures(false, 1, mtu(1500, is_black_hole)), [expected]);
    }
}

#[test]
fn sites_of_groups_do_not_change_the_requirements_digest() {
    let sites = [("agents".parse().expect("a name"), "rack".parse().expect("a name"))].into();
    let with_sites = Preflight::new(Requirements { sites, ..requirements() });
    assert_eq!(with_sites.digest, Preflight::new(requirements()).digest);
}

fn single_failure(
    category: PreflightCategory,
    severity: Severity,
    message: &str,
) -> Vec<(PreflightCategory, Severity, String)> {
    vec![(category, severity, message.to_owned())]
}

#[test]
fn machine_that_meets_all_requirements_passes() {
    assert_eq!(failures_after(|_| {}), []);
}

#[test]
fn each_failure_reports_the_measured_and_the_required_value() {
    let error = |category, message| single_failure(category, Severity::Error, message);
    assert_eq!(
        failures_after(|m| m.millicpus = Some(1499)),
        error(PreflightCategory::Cpus, "the machine has 1.499 CPUs, but its components require 1.5")
    );
    assert_eq!(
        failures_after(|m| m.memory_mib = Some(899)),
        error(
            PreflightCategory::Memory,
            "the machine has 899 MiB of memory, but its components require 1000 MiB"
        )
    );
    assert_eq!(
        failures_after(|m| m.kernel.extend([(kernel("filesystem:overlay"), 0)])),
        error(PreflightCategory::Kernel, "the kernel does not support the `overlay` file system")
    );
    assert_eq!(
        failures_after(|m| m.kernel.extend([(kernel("module:vxlan"), 0)])),
        error(PreflightCategory::Kernel, "the kernel has no `vxlan`, neither built in nor as a module")
    );
    assert_eq!(
        failures_after(|m| m.kernel.extend([(kernel("sysctl:a.b>=128"), 127)])),
        error(PreflightCategory::Kernel, "`a.b` is 127, but at least 128 is required")
    );
    assert_eq!(
        failures_after(|m| m.ports.extend([(port(2379), Some("`python3` (pid 7)".to_owned()))])),
        error(PreflightCategory::Ports, "port 2379/tcp, which etcd needs, is in use by `python3` (pid 7)")
    );
}

#[test]
fn directories_on_one_file_system_share_its_space() {
    let small = |device, free_mib| DiskMeasurement { device, free_mib, free_inodes: None };
    let both = |m: &mut Measurements, first, second| {
        m.disks = DIRECTORIES.map(str::to_owned).into_iter().zip([first, second]).collect();
    };
    assert_eq!(
        failures_after(|m| both(m, small(1, 1199), small(1, 1199))),
        single_failure(
            PreflightCategory::Disk,
            Severity::Error,
            "1199 MiB are free for `/opt/castrum/store`, `/var/lib/castrum`, but 1200 MiB are required"
        )
    );
    assert_eq!(failures_after(|m| both(m, small(1, 600), small(2, 600))), []);
    let full = DiskMeasurement { device: 2, free_mib: 600, free_inodes: Some(9_999) };
    assert_eq!(
        failures_after(|m| both(m, small(1, 600), full)),
        single_failure(
            PreflightCategory::Inodes,
            Severity::Error,
            "the file system of `/var/lib/castrum` has only 9999 free inodes"
        )
    );
}

#[test]
fn unmeasurable_requirements_fail() {
    let unknown = Measurements { is_fresh: true, ..Measurements::default() };
    let failures = evaluate_requirements(&requirements(), &unknown);
    let categories: BTreeSet<PreflightCategory> = failures.iter().map(|failure| failure.category).collect();
    // Inodes are measured together with disk space, and peers that are down are not probed.
    let skipped = [
        PreflightCategory::Inodes,
        PreflightCategory::Reach,
        PreflightCategory::Mtu,
        PreflightCategory::Clock,
        // The `ssh` provider checks these.
        PreflightCategory::Routes,
        PreflightCategory::Firewall,
    ];
    let all = PreflightCategory::ALL.iter().copied().filter(|category| !skipped.contains(category));
    assert_eq!(categories, all.collect());
    assert!(
        failures
            .iter()
            .all(|f| f.severity == Severity::Error && f.message.starts_with("failed to determine"))
    );
}

#[test]
fn conflicting_software_is_an_error_only_before_the_first_install() {
    let message = "Castrum would conflict with another user: account `etcd` exists";
    let conflicts = Some("conflict account:etcd\n".to_owned());
    let failures = evaluate_requirements(
        &requirements(),
        &Measurements { conflicts: conflicts.clone(), ..sufficient() },
    );
    let failures: Vec<_> = failures
        .iter()
        .map(|failure| (failure.category, failure.severity, failure.message.as_str()))
        .collect();
    assert_eq!(failures, [(PreflightCategory::Conflicts, Severity::Error, message)]);
    assert_eq!(
        evaluate_requirements(&requirements(), &Measurements { conflicts, is_fresh: false, ..sufficient() }),
        []
    );
}

#[test]
fn memory_slightly_below_the_requirement_is_a_warning() {
    let message = "the machine has 900 MiB of memory, but its components require 1000 MiB";
    assert_eq!(
        failures_after(|m| m.memory_mib = Some(900)),
        single_failure(PreflightCategory::Memory, Severity::Warning, message)
    );
}

#[test]
fn only_ignored_checks_become_warnings() {
    let ignoring = Requirements { ignored: [PreflightCategory::Cpus].into(), ..requirements() };
    let insufficient = Measurements { millicpus: Some(1), memory_mib: Some(1), ..sufficient() };
    let severities: BTreeMap<PreflightCategory, Severity> = evaluate_requirements(&ignoring, &insufficient)
        .into_iter()
        .map(|failure| (failure.category, failure.severity))
        .collect();
    let expected =
        [(PreflightCategory::Cpus, Severity::Warning), (PreflightCategory::Memory, Severity::Error)];
    assert_eq!(severities, expected.into());
}

#[test]
fn disks_and_ports_are_not_checked_once_components_are_installed() {
    let taken =
        Measurements { is_fresh: false, disks: BTreeMap::new(), ports: BTreeMap::new(), ..sufficient() };
    assert_eq!(evaluate_requirements(&requirements(), &taken), []);
}

#[test]
fn connectivity_failures_name_the_peer() {
    let between = |change: fn(&mut PeerMeasurement)| {
        let mut measurements = sufficient();
        change(measurements.peers.get_mut(&other()).expect("it is there"));
        let failures = evaluate_requirements(&requirements(), &measurements);
        assert!(
            failures.iter().all(|failure| failure.peer == Some(other()) && !failure.hint.is_empty()),
            "{failures:?}"
        );
        failures
            .into_iter()
            .map(|failure| (failure.category, failure.severity, failure.message))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        between(|peer| peer.agent_error = Some("no route".to_owned())),
        single_failure(
            PreflightCategory::Reach,
            Severity::Error,
            "the agent of masters-2 (port 7443/tcp) cannot be reached: no route"
        )
    );
    assert_eq!(
        between(|peer| drop(peer.outbound.insert(port(2380), Reachability::Blocked("no answer".to_owned())))),
        single_failure(
            PreflightCategory::Reach,
            Severity::Error,
            "masters-2 cannot be reached at 2380/tcp (no answer)"
        )
    );
    assert_eq!(
        between(|peer| drop(peer.inbound.insert(port(2379), Reachability::Blocked("no answer".to_owned())))),
        single_failure(
            PreflightCategory::Reach,
            Severity::Error,
            "masters-2 cannot reach this node at 2379/tcp (no answer)"
        )
    );
    assert_eq!(
        between(|peer| peer.mtu_outbound = Some(false)),
        single_failure(
            PreflightCategory::Mtu,
            Severity::Error,
            "packets of 1500 bytes do not pass to masters-2"
        )
    );
    assert_eq!(
        between(|peer| peer.mtu_inbound = Some(false)),
        single_failure(
            PreflightCategory::Mtu,
            Severity::Error,
            "packets of 1500 bytes do not pass from masters-2"
        )
    );
}

#[test]
fn clock_skew_is_blamed_on_the_cli_host_only_if_most_nodes_agree() {
    let report = |ahead_seconds: &[i64]| {
        let mut observed = Observed::default();
        for (at, seconds) in ahead_seconds.iter().enumerate() {
            let name: NodeName = format!("agents-{}", at + 1).parse().expect("a name");
            let at = Timestamp(1_000_000_u64.saturating_add_signed(seconds * 1000));
            observed.record_status(status(&name, at), 2_000, Timestamp(1_002_000));
        }
        let location = |failure: &PreflightFailure| {
            failure.peer.as_ref().map_or_else(|| "here".to_owned(), ToString::to_string)
        };
        let line = |failure: PreflightFailure| {
            format!("{} {}: {}", failure.severity, location(&failure), failure.message)
        };
        check_clock_skew(&observed, false).into_iter().map(line).collect::<Vec<_>>()
    };
    assert_eq!(report(&[]), Vec::<String>::new());
    assert_eq!(report(&[0, 2, -2]), Vec::<String>::new(), "a heartbeat takes time to arrive");
    assert_eq!(
        report(&[0, 31, -4]),
        [
            "error agents-2: its clock is 31 seconds ahead of that of this machine",
            "warning agents-3: its clock is 4 seconds behind that of this machine",
        ]
    );
    assert_eq!(
        report(&[600, 600, 599, 0]),
        [
            "error here: the clock of this machine is 600 seconds behind the clocks of most nodes",
            "error agents-4: its clock is 600 seconds behind those of most nodes",
        ]
    );
    assert_eq!(
        report(&[-5, -5]),
        ["warning here: the clock of this machine is 5 seconds ahead of the clocks of most nodes"]
    );
    assert_eq!(report(&[40]), ["error agents-1: its clock is 40 seconds ahead of that of this machine"]);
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
fn clock_skew_against_a_peer_is_reported_in_both_directions() {
    let clock = |ahead_ms: i64| {
        failures_after(|m| m.peers.get_mut(&other()).expect("it is there").ahead_ms = ahead_ms)
    };
    let ten = 10 * 60 * 1000;
    assert_eq!(
        clock(ten),
        single_failure(
            PreflightCategory::Clock,
            Severity::Error,
            "the clock is 600 seconds behind that of masters-2"
        )
    );
    assert_eq!(
        clock(-ten),
        single_failure(
            PreflightCategory::Clock,
            Severity::Error,
            "the clock is 600 seconds ahead of that of masters-2"
        )
    );
    assert_eq!(
        clock(4_000),
        single_failure(
            PreflightCategory::Clock,
            Severity::Warning,
            "the clock is 4 seconds behind that of masters-2"
        )
    );
    assert_eq!(clock(-2_999), []);
}

#[test]
fn kernel_requirements_round_trip_through_text() {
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
        assert!(text.parse::<KernelRequirement>().is_err(), "{text}");
    }
}

mod blocked_install {
    //! Tests how preflight results block the agent from installing components.

    use std::sync::Arc;

    use super::*;
    use castrum_agent_core::{Action, Attempt, ComponentFacts, NodeFacts, decide, preflight_blocks_install};
    use castrum_model::manifest::{Blob, ComponentManifest, DigestCache, Manifest};
    use castrum_model::status::Phase;

    const NOW: Timestamp = Timestamp(100_000);

    fn manifest() -> Manifest {
        let component = ComponentManifest {
            name: "etcd".parse().expect("a name"),
            wave: 1,
            requires: BTreeSet::new(),
            bundle: None,
            account: None,
            directories: Vec::new(),
            config: [("a".to_owned(), "b".to_owned())].into(),
            bootstrap_config: std::collections::BTreeMap::new(),
            live_config: std::collections::BTreeMap::new(),
            unit: None,
            checks: Vec::new(),
            restore: None,
            availability: None,
            credentials: None,
            digest: Digest::of(b""),
            secrets: None,
            sealed: None,
            os_update: None,
            digests: DigestCache::default(),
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
            preflight: Some(Arc::new(Preflight::new(requirements()))),
            member_operations: std::collections::BTreeMap::new(),
            batch_rollback: std::collections::BTreeMap::new(),
            prefetch: std::collections::BTreeMap::new(),
            incarnation: None,
            failed_peers: BTreeSet::new(),
            authorized_keys: Vec::new(),
            certificate_lifetime: None,
            other_agents: Vec::new(),
            hooks: None,
            bake: None,
            availability: castrum_model::availability::Availability::Active,
            credentials: None,
            components: vec![Arc::new(component.with_digest())],
        }
    }

    fn report(manifest: &Manifest, measurements: &Measurements) -> PreflightReport {
        let preflight = manifest.preflight.as_ref().expect("the manifest has preflight requirements");
        let failures = evaluate_requirements(&preflight.requirements, measurements);
        PreflightReport {
            requirements_digest: preflight.digest.clone(),
            at: NOW,
            attempt: 1,
            failures,
            paths: Vec::new(),
            blocks_install: true,
        }
    }

    fn preflight_actions(manifest: &Manifest, is_fresh: bool) -> Vec<Action> {
        vec![Action::Preflight {
            requirements_digest: manifest
                .preflight
                .as_ref()
                .expect("the manifest has preflight requirements")
                .digest
                .clone(),
            is_fresh,
        }]
    }

    #[test]
    fn nothing_is_installed_before_preflight_has_run() {
        let manifest = manifest();
        let mut facts = NodeFacts::default();
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!(decision.actions, preflight_actions(&manifest, true));
        let component = &decision.phases[&manifest.components[0].name];
        assert_eq!(
            (component.phase, component.note.as_deref()),
            (Phase::Waiting, Some("waits for the preflight checks"))
        );
        let requirements_digest =
            manifest.preflight.as_ref().expect("the manifest has preflight requirements").digest.clone();
        facts.preflight = Some(PreflightReport {
            requirements_digest,
            at: NOW,
            attempt: 1,
            failures: Vec::new(),
            paths: Vec::new(),
            blocks_install: false,
        });
        let decision = decide(&manifest, &facts, NOW);
        assert!(matches!(decision.actions[..], [Action::Configure { .. }]), "{:?}", decision.actions);
    }

    #[test]
    fn failed_preflight_blocks_installation_and_is_retried() {
        let manifest = manifest();
        let insufficient = report(&manifest, &Measurements { memory_mib: Some(1), ..sufficient() });
        let [action] = &preflight_actions(&manifest, true)[..] else { unreachable!("one") };
        let error = insufficient.summary();
        let attempt = Attempt { action: action.clone(), count: 1, last: NOW, error };
        let facts =
            NodeFacts { preflight: Some(insufficient), attempts: vec![attempt], ..NodeFacts::default() };
        let decision = decide(&manifest, &facts, NOW);
        assert_eq!((decision.actions.len(), decision.wake_at), (0, Some(NOW.plus(1000))));
        let note = decision.phases[&manifest.components[0].name].note.clone().expect("a note");
        assert!(note.starts_with("preflight: memory: the machine has 1 MiB"), "{note}");
        assert_eq!(decide(&manifest, &facts, NOW.plus(1000)).actions, std::slice::from_ref(action));
    }

    #[test]
    fn connectivity_failure_with_a_peer_marked_as_failed_does_not_block_installation() {
        let mut manifest = manifest();
        let far = PeerMeasurement { mtu_outbound: Some(false), ..reachable_peer() };
        let insufficient =
            report(&manifest, &Measurements { peers: [(other(), far)].into(), ..sufficient() });
        let facts = NodeFacts { preflight: Some(insufficient), ..NodeFacts::default() };
        assert!(preflight_blocks_install(&manifest, &facts));
        assert_eq!(decide(&manifest, &facts, NOW).actions, preflight_actions(&manifest, true));
        manifest.failed_peers.insert(other());
        assert!(!preflight_blocks_install(&manifest, &facts));
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(matches!(actions[..], [Action::Configure { .. }]), "{actions:?}");
    }

    #[test]
    fn changed_requirements_are_rechecked_without_blocking_installed_components() {
        let manifest = manifest();
        let other =
            PreflightReport { requirements_digest: Digest::of(b"other"), ..report(&manifest, &sufficient()) };
        let mut facts = NodeFacts { preflight: Some(other), ..NodeFacts::default() };
        assert_eq!(decide(&manifest, &facts, NOW).actions, preflight_actions(&manifest, true));
        facts.components.insert(manifest.components[0].name.clone(), ComponentFacts::default());
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(
            actions.starts_with(&preflight_actions(&manifest, false)) && actions.len() == 2,
            "{actions:?}"
        );
        facts.preflight =
            Some(report(&manifest, &Measurements { is_fresh: false, memory_mib: Some(1), ..sufficient() }));
        let actions = decide(&manifest, &facts, NOW).actions;
        assert!(matches!(actions[..], [Action::Configure { .. }]), "{actions:?}");
    }
}
