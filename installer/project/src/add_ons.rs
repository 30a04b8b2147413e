//! Replaces each add-on in a blueprint with its upstream chart and the settings that the chart needs.

pub mod cloud;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Document, Problem};
use castrum_config::software::{ChartRef, Release, ReleaseSource};
use castrum_config::stack::release_of;
use castrum_config::value_path::merge;
use castrum_model::names::ReleaseName;
use castrum_software::chart::{AddOn, Chart, value_at};
use castrum_software::security;
use castrum_software::sources::Location;
use semver::VersionReq;
use serde_json::{Map, Value};

use crate::error::Error;
use crate::problems::refuse_problems;

/// The add-ons of a blueprint.
#[derive(Default)]
pub(crate) struct AddOns {
    pub(crate) by_name: BTreeMap<String, AddOn>,
    /// The supported versions of Kubernetes, for each release that has the add-on's own version of the chart.
    supported: BTreeMap<ReleaseName, VersionReq>,
}

impl AddOns {
    /// Warns about each release that does not support Kubernetes `version`. It usually works, and a refusal would block upgrades.
    pub(crate) fn check_kubernetes(&self, version: &str) -> Vec<Problem> {
        let Some(release) = release_of(version) else { return Vec::new() };
        let unsupported = self.supported.iter().filter(|(_, range)| !range.matches(&release));
        let warnings = unsupported.map(|(name, range)| {
            let message = format!("the add-on `{name}` supports Kubernetes {range}, and not {version}");
            let hint =
                "set the release's `version` to one that supports it, or choose another `stack.version`";
            Problem::new(&["software", name.as_str()], Code::Advice, message, hint)
        });
        warnings.collect()
    }
}

/// Fails if the blueprint contradicts a setting that one of them needs.
pub(crate) fn expand(
    document: &Document,
    blueprint: &mut Blueprint,
    base_dir: &Path,
) -> Result<AddOns, Error> {
    let mut releases: BTreeMap<Location, Vec<ReleaseName>> = BTreeMap::new();
    for (name, release) in &blueprint.software {
        releases.entry(Location::of(&release.source, blueprint, base_dir)).or_default().push(name.clone());
    }

    let mut add_ons = AddOns::default();
    let mut first = BTreeSet::new();
    let mut problems = Vec::new();
    for (location, names) in releases {
        if matches!(location, Location::Manifests(_)) {
            continue;
        }
        // Validation reports a chart that cannot be read.
        let Ok(Some(package)) = location.read() else { continue };
        let Some(add_on) = &package.package.add_on else { continue };
        for name in names {
            complete_release(blueprint, &name, &package, add_on)?;
            let version = blueprint.software[&name].version.as_ref();
            if version.is_none_or(|version| *version == package.metadata.version) {
                add_ons.supported.extend(add_on.kubernetes.clone().map(|range| (name.clone(), range)));
            }

            problems.extend(add_settings(blueprint, &name, add_on));
            problems.extend(cloud::bind_to_site(blueprint, &name, add_on));
            problems.extend(missing_values(&name, &blueprint.software[&name], add_on));
            // With `needs`, the blueprint has chosen an order, to which this could add a cycle.
            if add_on.install_first && blueprint.software[&name].needs.is_empty() {
                first.insert(name);
            }
        }
        add_ons.by_name.insert(package.metadata.name.clone(), add_on.clone());
    }
    for (_, release) in blueprint.software.iter_mut().filter(|(name, _)| !first.contains(*name)) {
        release.needs.extend(first.iter().cloned());
    }
    refuse_problems(document, &problems).map(|()| add_ons)
}

fn complete_release(
    blueprint: &mut Blueprint,
    name: &ReleaseName,
    package: &Chart,
    add_on: &AddOn,
) -> Result<(), Error> {
    let release = blueprint.software.get_mut(name).expect("the blueprint has the release");
    if let Some(url) = &add_on.repository {
        // A repository of the blueprint with the add-on's name is a mirror.
        let chart = &package.metadata.name;
        blueprint.repositories.entry(chart.clone()).or_insert_with(|| url.clone());
        release.source =
            ReleaseSource::Chart(ChartRef::Repository { repository: chart.clone(), name: chart.clone() });
        release.version.get_or_insert_with(|| package.metadata.version.clone());
    }
    if !release.has_own_namespace
        && let Some(namespace) = &add_on.namespace
    {
        release.namespace.clone_from(namespace);
    }
    let own_values = std::mem::replace(&mut release.values, package.with_defaults(&Map::new())?);
    merge(&mut release.values, own_values);
    Ok(())
}

fn missing_values(name: &ReleaseName, release: &Release, add_on: &AddOn) -> Vec<Problem> {
    let is_set = |path: &String| {
        release.secrets.contains_key(path)
            || value_at(&release.values, path).is_some_and(|value| !value.is_null() && value != "")
    };
    let problems = add_on.required_values.iter().filter(|path| !is_set(path)).map(|path| {
        unmet(name, &format!("the value `{path}`"), "set it in the release's `values`, or in its `secrets`")
    });
    problems.collect()
}

fn unmet(name: &ReleaseName, need: &str, hint: &str) -> Problem {
    let message = format!("the add-on `{name}` needs {need}");
    Problem::new(&["software", name.as_str()], Code::Conflict, message, hint)
}

fn add_settings(blueprint: &mut Blueprint, name: &ReleaseName, add_on: &AddOn) -> Vec<Problem> {
    let mut needed = add_on.settings.clone();
    if !add_on.security.is_empty() {
        let exceptions = Value::from_iter([(&blueprint.software[name].namespace, add_on.security.clone())]);
        let settings = needed.entry(security::COMPONENT.to_owned()).or_default();
        settings.insert(security::SETTING.to_owned(), exceptions);
    }

    let mut problems = Vec::new();
    for (component, settings) in needed {
        let declared = blueprint.stack.settings.entry(component.clone()).or_default();
        for (setting, value) in settings {
            let keys = ["stack", "settings", component.as_str(), &setting];
            problems.extend(require(name, &keys, declared.entry(setting.clone()).or_default(), &value));
        }
    }
    problems
}

/// Adds `needed` to the `declared` value at `keys`. Reports each part that the blueprint sets differently.
fn require(release: &ReleaseName, keys: &[&str], declared: &mut Value, needed: &Value) -> Vec<Problem> {
    if declared.is_null() {
        declared.clone_from(needed);
    }
    match (declared, needed) {
        (Value::Object(declared), Value::Object(needed)) => {
            let problems = needed.iter().flat_map(|(key, needed)| {
                require(release, &[keys, &[key]].concat(), declared.entry(key).or_insert(Value::Null), needed)
            });
            problems.collect()
        }
        (declared, needed) if declared == needed => Vec::new(),
        _ => {
            let message = format!("the add-on `{release}` needs the value {needed} here");
            vec![Problem::new(keys, Code::Conflict, message, "remove this setting, or the add-on")]
        }
    }
}

#[cfg(test)]
mod tests {
    use castrum_config::document::VariableInputs;
    use castrum_model::names::Role;
    use serde_json::json;

    use super::*;
    use crate::context::Context;

    fn load(sections: &str) -> Result<Context, Error> {
        let text = format!(
            "apiVersion: castrum/v1\nname: test\nsites: {{here: {{provider: sim}}}}\n\
             groups: {{masters: {{role: master, schedulable: true}}}}\n{sections}"
        );
        let dir = tempfile::tempdir().unwrap();
        Context::from_bytes(&dir.path().join("cluster.yaml"), text.as_bytes(), &VariableInputs::default())
    }

    #[test]
    fn one_line_is_enough_for_every_add_on_that_needs_no_cloud() {
        let names = Chart::built_in_names().filter(|name| {
            Chart::built_in(name).unwrap().package.add_on.is_some_and(|add_on| add_on.provider.is_none())
        });
        let entries: Vec<_> = names.map(|name| format!("{name}: {{chart: castrum/{name}}}")).collect();
        let Context { blueprint, stack, .. } =
            load(&format!("software: {{{}}}", entries.join(", "))).unwrap();

        for (name, release) in &blueprint.software {
            assert!(
                matches!(Location::of(&release.source, &blueprint, Path::new(".")), Location::Remote { .. }),
                "{name}"
            );
            assert!(release.version.is_some() && release.namespace != "default", "{name}");
            assert_eq!(release.needs.contains("cilium"), name.as_str() != "cilium");
        }
        assert!(stack.disabled.contains_key("pod-network") && stack.disabled.contains_key("load-balancer"));
        assert!(stack.ports(Role::Agent.into()).any(|port| port.number == 7946));
        assert!(stack.components["add-on-cilium"].kernel_setup().contains("vxlan"));
    }

    #[test]
    fn every_add_on_states_its_kubernetes_versions_and_warns_about_others() {
        for name in Chart::built_in_names() {
            let add_on = Chart::built_in(name).unwrap().package.add_on;
            assert!(add_on.is_none_or(|add_on| add_on.kubernetes.is_some()), "{name}");
        }

        for (kubernetes, own, warns) in
            [("1.35.9", "", false), ("1.37", "", true), ("1.37", "version: v1.22.0", false)]
        {
            let software = format!("software: {{tls: {{chart: castrum/cert-manager, {own}}}}}");
            let warnings = load(&format!("{software}\nstack: {{version: '{kubernetes}'}}")).unwrap().warnings;
            assert_eq!(
                warnings.contains("supports Kubernetes >=1.32, <=1.35, and not 1.37"),
                warns,
                "{warnings}"
            );
        }
    }

    #[test]
    fn cilium_without_kube_proxy_must_replace_it() {
        let with_values = |values: &str| {
            let settings = "stack: {settings: {kube-proxy: {enabled: false}}}";
            load(&format!("{settings}\nsoftware: {{net: {{chart: castrum/cilium, values: {{{values}}}}}}}"))
        };

        let findings = with_values("").err().unwrap().findings.unwrap().render();
        assert!(findings.contains("add `kubeProxyReplacement: true` to `software.net.values`"), "{findings}");
        assert!(with_values("kubeProxyReplacement: true").is_ok());
    }

    #[test]
    fn add_on_of_another_cloud_is_refused() {
        let error = load("software: {disks: {chart: castrum/aws-ebs-csi-driver}}").err().unwrap();
        let findings = error.findings.unwrap().render();
        assert!(
            findings.contains("`disks` needs all nodes in one site with the provider `aws`"),
            "{findings}"
        );
    }

    #[test]
    fn blueprint_overrides_the_defaults_but_not_a_needed_setting() {
        let software =
            "software: {lb: {chart: castrum/metallb, namespace: net, values: {frrk8s: {enabled: true}}}}";
        let with_exception = |exception| {
            load(&format!(
                "{software}\nstack: {{settings: {{security: {{namespaces: {{net: {{{exception}}}}}}}}}}}"
            ))
        };

        let blueprint = with_exception("metadata: true").unwrap().blueprint;
        assert_eq!(blueprint.software["lb"].values["frrk8s"]["enabled"], true);
        assert_eq!(
            blueprint.stack.settings["security"]["namespaces"],
            json!({ "net": { "level": "privileged", "placement": "any", "metadata": true } })
        );

        let findings = with_exception("level: restricted").err().unwrap().findings.unwrap().render();
        assert!(findings.contains("the add-on `lb` needs the value \"privileged\" here"), "{findings}");
    }
}
