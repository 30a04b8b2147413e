//! Tests how changes to a stack are classified and explained.

use std::fmt::Write as _;

use castrum_config::blueprint::{Group, StackConfig};
use castrum_config::stack::StackFiles;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::package::LockedPackage;

use super::*;
use crate::record::{ClusterRecord, LockedComponent, component_configs};

/// Components that extend the example stack with the other kinds of change rules.
const COMPONENTS: &str = r"
components:
  runtime:
    category: container-runtimes
    description: Migrates its local data.
    roles: [master, agent]
    source: {deb: {packages: [runtime]}}
    config: {runtime.conf: runtime.hbs}
    unit: unit.hbs
    changes:
      versions: {package: runtime, forward: any, back: patch, reason: An older version cannot read newer data.}
  metrics:
    category: logging-and-metrics
    description: Lists all nodes.
    roles: [master]
    settings:
      scrapeSeconds: {description: The interval., default: 5}
      retention: {description: How long metrics are kept., default: 7d}
    config: {targets: targets.hbs, retention: retention.hbs}
    unit: unit.hbs
    changes:
      settings:
        retention: {undo: irreversible, reason: older metrics are deleted}
  probe:
    category: networking
    description: Has no process.
    roles: [public-agent]
    checks: [{name: answers, description: It answers., assert: {tcp: localhost}}]
";
const TEMPLATES: [(&str, &str); 4] = [
    ("runtime.hbs", "warn {{json node.labels}}"),
    ("targets.hbs", "every {{settings.scrapeSeconds}}: {{#each nodes}}{{address}} {{/each}}"),
    ("retention.hbs", "{{settings.retention}}"),
    ("unit.hbs", "[Service]\nExecStart=/run\n"),
];

/// A stack with its settings and pins.
#[derive(Clone)]
struct Platform {
    files: StackFiles,
    stack_config: StackConfig,
    groups: BTreeMap<GroupName, Group>,
    record: ClusterRecord,
}

fn name(text: &str) -> ComponentName {
    text.parse().expect("a name")
}

impl Platform {
    /// The extended example stack with Debian 12 packages.
    fn base() -> Self {
        let mut files = castrum_config::stacks::example();
        files.get_mut("stack.yaml").expect("the stack").push_str(COMPONENTS);
        files.extend(TEMPLATES.map(|(path, text)| (path.to_owned(), text.to_owned())));
        let stack_config = StackConfig::default();
        let record =
            ClusterRecord::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        let mut platform = Self { files, stack_config, groups: BTreeMap::new(), record };
        for (component, package, version) in [
            ("etcd", "etcd-server", "3.4.23-4+b4"),
            ("runtime", "runtime", "20.10.24+dfsg1-1+b3"),
            ("web", "nginx", "1.5.0-1+b6"),
        ] {
            platform = platform.version(component, package, version);
        }
        platform
    }

    fn version(mut self, component: &str, package: &str, version: &str) -> Self {
        let sha256 = Digest::of(version.as_bytes());
        let bundle = Some(Blob { digest: sha256.clone(), size: 1 });
        let package = package.to_owned();
        let version = version.to_owned();
        let packages = vec![LockedPackage {
            name: package,
            version,
            architecture: "amd64".to_owned(),
            sha256,
            size: 1,
            path: None,
        }];
        let locked = LockedComponent { packages, bundle, ..LockedComponent::default() };
        self.record.pins.components.insert(name(component), locked);
        self
    }

    fn set(mut self, component: &str, setting: &str, value: impl Into<serde_json::Value>) -> Self {
        let settings = self.stack_config.settings.entry(component.to_owned()).or_default();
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
        Stack::read(&self.files).expect("valid").without_disabled(&self.stack_config)
    }

    fn configs(&self) -> BTreeMap<ComponentName, AppliedConfig> {
        component_configs(&self.stack(), &self.stack_config, &self.groups, &self.record.pins)
    }

    fn applied(&self) -> AppliedConfigs {
        self.configs().into_iter().map(|(name, config)| (name, vec![config])).collect()
    }
}

/// Rolls `platform` out over `applied`, and returns the configurations that the state then records.
fn rolled_out(applied: &AppliedConfigs, platform: &Platform, deployed: &DeployedVersions) -> AppliedConfigs {
    let mut state = state_with(applied);
    begin_rollout(&mut state, platform.configs(), deployed);
    state.applied_components().clone()
}

fn state_with(applied: &AppliedConfigs) -> ClusterState {
    serde_json::from_value(serde_json::json!({ "applied_components": applied })).expect("a state")
}

/// Every component runs on one node, with an outdated configuration.
fn all_differ() -> DeployedVersions {
    let node = || BTreeSet::from(["masters-1".parse().expect("a name")]);
    let differing = || BTreeMap::from([("masters".parse().expect("a name"), node())]);
    let deployment = || ComponentDeployment { differing: differing(), ..ComponentDeployment::default() };
    let components = Platform::base().stack().components;
    DeployedVersions {
        components: components.into_keys().map(|name| (name, deployment())).collect(),
        ..DeployedVersions::default()
    }
}

/// No node is known to differ, so only the state file reveals changes.
fn all_same() -> DeployedVersions {
    let mut deployed = all_differ();
    for deployment in deployed.components.values_mut() {
        *deployment = ComponentDeployment { unknown: 1, ..ComponentDeployment::default() };
    }
    deployed
}

fn lines(applied: &AppliedConfigs, after: &Platform, deployed: &DeployedVersions) -> Vec<String> {
    let changes = changes(applied, &after.stack(), &after.configs(), deployed);
    let line = |change: &Change, difference: &Difference| {
        let Difference { attribute, from, to, class, reversibility: undo, reason, hint } = difference;
        let values = match (from, to) {
            (Some(from), Some(to)) => format!(": {from} -> {to}"),
            _ => String::new(),
        };
        let hint = hint.as_ref().map_or_default(|hint| format!(" ({hint})"));
        format!("{} {class} {undo}: {attribute}{values} -- {reason}{hint}", change.component)
    };
    changes.iter().flat_map(|change| change.differences.iter().map(|d| line(change, d))).collect()
}

fn describe_changes(after: &Platform) -> Vec<String> {
    lines(&Platform::base().applied(), after, &all_same())
}

#[test]
fn each_change_has_a_class_and_a_reason() {
    let base = Platform::base;
    let cases = vec![
        ("no change", base()),
        ("a setting that a process reads", base().set("etcd", "quotaBytes", 4_294_967_296_u64)),
        ("an irreversible setting that a unit uses", base().set("metrics", "retention", "1d")),
        ("a template", base().replace("runtime.hbs", "warn", "info")),
        ("a unit", base().replace("web/unit.service.hbs", "RestartSec=1", "RestartSec=2")),
        ("a check", base().replace("web/component.yaml", "status: 200", "status: 204")),
        (
            "the description of a check",
            base().replace("web/component.yaml", "    description: ", "    description: Reworded "),
        ),
        (
            "a directory that moves",
            base().replace("etcd/component.yaml", "path: /var/lib/castrum/etcd,", "path: /data/etcd,"),
        ),
        (
            "a directory's mode",
            base().replace("etcd/component.yaml", "etcd, mode: \"0700\"", "etcd, mode: \"0750\""),
        ),
        (
            "an account with data",
            base().replace("etcd/component.yaml", "account: castrum-etcd", "account: other"),
        ),
        (
            "an account without data",
            base().replace("web/component.yaml", "account: castrum-web", "account: other"),
        ),
        ("a removed account", base().replace("etcd/component.yaml", "account: castrum-etcd\n", "")),
        (
            "the roles of a quorum store",
            base().replace(
                "etcd/component.yaml",
                "roles: [master]\nquorum",
                "roles: [master, agent]\nquorum",
            ),
        ),
        ("roles", base().replace("stack.yaml", "roles: [public-agent]", "roles: [master]")),
    ];
    let mut text = String::new();
    for (case, after) in cases {
        let _ = writeln!(text, "== {case}\n{}", describe_changes(&after).join("\n"));
    }
    insta::assert_snapshot!(text);
}

#[test]
fn version_changes_are_classified_with_their_reversibility() {
    let base = Platform::base;
    let mut text = String::new();
    for (component, package, version) in [
        ("etcd", "etcd-server", "3.5.16-4+b4"),
        ("etcd", "etcd-server", "3.4.27-1"),
        ("etcd", "etcd-server", "3.6.1-1"),
        ("etcd", "etcd-server", "3.3.25-1"),
        ("runtime", "runtime", "26.1.5+dfsg1-9"),
        ("web", "nginx", "1.9.0-1"),
    ] {
        text += &describe_changes(&base().version(component, package, version)).join("\n");
        text += "\n";
    }
    insta::assert_snapshot!(text);
}

#[test]
fn quorum_store_can_be_downgraded_while_a_member_runs_the_old_version() {
    let old = Platform::base();
    let new = Platform::base().version("etcd", "etcd-server", "3.5.16-4");
    let mut applied = old.applied();
    applied = rolled_out(&applied, &new, &all_same());
    assert_eq!(applied[&name("etcd")].len(), 2, "a node may still run the previous configuration");
    let mut deployed = all_differ();
    let downgrade_class = |deployed: &DeployedVersions| {
        let reported = changes(&applied, &old.stack(), &old.configs(), deployed);
        reported.iter().find(|change| change.component == name("etcd")).expect("it differs").class
    };
    assert_eq!(downgrade_class(&deployed), ChangeClass::Forbidden);
    deployed.components.get_mut(&name("etcd")).expect("deployed").up_to_date = 1;
    assert_eq!(downgrade_class(&deployed), ChangeClass::Restart);
}

#[test]
fn downgrade_is_forbidden_once_any_node_has_migrated_its_local_data() {
    let old = Platform::base();
    let new = Platform::base().version("runtime", "runtime", "26.1.5+dfsg1-9");
    let mut applied = old.applied();
    applied = rolled_out(&applied, &new, &all_same());
    let mut deployed = all_differ();
    let downgrade_class = |deployed: &DeployedVersions| {
        let reported = changes(&applied, &old.stack(), &old.configs(), deployed);
        reported.iter().find(|change| change.component == name("runtime")).expect("it differs").class
    };
    deployed.components.get_mut(&name("runtime")).expect("deployed").up_to_date = 1;
    assert_eq!(
        downgrade_class(&deployed),
        ChangeClass::Forbidden,
        "one node on the old version does not make the downgrade safe for another"
    );
    let all_rolled_back = ComponentDeployment { up_to_date: 2, ..ComponentDeployment::default() };
    deployed.components.insert(name("runtime"), all_rolled_back);
    assert_eq!(downgrade_class(&deployed), ChangeClass::Restart);
}

#[test]
fn irreversible_changes_that_affect_data_are_backed_up_once() {
    let base = || {
        Platform::base().replace("etcd/component.yaml", "quorum: true", "quorum: true\nrequires: [runtime]")
    };
    let begun = || {
        let mut deployed = all_differ();
        deployed.components.values_mut().for_each(|deployment| deployment.up_to_date = 1);
        deployed
    };
    let needs_backup = |after: &Platform, state: &ClusterState| {
        let reported = changes(&base().applied(), &after.stack(), &after.configs(), &all_same());
        to_back_up(&after.stack(), &reported, &begun(), state)
            .into_keys()
            .map(|name| name.to_string())
            .collect::<Vec<_>>()
    };
    let mut state = ClusterState::default();
    let runtime = |version| base().version("runtime", "runtime", version);
    assert_eq!(needs_backup(&runtime("26.1.5+dfsg1-9"), &state), ["runtime"], "etcd depends on the runtime");
    assert_eq!(needs_backup(&base().version("etcd", "etcd-server", "3.5.16-4"), &state), ["etcd"]);
    let mut stack = Platform::base().stack();
    stack
        .components
        .get_mut("runtime")
        .expect("a component")
        .requires
        .insert("etcd".parse().expect("a name"));
    let reported = changes(&base().applied(), &stack, &runtime("26.1.5+dfsg1-9").configs(), &all_same());
    assert_eq!(to_back_up(&stack, &reported, &begun(), &state).len(), 1, "runtime may store data in etcd");
    assert_eq!(
        needs_backup(&base().version("etcd", "etcd-server", "3.4.27-1"), &state),
        [""; 0],
        "the change is reversible"
    );
    assert_eq!(
        needs_backup(&base().set("metrics", "retention", "1d"), &state),
        [""; 0],
        "metrics has no backups"
    );
    let reported =
        changes(&base().applied(), &base().stack(), &runtime("26.1.5+dfsg1-9").configs(), &all_same());
    state.apply(StateChange::RecordBackup(to_back_up(&base().stack(), &reported, &begun(), &state)));
    let again = to_back_up(&base().stack(), &reported, &all_differ(), &state);
    assert_eq!(&again, state.backed_up_changes(), "no node has begun, and data was written since");
    assert_eq!(
        needs_backup(&runtime("26.1.5+dfsg1-9"), &state),
        [""; 0],
        "a resumed change is not backed up again"
    );
    assert_eq!(
        needs_backup(&runtime("28.0.1-1"), &state),
        ["runtime"],
        "a different change needs its own backup"
    );
    let snapshot = Blob { digest: Digest::of(b"snapshot"), size: 1 };
    let restore = crate::record::PendingRestore { id: "1".to_owned(), backup: "etcd-1".to_owned(), snapshot };
    let component = name("etcd");
    let lost = BTreeSet::new();
    state.apply(StateChange::BeginRestore { component, restore, lost });
    assert_eq!(needs_backup(&runtime("28.0.1-1"), &state), [""; 0], "no backup is taken during a restore");
}

#[test]
fn version_and_setting_changes_of_one_component_are_both_reported() {
    let reported = describe_changes(&Platform::base().version("etcd", "etcd-server", "3.5.16-4").set(
        "etcd",
        "quotaBytes",
        5,
    ));
    let has_line = |begins: &str| reported.iter().any(|line| line.starts_with(begins));
    assert!(
        has_line("etcd restart irreversible: version of etcd-server: 3.4.23-4+b4 -> 3.5.16-4"),
        "{reported:?}"
    );
    assert!(has_line("etcd restart reversible: setting quotaBytes: 2147483648 -> 5"), "{reported:?}");
    assert_eq!(reported.len(), 2, "{reported:?}");
}

#[test]
fn old_configurations_stay_recorded_until_the_rollout_ends() {
    let first = Platform::base();
    let second = Platform::base().set("etcd", "quotaBytes", 5_u64);
    let mut applied = first.applied();
    let etcd = name("etcd");
    applied = rolled_out(&applied, &second, &all_same());
    // The second apply did not finish either, so nodes may run either configuration.
    assert_eq!(lines(&applied, &second, &all_differ()).len(), Platform::base().stack().components.len());
    assert!(lines(&applied, &second, &all_differ()).iter().any(|line| line.contains("2147483648 -> 5")));
    applied = rolled_out(&applied, &first, &all_same());
    assert_eq!(applied[&etcd], [second.configs()[&etcd].clone(), first.configs()[&etcd].clone()]);
    let mut state = state_with(&applied);
    let end = StateChange::EndRollout { components: first.configs(), machines: BTreeMap::new() };
    assert_ne!(applied, first.applied());
    state.apply(end.clone());
    assert_eq!(state, state_with(&first.applied()));
    state.apply(end);
    assert_eq!(state, state_with(&first.applied()));
}

#[test]
fn no_change_is_reported_for_components_that_no_node_runs() {
    let after = Platform::base().set("web", "greeting", "hi");
    let applied = Platform::base().applied();
    assert_eq!(lines(&applied, &after, &DeployedVersions::default()), Vec::<String>::new());
    let unobserved = DeployedVersions {
        others: ComponentDeployment { unknown: 1, ..ComponentDeployment::default() },
        ..DeployedVersions::default()
    };
    assert_eq!(lines(&applied, &after, &unobserved).len(), 1, "an unobserved site may contain nodes");
    let mut redeployed = applied;
    redeployed = rolled_out(&redeployed, &after, &DeployedVersions::default());
    assert_eq!(redeployed, after.applied());
}

#[test]
fn unrecorded_configuration_forbids_changes_to_stateful_components() {
    let base = Platform::base();
    let reported = lines(&AppliedConfigs::new(), &base, &all_differ());
    let class = |component: &str| {
        let line = reported
            .iter()
            .find(|line| line.starts_with(&format!("{component} ")))
            .expect("the change is reported");
        line.split(' ').nth(1).expect("a class").to_owned()
    };
    assert_eq!(class("etcd"), "forbidden");
    assert_eq!(class("web"), "restart");
    assert_eq!(lines(&AppliedConfigs::new(), &base, &all_same()), Vec::<String>::new());
}

#[test]
fn node_changes_affect_only_components_whose_files_list_nodes() {
    let base = Platform::base();
    let reported = lines(&base.applied(), &base, &all_differ());
    let lines_for = |component: &str| {
        reported.iter().filter(|line| line.starts_with(component)).cloned().collect::<Vec<_>>()
    };
    assert_eq!(
        lines_for("metrics"),
        ["metrics restart reversible: nodes of the cluster -- its files depend on the nodes or their disks"]
    );
    assert_eq!(lines_for("probe"), ["probe live reversible: nodes of the cluster -- no process reads it"]);
}

#[test]
fn new_keys_are_reported_as_a_restart() {
    let base = Platform::base();
    let mut deployed = all_differ();
    let metrics = deployed.components.get_mut(&name("metrics")).expect("deployed");
    metrics.rekeyed = 1;
    let reported = |deployed: &DeployedVersions, after: &Platform| {
        let reported = lines(&base.applied(), after, deployed).into_iter();
        reported.filter(|line| line.starts_with("metrics")).collect::<Vec<_>>()
    };
    let keys = "metrics restart reversible: certificates and keys -- the process reads the node's certificates \
         and keys, which change";
    assert_eq!(reported(&deployed, &base), [keys], "the only differing node differs because of its keys");
    let both = reported(&deployed, &Platform::base().set("metrics", "scrapeSeconds", 10));
    assert_eq!((both[1].as_str(), both.len()), (keys, 2), "{both:?}");
    let metrics = deployed.components.get_mut(&name("metrics")).expect("deployed");
    metrics.differing.values_mut().next().expect("a group").insert("masters-2".parse().expect("a name"));
    let both = reported(&deployed, &base);
    assert!(both.len() == 2 && both[0].contains("nodes of the cluster"), "{both:?}");
}

#[test]
fn removed_component_is_stopped_unless_it_is_a_quorum_store() {
    let base = Platform::base();
    let mut applied = base.applied();
    let mut gone = applied[&name("web")].clone();
    applied.insert(name("old-web"), gone.clone());
    gone[0].quorum = true;
    applied.insert(name("old-store"), gone);
    let deployed = DeployedVersions {
        others: ComponentDeployment { unknown: 1, ..ComponentDeployment::default() },
        ..DeployedVersions::default()
    };
    insta::assert_snapshot!(lines(&applied, &base, &deployed).join("\n"));
}

/// The stack with an optional component `network`, whose range `runtime` reads in a partial.
fn with_optional_network() -> Platform {
    let mut platform = Platform::base().replace("runtime.hbs", "warn", "{{> network/range.hbs}}");
    let component = "category: networking\ndescription: A.\nroles: [master]\ntask: network/task\nenabledBy: enabled\n\
        settings: {enabled: {description: A., default: true}, range: {description: A., default: a}}\n\
        changes: {settings: {range: {class: forbidden, reason: It is in use.}}}\nsysctls: {vm.swappiness: 1}\n";
    let files = [
        ("network/component.yaml", component),
        ("network/task", "true"),
        ("network/range.hbs", "{{components.network.settings.range}}"),
    ];
    platform.files.extend(files.map(|(path, text)| (path.to_owned(), text.to_owned())));
    platform
}

#[test]
fn optional_component_and_its_readers_report_their_causes() {
    let on = with_optional_network;
    let mut deployed = all_same();
    let off = || on().set("network", "enabled", false);
    deployed
        .components
        .insert(name("network"), ComponentDeployment { unknown: 1, ..ComponentDeployment::default() });
    let fixed = || on().replace("network/component.yaml", "{range: {class", "{enabled: {class");
    let range = "components.network.settings.range: a -> b";
    let cases = vec![
        (on(), off(), vec!["network restart reversible: the component is disabled".to_owned()]),
        (off(), on(), vec!["network live reversible: the component is added".to_owned()]),
        (
            on(),
            fixed().set("network", "enabled", false),
            vec!["network forbidden reversible: the component is disabled".to_owned()],
        ),
        (off(), fixed(), vec!["network forbidden reversible: the component is added".to_owned()]),
        (off(), off().set("network", "range", "b"), vec![format!("runtime forbidden reversible: {range}")]),
        (
            on(),
            on().set("network", "range", "b"),
            vec![
                "network forbidden reversible: setting range: a -> b".to_owned(),
                format!("runtime restart reversible: {range}"),
            ],
        ),
        (
            on(),
            on().replace("network/range.hbs", "}}", "}}!").replace("network/component.yaml", ": 1}", ": 2}"),
            vec![
                "network restart reversible: kernel modules and parameters".to_owned(),
                "runtime restart reversible: config file runtime.conf".to_owned(),
            ],
        ),
    ];
    for (before, after, expected) in cases {
        let reported = lines(&before.applied(), &after, &deployed);
        assert_eq!(
            reported.iter().filter_map(|line| line.split(" -- ").next()).collect::<Vec<_>>(),
            expected
        );
    }
}

#[test]
fn changed_label_is_reported_for_the_components_that_read_it() {
    let labelled = |tier: &str| {
        let text = format!(
            "apiVersion: castrum/v1\nname: a\nsites: {{a: {{provider: sim}}}}\n\
             groups: {{masters: {{role: master, labels: {{tier: {tier}}}}}}}\n"
        );
        let document = castrum_config::document::read("a.yaml", text.as_bytes());
        let groups = castrum_config::check::check(&document).expect("a valid blueprint").blueprint.groups;
        Platform { groups, ..Platform::base() }
    };
    let reported = lines(&labelled("a").applied(), &labelled("b"), &all_same());
    let expected = r#"runtime restart reversible: groups.masters.labels: {"tier":"a"} -> {"tier":"b"}"#;
    assert!(reported.len() == 1 && reported[0].starts_with(expected), "{reported:?}");
}
