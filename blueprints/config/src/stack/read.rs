//! Reads a stack directory, and reports all of its errors at once.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::{Assertion, HttpAssertion};
use castrum_model::names::{ComponentName, Digest, Role};
use castrum_model::network::Port;
use castrum_model::status::UNIT_CHECK;
use serde::Deserialize;

use super::{
    CheckTemplate, Component, PortScope, ServicePort, Stack, StackDocument, StackError, StackFiles, members,
    optional, source, templates, units, upgrade_order, upstream,
};
use crate::blueprint::Alerts;

const API_VERSION: &str = "castrum.stack/v2";

/// The part of `stack.yaml` that is the same in every format version.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StackHeader {
    api_version: String,
}

impl Stack {
    /// Parses and validates the files of a stack directory. All components are enabled in the result.
    pub fn read(files: &StackFiles) -> Result<Self, StackError> {
        let fail = |finding: String| StackError { findings: vec![finding] };
        let text = files.get("stack.yaml").ok_or_else(|| fail("stack.yaml: the file is missing".into()))?;
        let mut document = parse_document(text).map_err(fail)?;
        let component_files = add_component_files(files, &mut document.components)?;
        let locate = |name: &ComponentName, text: &str| match component_files.get(name) {
            Some(path) => format!("{path}: {text}"),
            None => format!("components.{name}: {text}"),
        };

        let mut sources = files.clone();
        sources.insert(units::TASK_UNIT_PATH.to_owned(), units::TASK_UNIT.to_owned());
        let mut findings = Vec::new();
        let mut templates = BTreeMap::new();
        for (name, component) in &mut document.components {
            let mut report = |text: &str| findings.push(locate(name, text));
            units::expand_task(component, &mut report);
            templates::collect(component, &sources, &mut templates, &mut report);
        }

        for (name, component) in &document.components {
            let mut report = |text: &str| findings.push(locate(name, text));
            optional::check(name, &document.components, &mut report);
            units::check(component, &mut report);
            templates::check_references(component, &templates, &document.components, &mut report);
            members::check(component, &mut report);
            check_component(component, &document.components, &mut report);
            check_ingress(name, &document.components, &mut report);
            upgrade_order::check(name, &document.components, &mut report);
            source::check(component, &document, &mut report);
        }
        source::check_versions(&document, &mut findings);
        upstream::check(&document.upstream, &mut findings);
        let waves = waves(&document.components, &mut findings);

        let stack = Self {
            name: document.name,
            version: document.version,
            description: document.description,
            provided: document.provided,
            packages: document.packages,
            versions: document.versions,
            upstream: document.upstream,
            authorities: document.authorities,
            secrets: document.secrets,
            kubernetes: document.kubernetes,
            declares_restarts: document.components.values().any(|component| component.restart_on.is_some()),
            components: document.components,
            disabled: BTreeMap::new(),
            backup: None,
            alerts: Alerts::default(),
            https: None,
            maintenance: super::Maintenance::default(),
            component_files,
            waves,
            templates,
            digest: Digest::of_json(files),
        };
        stack.check_credentials(&mut findings);
        if let Some(kubernetes) = stack.kubernetes() {
            kubernetes.check(&mut findings);
        }
        if findings.is_empty() { Ok(stack) } else { Err(StackError { findings }) }
    }
}

/// Parses `stack.yaml`. A wrong `apiVersion` is reported instead of the errors that it causes.
fn parse_document(text: &str) -> Result<StackDocument, String> {
    let unsupported = |version: &str| {
        format!(
            "stack.yaml: apiVersion `{version}` is not supported; convert the stack to `{API_VERSION}`, which \
             docs/reference/stack.md describes"
        )
    };
    match serde_saphyr::from_str::<StackDocument>(text) {
        Ok(document) if document.api_version == API_VERSION => Ok(document),
        Ok(document) => Err(unsupported(&document.api_version)),
        Err(error) => Err(match serde_saphyr::from_str::<StackHeader>(text) {
            Ok(header) if header.api_version != API_VERSION => unsupported(&header.api_version),
            _ => format!("stack.yaml: {error}"),
        }),
    }
}

/// Adds the component that each `[GROUP/]NAME/component.yaml` defines, and returns the paths of these files.
fn add_component_files(
    files: &StackFiles,
    components: &mut BTreeMap<ComponentName, Component>,
) -> Result<BTreeMap<ComponentName, String>, StackError> {
    let mut paths = BTreeMap::new();
    let mut findings = Vec::new();
    for (path, text) in files {
        let Some(directory) = path.strip_suffix("/component.yaml") else { continue };
        let name = directory.split_once('/').map_or(directory, |(_group, name)| name);
        if name.contains('/') {
            findings.push(format!(
                "{path}: the file is nested too deeply; move it to `GROUP/NAME/component.yaml`"
            ));
            continue;
        }

        match (name.parse::<ComponentName>(), serde_saphyr::from_str(text)) {
            (Err(error), _) => findings.push(format!("{path}: {error}")),
            (_, Err(error)) => findings.push(format!("{path}: {error}")),
            (Ok(name), Ok(component)) => {
                if components.insert(name.clone(), component).is_some() {
                    let other = paths.get(&name).map_or("stack.yaml", String::as_str);
                    findings.push(format!("{path}: `{other}` also defines `{name}`; remove one definition"));
                }
                paths.insert(name, path.clone());
            }
        }
    }
    if findings.is_empty() { Ok(paths) } else { Err(StackError { findings }) }
}

/// A component with `ingress` can share a node with any other, so its ports must be unique in the stack.
fn check_ingress(
    name: &ComponentName,
    all: &BTreeMap<ComponentName, Component>,
    report: &mut impl FnMut(&str),
) {
    let component = &all[name];
    if !component.ingress {
        return;
    }
    if !component.roles.is_empty() {
        report("has both `roles` and `ingress`; remove one");
    }

    let own: BTreeSet<Port> = component.ports.iter().filter_map(ServicePort::port).collect();
    for (other, declared) in all.iter().filter(|(other, _)| *other != name) {
        if let Some(port) =
            declared.ports.iter().filter_map(ServicePort::port).find(|port| own.contains(port))
        {
            report(&format!(
                "port {port} also belongs to `{other}`, which can share its node; choose another"
            ));
        }
    }
}

fn check_component(
    component: &Component,
    all: &BTreeMap<ComponentName, Component>,
    report: &mut impl FnMut(&str),
) {
    if component.roles.is_empty() && !component.ingress {
        report("`roles` is empty, so no node would run the component");
    }
    for required in component.requires.iter().filter(|required| !all.contains_key(*required)) {
        report(&format!("requires `{required}`, which is not a component of this stack"));
    }
    let has_health_check = component.checks.iter().any(|check| !check.upgrade_gate);
    if component.unit.is_none() && component.source.is_none() && !has_health_check {
        report("does nothing: add a `unit`, a `task`, a `source` or a health check");
    }

    if component.backup.is_some() && !component.roles.contains(&Role::Master) {
        report("has a `backup`, but does not run on masters");
    }
    if component.backup.is_some() && component.unit.is_none() {
        report("has a `backup`, but no unit to stop for a restore");
    }
    if let Some(availability) = &component.availability {
        if !component.roles.contains(&Role::Master) {
            report("has `availability`, but does not run on masters, which run its scripts");
        }
        for name in availability.uncordon_after.iter().filter(|name| !all.contains_key(*name)) {
            report(&format!("`availability.uncordonAfter`: `{name}` is not a component of this stack"));
        }
    }

    let cpus = component.requirements.cpus;
    if !(0.0..=1024.0).contains(&cpus) {
        report(&format!("`requirements.cpus` is {cpus}, but must be from 0 to 1024"));
    }

    check_health_checks(component, report);

    for error in component.settings.iter().flat_map(|(name, setting)| setting.declaration_errors(name)) {
        report(&error);
    }
    for setting in component.changes.settings.keys().filter(|name| !component.settings.contains_key(*name)) {
        report(&format!("`changes` refers to the undeclared setting `{setting}`"));
    }

    for port in component.ports.iter().filter(|port| port.last.is_some_and(|last| last <= port.number)) {
        report(&format!("port {}: `last` must be greater than `number`", port.number));
    }
    for port in component.ports.iter().filter(|port| port.health_check.is_some()) {
        if port.from != PortScope::Outside || port.last.is_some() {
            report(&format!("port {}: `healthCheck` needs a single port with `from: outside`", port.number));
        }
    }

    for path in component.live_config.keys().filter(|path| !source::is_plain_path(path)) {
        report(&format!("`liveConfig` names `{path}`; use a relative path without `.` or `..`"));
    }
    for dir in &component.directories {
        if !dir.path.starts_with('/') || dir.path.contains("..") {
            report(&format!("directory `{}` is not an absolute path", dir.path));
        }
        if u32::from_str_radix(&dir.mode, 8).is_err() {
            report(&format!("directory `{}`: mode `{}` is not octal", dir.path, dir.mode));
        }
    }
}

fn check_health_checks(component: &Component, report: &mut impl FnMut(&str)) {
    let mut seen = BTreeSet::new();
    for check in &component.checks {
        let CheckTemplate { name, every, timeout, roles, assert, upgrade_gate, repaired_by, .. } = check;

        let can_repair = |setting: &String| *upgrade_gate && component.settings.contains_key(setting);
        if !repaired_by.as_ref().is_none_or(can_repair) {
            report(&format!(
                "check `{name}`: `repairedBy` needs `upgradeGate`, and a setting of this component"
            ));
        }
        if !seen.insert(name) || name == UNIT_CHECK {
            report(&format!("two checks are named `{name}`"));
        }
        if *every == 0 || *timeout == 0 {
            report(&format!("check `{name}`: `every` and `timeout` must be at least 1 second"));
        }
        if check.restart_after.is_some_and(|seconds| seconds == 0 || *upgrade_gate) {
            report(&format!("check `{name}`: `restartAfter` must be at least 1, and excludes `upgradeGate`"));
        }
        if !roles.is_subset(&component.roles) {
            report(&format!("check `{name}`: `roles` contains a role that does not run the component"));
        }
        if let Assertion::Http(http) = assert
            && let Some(problem) = contradiction(http)
        {
            report(&format!("check `{name}`: {problem}"));
        }
    }
}

/// Returns an error message if the fields of an HTTP assertion contradict each other.
fn contradiction(http: &HttpAssertion) -> Option<&'static str> {
    let expects = http.each.is_some() || http.absent || http.equals.is_some();
    if http.pointer.is_none() && (expects || http.leads.is_some()) {
        return Some("`equals`, `each`, `absent` and `leads` need a `pointer`");
    }
    if http.filter.is_some() && http.each.is_none() {
        return Some("`where` filters the elements of a list and needs `each`");
    }
    if http.tls.is_some() && !http.url.starts_with("https://") {
        return Some("`tls` needs a `url` that starts with `https://`");
    }
    if http.tls.as_ref().is_some_and(|tls| tls.certificate.is_some() != tls.key.is_some()) {
        return Some("`tls.certificate` and `tls.key` must be set together");
    }
    if http.leads.is_some() && expects {
        return Some("`leads` cannot be combined with `equals`, `each` or `absent`");
    }
    (http.absent && (http.each.is_some() || http.equals.is_some()))
        .then_some("`absent` cannot be combined with `each` or `equals`")
}

/// Assigns each component its boot wave, which is one more than the highest wave of its dependencies. Reports the
/// components in a dependency cycle.
fn waves(
    components: &BTreeMap<ComponentName, Component>,
    findings: &mut Vec<String>,
) -> BTreeMap<ComponentName, u32> {
    let mut waves: BTreeMap<ComponentName, u32> = BTreeMap::new();
    loop {
        let assigned = waves.len();
        for (name, component) in components {
            let known = component.requires.iter().filter(|required| components.contains_key(*required));
            let required_waves: Option<Vec<u32>> =
                known.map(|required| waves.get(required).copied()).collect();
            if let Some(required_waves) = required_waves {
                waves.insert(name.clone(), required_waves.into_iter().max().unwrap_or(0) + 1);
            }
        }
        if waves.len() == assigned {
            break;
        }
    }

    let stuck: Vec<_> =
        components.keys().filter(|name| !waves.contains_key(*name)).map(ComponentName::as_str).collect();
    if !stuck.is_empty() {
        findings.push(format!("components: `requires` has a cycle involving {}", stuck.join(", ")));
    }
    waves
}
