//! Cross-field validation, which turns a parsed document into a [`Blueprint`].
//!
//! All checks run, even after an error. A check that depends on a missing or invalid value is skipped,
//! because that value has already been reported. Only a document without errors becomes a blueprint.

mod buckets;
mod cloud_init;
mod groups;
mod host;
mod images;
mod machines;
mod software;
mod ssh;
mod unsupported;
mod watch;
mod zones;

use std::collections::BTreeMap;

use castrum_model::diagnostic::quote;
use castrum_model::names::{ComponentName, Role};

use crate::blueprint::{Blueprint, NodeKind, Site};
use crate::document::path::{Step, show, steps};
use crate::document::raw::{FieldValue, RawBlueprint, RawGroup, RawSite};
use crate::document::{Code, DiagnosticCollector, Document, Findings, SpanDiagnostic};
use crate::software::BundleConfig;
use crate::stack::custom_check_name;

const MAX_NODES: u64 = 100_000;

/// A valid blueprint and its warnings.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidatedBlueprint {
    pub blueprint: Blueprint,
    /// The diagnostics, none of which is an error.
    pub warnings: Findings,
}

/// Validates `document`. Returns all diagnostics as the error if any of them is an error.
pub fn check(document: &Document) -> Result<ValidatedBlueprint, Findings> {
    let raw = &document.raw;
    let sites = raw.sites.iter().map(|site| (site.name.as_str(), site)).collect();
    let groups = raw.groups.iter().map(|group| (group.name.as_str(), group)).collect();
    let mut validator = Validator { document, raw, sites, groups, diagnostics: document.diagnostics.clone() };

    if document.is_yaml() {
        validator.unused_sites();
        validator.masters();
        validator.node_count();
        validator.custom_checks();
        validator.preflight();
        validator.min_available();
        validator.access();
        validator.unsupported_access();
        validator.state();
        validator.backup();
        validator.maintenance_window();
        validator.watch_on_masters();
        validator.mirrors();
        validator.software();

        for site in &raw.sites {
            validator.host_settings("sites", &site.name, &site.host);
            validator.unsupported_bastion(site);
        }
        for group in &raw.groups {
            validator.group(group);
            validator.host_settings("groups", &group.name, &group.host);
        }

        validator.images();
        validator.architectures();
        validator.ssh_defaults();
        validator.check_unique_machines();
    }

    let findings = std::mem::take(&mut validator.diagnostics).into_findings(document.file());
    if findings.has_errors() {
        return Err(findings);
    }
    match validator.blueprint() {
        Some(blueprint) => Ok(ValidatedBlueprint { blueprint, warnings: findings }),
        None => Err(findings),
    }
}

struct Validator<'a> {
    document: &'a Document,
    raw: &'a RawBlueprint,
    sites: BTreeMap<&'a str, &'a RawSite>,
    groups: BTreeMap<&'a str, &'a RawGroup>,
    diagnostics: DiagnosticCollector,
}

impl<'a> Validator<'a> {
    /// Reports the value at `path`. `Code::Advice` is a warning, and all other codes are errors.
    fn report(&mut self, code: Code, path: &[Step<'_>], message: &str, hint: Option<&str>) {
        self.diagnostics.add_with_code(&self.document.source, code, || {
            let diagnostic = SpanDiagnostic::new(code, self.document.value_at(path), message);
            diagnostic.with_path(show(path)).maybe_hint(hint)
        });
    }

    fn error(&mut self, code: Code, path: &[Step<'_>], message: &str, hint: &str) {
        self.report(code, path, message, Some(hint));
    }

    fn warn(&mut self, path: &[Step<'_>], message: &str, hint: &str) {
        self.report(Code::Advice, path, message, Some(hint));
    }

    /// Reports an error that points at the last key of `path` instead of its value.
    fn key_error(&mut self, code: Code, path: &[Step<'_>], message: &str, hint: &str) {
        self.diagnostics.add(&self.document.source, || {
            SpanDiagnostic::new(code, self.document.key_at(path), message).with_path(show(path)).hint(hint)
        });
    }

    /// Reports an error for each duplicate item in the list at `path`.
    fn check_unique<T: Ord>(
        &mut self,
        path: &[Step<'_>],
        items: impl Iterator<Item = Option<T>>,
        describe: impl Fn(&T) -> String,
    ) {
        let mut first_indexes: BTreeMap<T, usize> = BTreeMap::new();
        for (index, item) in items.enumerate() {
            let Some(item) = item else { continue };
            let Some(first) = first_indexes.get(&item) else {
                first_indexes.insert(item, index);
                continue;
            };
            let message = format!("{} is a duplicate of item {}", quote(&describe(&item)), first + 1);
            self.report(Code::DuplicateValue, &[path, &[Step::Item(index)]].concat(), &message, None);
        }
    }

    fn unused_sites(&mut self) {
        let mut unused = self.sites.clone();
        for group in &self.raw.groups {
            // Report no site as unused if a group has no valid site: the group may be meant for any of them.
            let Some(site) = self.site(group) else { return };
            unused.remove(site.name.as_str());
        }
        for site in unused.into_keys() {
            let message = format!("no group uses site {}", quote(site));
            self.warn(steps!["sites", site], &message, "remove the site, or name it in a group's `site`");
        }
    }

    /// Returns the site that a group names, or the only site if it names none. Otherwise `None`.
    fn site(&self, group: &RawGroup) -> Option<&'a RawSite> {
        match (&group.site, self.raw.sites.as_slice()) {
            (FieldValue::Absent, [only]) => Some(only),
            (FieldValue::Valid(name), _) => self.sites.get(name.as_str()).copied(),
            _ => None,
        }
    }

    fn provider(&self, group: &RawGroup) -> Option<&'a str> {
        self.site(group)?.provider.as_deref()
    }

    /// Returns a group's `autoscale.max` or `count`, else its number of `machines`, else 1. `None` if an input is invalid.
    fn count(&self, group: &RawGroup) -> Option<u32> {
        if group.autoscale != FieldValue::Absent {
            return group.autoscale.valid().map(|autoscale| autoscale.max);
        }

        match (&group.machines, &group.count) {
            (_, FieldValue::Valid(count)) => Some(*count),
            (FieldValue::Valid(machines), FieldValue::Absent) => u32::try_from(machines.len()).ok(),
            (FieldValue::Absent, FieldValue::Absent) => self.provider(group).map(|_| 1),
            _ => None,
        }
    }

    /// Sums the node counts of the matching roles. `None` if a role or a needed count is invalid.
    fn total(&self, selects: impl Fn(NodeKind) -> bool) -> Option<u64> {
        let count = |group: &RawGroup| {
            if selects(NodeKind::new(group.role?, group.ingress)) { self.count(group) } else { Some(0) }
        };
        self.raw.groups.iter().map(|group| count(group).map(u64::from)).sum()
    }

    fn masters(&mut self) {
        if self.raw.groups.is_empty() {
            return;
        }
        let Some(masters) = self.total(|kind| kind.role == Role::Master) else { return };

        let groups: Vec<_> =
            self.raw.groups.iter().filter(|group| group.role == Some(Role::Master)).collect();
        let path: &[Step<'_>] = match groups.as_slice() {
            [only] if only.count != FieldValue::Absent => steps!["groups", only.name.as_str(), "count"],
            [only] => steps!["groups", only.name.as_str()],
            _ => steps!["groups"],
        };

        match masters {
            0 => {
                let hint = "add a group with `role: master` and `count: 3`";
                self.error(Code::Quorum, path, "the cluster has no master", hint);
            }
            1 => {}
            3 | 5 | 7 => self.master_zones(masters),
            _ => {
                let message = format!("there are {masters} masters, and a quorum needs 1, 3, 5 or 7");
                let hint = match masters {
                    2 | 4 | 6 => {
                        "add a master, or move one to a group with `role: agent`; an even number tolerates no more failures"
                    }
                    _ => "more than 7 masters slow down every write; add agents instead",
                };
                self.error(Code::Quorum, path, &message, hint);
            }
        }

        let masters_run_workloads = groups.iter().any(|group| group.schedulable == Some(true));
        if self.total(|kind| kind.role != Role::Master) == Some(0) && !masters_run_workloads {
            let hint =
                "add a group with `role: agent`, or with Kubernetes, set `schedulable: true` on the masters";
            self.warn(steps!["groups"], "the cluster has no agent, so it cannot run workloads", hint);
        }
    }

    fn node_count(&mut self) {
        let known = self.raw.groups.iter().filter_map(|group| self.count(group));
        let nodes: u64 = known.map(u64::from).sum();
        if nodes > MAX_NODES {
            let message = format!("the cluster has {nodes} nodes, but the maximum is {MAX_NODES}");
            self.report(Code::TooLarge, steps!["groups"], &message, None);
        }
    }

    fn custom_checks(&mut self) {
        for (name, check) in &self.raw.checks {
            if custom_check_name(name).parse::<ComponentName>().is_err() {
                let message = "the name is too long: the check is deployed as the component `check-NAME`";
                let hint = "use a shorter name";
                self.key_error(Code::BadValue, steps!["checks", name.as_str()], message, hint);
            }
            if check.as_ref().is_some_and(|check| check.roles.is_empty()) {
                let message = "no node would run the check";
                let hint = "list at least one role, or omit `roles` to run the check on all nodes";
                self.error(Code::BadValue, steps!["checks", name.as_str(), "roles"], message, hint);
            }
        }
    }

    fn mirrors(&mut self) {
        for (project, url) in &self.raw.stack.mirrors {
            if plain_http_host(url).is_some_and(|host| !matches!(host, "127.0.0.1" | "localhost")) {
                let message =
                    "checksums come from this mirror too, so nothing protects its programs on the network";
                self.warn(steps!["stack", "mirrors", project.as_str()], message, "use an `https://` URL");
            }
        }
    }

    fn preflight(&mut self) {
        let ignored: Vec<_> =
            self.raw.preflight.ignored.iter().map(|category| quote(&category.to_string())).collect();
        if !ignored.is_empty() {
            let message = format!("failures of these preflight checks are ignored: {}", ignored.join(", "));
            let hint = "use machines that meet the requirements instead";
            self.warn(steps!["preflight", "ignore"], &message, hint);
        }
    }

    /// Rejects a `minAvailable` that is not below the number of public agents, unless there are none.
    fn min_available(&mut self) {
        let Some(minimum) = self.raw.limits.min_available.map(u64::from) else { return };
        let Some(all) = self.total(NodeKind::counts_as_public_agent) else { return };
        if all > 0 && minimum >= all {
            let message =
                format!("`minAvailable` is {minimum}, but with {all} public agents none could be updated");
            let hint = "remove `minAvailable` to keep all but one serving, or add public agents";
            self.error(Code::Conflict, steps!["rollout", "minAvailable"], &message, hint);
        }
    }

    fn access(&mut self) {
        let keys = self.raw.access.authorized_keys.iter().map(|key| Some(key.as_str()));
        let body = |key: &&str| key.split(' ').nth(1).unwrap_or(key).chars().take(24).collect();
        self.check_unique(steps!["access", "authorizedKeys"], keys, body);
    }

    /// Builds the blueprint. Returns `None` only if the document has an error.
    fn blueprint(&self) -> Option<Blueprint> {
        let raw = self.raw;
        let sites = raw.sites.iter().map(|site| {
            let built = Site {
                provider: site.provider.clone()?,
                os: site.os.clone(),
                image: site.image.clone(),
                node_ranges: site.node_ranges.clone(),
                bastion: site.bastion.clone(),
                settings: site.settings.clone(),
            };
            Some((site.name.parse().ok()?, built))
        });
        let groups =
            raw.groups.iter().map(|group| Some((group.name.parse().ok()?, self.build_group(group)?)));
        let checks = raw.checks.iter().map(|(name, check)| Some((name.clone(), check.clone()?)));
        let releases = raw.software.iter().map(|(name, raw)| Some((name.parse().ok()?, raw.release.clone())));

        let mut blueprint = Blueprint {
            default_os: castrum_model::os::RELEASE.to_owned(),
            name: raw.name.as_ref()?.parse().ok()?,
            sites: sites.collect::<Option<_>>()?,
            groups: groups.collect::<Option<_>>()?,
            stack: raw.stack.clone(),
            software: releases.collect::<Option<_>>()?,
            repositories: raw.repositories.clone(),
            repository_credentials: raw.repository_credentials.clone(),
            bundle: BundleConfig {
                images: raw.bundle_images.iter().cloned().collect(),
                signers: raw.bundle_signers.clone(),
            },
            checks: checks.collect::<Option<_>>()?,
            preflight: raw.preflight.clone(),
            limits: raw.limits,
            certificate_lifetime: raw.certificate_lifetime,
            access: raw.access.clone(),
            administrators: raw.administrators.clone(),
            state: raw.state.clone(),
            backup: raw.backup.clone(),
            alerts: raw.alerts.clone(),
            https: raw.https.clone(),
            maintenance: raw.maintenance.clone(),
            watch: raw.watch.clone(),
        };
        if let Some((on_masters, state)) = raw.watch.on_masters.as_ref().zip(raw.state.as_ref()) {
            let settings = on_masters.settings(state, blueprint.sites.values());
            blueprint.stack.settings.insert(crate::watch::COMPONENT.to_owned(), settings);
        }
        Some(blueprint)
    }
}

/// The host of an `http://` URL.
fn plain_http_host(url: &str) -> Option<&str> {
    url.strip_prefix("http://")?.split([':', '/']).next()
}

#[cfg(test)]
mod tests;
