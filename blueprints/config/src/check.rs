//! Cross-field validation, which turns a parsed document into a [`Blueprint`].
//!
//! All checks run, even after an error. A check that depends on a missing or invalid value is skipped,
//! because that value has already been reported. Only a document without errors becomes a blueprint.

mod custom_checks;
mod groups;
mod machines;
mod state;
mod unsupported;

use std::collections::BTreeMap;

use castrum_model::diagnostic::{Severity, did_you_mean, quote};
use castrum_model::names::Role;

use crate::blueprint::{Blueprint, Site};
use crate::document::path::{Step, show, steps};
use crate::document::raw::{FieldValue, RawBlueprint, RawGroup};
use crate::document::{Code, DiagnosticCollector, Document, Findings, SpanDiagnostic};

/// The maximum number of nodes in a cluster.
const MAX_NODES: u64 = 100_000;

/// A valid blueprint and its warnings.
#[derive(Debug, Clone, PartialEq)]
pub struct ValidatedBlueprint {
    /// The blueprint.
    pub blueprint: Blueprint,
    /// The diagnostics, none of which is an error.
    pub warnings: Findings,
}

/// Validates `document`. Returns all diagnostics as the error if any of them is an error.
pub fn check(document: &Document) -> Result<ValidatedBlueprint, Findings> {
    let raw = document.raw();
    let sites = raw.sites.iter().map(|site| (site.name.as_str(), site.provider.as_deref())).collect();
    let groups = raw.groups.iter().map(|group| (group.name.as_str(), group)).collect();
    let mut check = Validator { document, raw, sites, groups, diagnostics: document.collected_diagnostics() };
    if document.is_yaml() {
        check.sites();
        check.masters();
        check.nodes();
        check.custom_checks();
        check.preflight();
        check.min_available();
        check.access();
        check.unsupported_access();
        check.state();
        for group in &raw.groups {
            check.group(group);
        }
        check.check_unique_machines();
    }
    let findings = check.diagnostics.into_findings(document.file());
    if findings.has_errors() {
        return Err(findings);
    }
    match blueprint(raw) {
        Some(blueprint) => Ok(ValidatedBlueprint { blueprint, warnings: findings }),
        None => Err(findings),
    }
}

struct Validator<'a> {
    document: &'a Document,
    raw: &'a RawBlueprint,
    /// The sites' providers, by site.
    sites: BTreeMap<&'a str, Option<&'a str>>,
    groups: BTreeMap<&'a str, &'a RawGroup>,
    diagnostics: DiagnosticCollector,
}

impl<'a> Validator<'a> {
    /// Reports an error about the value at `path`.
    fn error(
        &mut self,
        code: Code,
        path: &[Step<'_>],
        message: impl Into<String>,
        hint: impl Into<Option<String>>,
    ) {
        let (message, hint) = (message.into(), hint.into());
        self.add(path, |span| SpanDiagnostic::error(code, span, message).maybe_hint(hint));
    }

    /// Reports an error about the last key of `path`.
    fn key_error(&mut self, code: Code, path: &[Step<'_>], message: String, hint: &str) {
        let document = self.document;
        self.diagnostics.add(document.source(), || {
            SpanDiagnostic::error(code, document.key_at(path), message).with_path(show(path)).hint(hint)
        });
    }

    /// Reports a warning about the value at `path`.
    fn warn(&mut self, path: &[Step<'_>], message: impl Into<String>, hint: &str) {
        let (message, hint) = (message.into(), Some(hint.to_owned()));
        self.add(path, |span| SpanDiagnostic {
            severity: Severity::Warning,
            ..SpanDiagnostic::error(Code::Advice, span, message).maybe_hint(hint)
        });
    }

    fn add(&mut self, path: &[Step<'_>], diagnostic: impl FnOnce(crate::document::Span) -> SpanDiagnostic) {
        let document = self.document;
        self.diagnostics.add(document.source(), || diagnostic(document.value_at(path)).with_path(show(path)));
    }

    /// Reports an error for each duplicate item in the list at `path`.
    fn check_unique<T: Ord>(
        &mut self,
        path: &[Step<'_>],
        items: impl Iterator<Item = Option<T>>,
        describe: impl Fn(&T) -> String,
    ) {
        let mut first: BTreeMap<T, usize> = BTreeMap::new();
        for (index, item) in items.enumerate() {
            let Some(item) = item else { continue };
            let Some(before) = first.get(&item) else {
                first.insert(item, index);
                continue;
            };
            let message = format!("{} is a duplicate of item {}", quote(&describe(&item)), before + 1);
            let path: Vec<Step<'_>> = path.iter().copied().chain([Step::Item(index)]).collect();
            self.error(Code::DuplicateValue, &path, message, None);
        }
    }

    fn sites(&mut self) {
        let mut unused = self.sites.clone();
        for group in &self.raw.groups {
            match &group.site {
                FieldValue::Valid(site) if self.sites.contains_key(site.as_str()) => {
                    unused.remove(site.as_str())
                }
                // A group without a valid site may be intended for any site.
                _ => return,
            };
        }
        for site in unused.into_keys() {
            let path = steps!["sites", site];
            self.warn(path, format!("no group uses site {}", quote(site)), "remove it, or use it");
        }
    }

    /// Returns the provider of a group's site, if it can be determined.
    fn provider(&self, group: &RawGroup) -> Option<&'a str> {
        match (&group.site, self.raw.sites.as_slice()) {
            (FieldValue::Absent, [only]) => only.provider.as_deref(),
            (FieldValue::Valid(name), _) => self.sites.get(name.as_str()).copied().flatten(),
            _ => None,
        }
    }

    /// Returns a group's node count, if it can be determined.
    fn count(&self, group: &RawGroup) -> Option<u32> {
        match (&group.machines, &group.count) {
            (_, FieldValue::Valid(count)) => Some(*count),
            (FieldValue::Valid(machines), FieldValue::Absent) => u32::try_from(machines.len()).ok(),
            (FieldValue::Absent, FieldValue::Absent) => {
                (self.provider(group)? != machines::PROVIDER).then_some(1)
            }
            _ => None,
        }
    }

    /// Returns the total node count of the matching roles, if it can be determined.
    fn total(&self, matches_role: impl Fn(Role) -> bool) -> Option<u64> {
        let counts = self.raw.groups.iter().map(|group| match group.role {
            Some(role) if !matches_role(role) => Some(0),
            Some(_) => self.count(group).map(u64::from),
            None => None,
        });
        counts.sum()
    }

    fn masters(&mut self) {
        let raw = self.raw;
        let groups: Vec<&RawGroup> =
            raw.groups.iter().filter(|group| group.role == Some(Role::Master)).collect();
        let (Some(masters), false) = (self.total(|role| role == Role::Master), raw.groups.is_empty()) else {
            return;
        };
        let path: &[Step<'_>] = match groups.as_slice() {
            [only] if only.count != FieldValue::Absent => steps!["groups", only.name.as_str(), "count"],
            [only] => steps!["groups", only.name.as_str()],
            _ => steps!["groups"],
        };
        match masters {
            0 => {
                let hint = "add a group with `role: master` and `count: 3`".to_owned();
                self.error(Code::Quorum, path, "the cluster has no master", hint);
            }
            1 => {
                let hint = "3 masters survive the loss of one";
                self.warn(path, "a cluster with 1 master does not survive the loss of that master", hint);
            }
            3 | 5 | 7 => {}
            _ => {
                let message = format!("there are {masters} masters, and a quorum needs 1, 3, 5 or 7");
                let hint = match masters {
                    2 | 4 | 6 => {
                        format!("{} masters tolerate as many failures as {masters}", masters - 1)
                    }
                    _ => "more than 7 masters slow down every write; add agents instead".to_owned(),
                };
                self.error(Code::Quorum, path, message, hint);
            }
        }
        if self.total(|role| role != Role::Master) == Some(0) {
            let hint = "add a group with `role: agent`";
            self.warn(steps!["groups"], "the cluster has no agent, so it cannot run workloads", hint);
        }
    }

    fn nodes(&mut self) {
        let known = self.raw.groups.iter().filter_map(|group| self.count(group));
        let nodes: u64 = known.map(u64::from).sum();
        if nodes > MAX_NODES {
            let message = format!("the cluster has {nodes} nodes, but the maximum is {MAX_NODES}");
            self.error(Code::TooLarge, steps!["groups"], message, None);
        }
    }

    fn preflight(&mut self) {
        let ignored: Vec<String> =
            self.raw.preflight.ignored.iter().map(|subject| quote(subject.as_str())).collect();
        if !ignored.is_empty() {
            let message = format!("failures of these preflight checks are ignored: {}", ignored.join(", "));
            self.warn(
                steps!["preflight", "ignore"],
                message,
                "use machines that meet the requirements instead",
            );
        }
    }

    /// Rejects a `minAvailable` that leaves no public agent free to be updated.
    fn min_available(&mut self) {
        let Some(minimum) = self.raw.limits.min_available.map(u64::from) else { return };
        let Some(all) = self.total(|role| role == Role::PublicAgent) else { return };
        if all > 0 && minimum >= all {
            let message =
                format!("`minAvailable` is {minimum}, but with {all} public agents none could be updated");
            let hint = "remove `minAvailable` to keep all but one serving, or add public agents".to_owned();
            self.error(Code::Conflict, steps!["rollout", "minAvailable"], message, hint);
        }
    }

    fn access(&mut self) {
        let keys = self.raw.access.authorized_keys.iter().map(|key| Some(key.as_str()));
        let body = |key: &&str| key.split(' ').nth(1).unwrap_or(key).chars().take(24).collect();
        self.check_unique(steps!["access", "authorizedKeys"], keys, body);
    }

    fn check_group_site(&mut self, group: &RawGroup) {
        match &group.site {
            FieldValue::Valid(name) if !self.sites.is_empty() && !self.sites.contains_key(name.as_str()) => {
                let known: Vec<String> = self.sites.keys().take(8).map(|name| quote(name)).collect();
                let hint = did_you_mean(name, self.sites.keys().copied())
                    .unwrap_or_else(|| format!("the sites are {}", known.join(", ")));
                let path = steps!["groups", group.name.as_str(), "site"];
                self.error(Code::UnknownReference, path, format!("unknown site {}", quote(name)), hint);
            }
            FieldValue::Absent if self.sites.len() > 1 => {
                let message = format!(
                    "`groups.{}` needs a `site`, because the blueprint has {} sites",
                    group.name,
                    self.sites.len()
                );
                let hint = self.raw.sites.first().map(|site| format!("add `site: {}`", site.name));
                self.error(Code::MissingKey, steps!["groups", group.name.as_str()], message, hint);
            }
            _ => {}
        }
    }
}

/// Builds the blueprint from a document without errors.
fn blueprint(raw: &RawBlueprint) -> Option<Blueprint> {
    let site = |site: &crate::document::raw::RawSite| {
        let provider = site.provider.clone()?;
        Some((site.name.parse().ok()?, Site { provider, settings: site.settings.clone() }))
    };
    let group = |group: &RawGroup| Some((group.name.parse().ok()?, groups::group(group, raw)?));
    Some(Blueprint {
        name: raw.name.as_ref()?.parse().ok()?,
        sites: raw.sites.iter().map(site).collect::<Option<_>>()?,
        groups: raw.groups.iter().map(group).collect::<Option<_>>()?,
        stack: raw.stack.clone(),
        checks: raw
            .checks
            .iter()
            .map(|(name, check)| Some((name.clone(), check.clone()?)))
            .collect::<Option<_>>()?,
        preflight: raw.preflight.clone(),
        limits: raw.limits,
        access: raw.access.clone(),
        state: match &raw.state {
            FieldValue::Valid(state) => Some(state.clone()),
            FieldValue::Absent | FieldValue::Invalid => None,
        },
    })
}

#[cfg(test)]
mod tests;
