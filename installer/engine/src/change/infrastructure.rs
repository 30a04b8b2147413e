//! The old and new values of infrastructure and host files. Providers and nodes report only digests, so the state keeps the
//! values.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, NodeKind};
use castrum_config::document::Document;
use castrum_config::host::HostFile;
use castrum_model::names::{Digest, ResourceKind, ResourcePath, Role};
use castrum_model::resource::{FirewallRule, ResourceSpec, TrafficSource};
use castrum_planner::desired::{Desired, balancer_name};
use castrum_planner::diff::{FieldChange, Fields, ObjectAction, ObjectChange, compare, fields, scalars};
use castrum_planner::observed::Observed;
use serde_json::json;

use crate::backup::section::{SECTION, section_values};

pub(super) const WATCH_SECTION: &str = "watch";

/// Precedes the digest that stands for a file that may hold a secret.
const HIDDEN: &str = "hidden:";

/// The declared values, by the name under which a plan shows them. The properties of machines have their own record.
pub(super) fn declared_values(
    blueprint: &Blueprint,
    document: &Document,
    desired: &Desired,
) -> BTreeMap<String, Fields> {
    let mut all = BTreeMap::from([(SECTION.to_owned(), section_values(blueprint))]);
    all.insert(WATCH_SECTION.to_owned(), policy_values(blueprint));
    for (name, site) in &blueprint.sites {
        all.insert(format!("site {name}"), fields(&json!({ "settings": site.settings })));
    }
    for (path, spec) in desired.resources.iter() {
        let (key, items) = match spec {
            ResourceSpec::Firewall(firewall) => ("rules", firewall.rules.iter().map(rule_text).collect()),
            ResourceSpec::LoadBalancer(balancer) => {
                ("ports", balancer.ports.iter().map(ToString::to_string).collect())
            }
            _ => continue,
        };
        let mut values = fields(&json!(spec));
        values.insert(key.to_owned(), items);
        all.insert(path.to_string(), values);
    }

    for (name, group) in &blueprint.groups {
        let mut values = Fields::new();
        values.insert("openPorts".to_owned(), group.open_ports.iter().map(ToString::to_string).collect());
        for disk in &group.disks {
            values.insert(format!("disks[{}].size", disk.mount), format!("{}GiB", disk.size_gib).into());
        }
        for file in &group.host.files {
            let content = recorded_content(document, desired, file);
            values.insert(format!("host.files[{}]", file.path), content.into());
            values.insert(format!("host.files[{}].mode", file.path), file.mode.clone().into());
        }
        all.insert(format!("group {name}"), values);
    }
    all
}

/// Everything that `watch` may do without a person.
pub(super) fn policy_values(blueprint: &Blueprint) -> Fields {
    let policy = &blueprint.watch;
    let duration = |seconds: u64| format!("{:#}", jiff::SignedDuration::from_secs(seconds.cast_signed()));
    let scaled = blueprint.groups.iter().filter_map(|(name, group)| {
        let autoscale = group.autoscale?;
        let values = json!({
            "min": autoscale.min,
            "max": group.count,
            "removeAfter": duration(autoscale.remove_after_seconds.into()),
            "moveVolumes": autoscale.moves_volumes,
        });
        Some((name, values))
    });

    let mut values = fields(&json!({
        "rebootAfter": duration(policy.reboot_after_seconds.into()),
        "replaceAfter": duration(policy.replace_after_seconds.into()),
        "maxReplacementsPerDay": policy.max_replacements_per_day,
        "maxUnhealthy": format!("{}%", policy.max_unhealthy_percent),
        "restoreVolumes": { "maxBackupAge": policy.max_backup_age_seconds.map(duration) },
    }));
    if let Some(window) = blueprint.maintenance_window() {
        let length = duration(window.duration_seconds.into());
        values.extend(fields(&json!({ "maintenance": { "schedule": window.schedule, "duration": length } })));
    }
    if policy.skips_patches {
        values.extend(fields(&json!({ "patches": false })));
    }
    for (name, autoscale) in scaled {
        values.extend(fields(&json!({ "autoscale": { name.as_str(): autoscale } })));
    }
    values
}

/// Such as `443/tcp from anywhere to public-agent nodes`.
fn rule_text(rule: &FirewallRule) -> String {
    let source = match &rule.from {
        TrafficSource::Nodes => "all nodes",
        TrafficSource::Role(role) => &format!("{role} nodes"),
        TrafficSource::LoadBalancer => "the load balancer",
        TrafficSource::Admin => "administrators",
        TrafficSource::Anywhere => "anywhere",
        TrafficSource::Cidr(range) => range,
    };
    format!("{} from {source} to {} nodes", rule.ports, rule.to)
}

/// Hides a file that not every user of the node may read, or that contains a value which was passed for a variable.
fn recorded_content(document: &Document, desired: &Desired, file: &HostFile) -> String {
    let content = file.content.clone().unwrap_or_default();
    let is_public = u32::from_str_radix(&file.mode, 8).is_ok_and(|mode| mode & 0o004 != 0);
    let inputs = document.variables.values().filter_map(|variable| variable.input.as_ref());
    if is_public && !inputs.flat_map(scalars).any(|input| content.contains(&input)) {
        return content;
    }
    format!("{HIDDEN}{}", Digest::of_json(&(&desired.cluster, content)))
}

/// The values that differ from those with which the cluster last converged.
pub(super) fn changed_values(
    blueprint: &Blueprint,
    document: &Document,
    desired: &Desired,
) -> Vec<ObjectChange> {
    let mut all = declared_values(blueprint, document, desired);
    // The plan shows the section among the changes of the component that reads it.
    all.remove(SECTION);

    differences(all, desired)
}

/// The part of [`changed_values`] that a run changes without any step.
pub(super) fn changed_policy(blueprint: &Blueprint, desired: &Desired) -> Vec<ObjectChange> {
    differences([(WATCH_SECTION.to_owned(), policy_values(blueprint))].into(), desired)
}

fn differences(declared: BTreeMap<String, Fields>, desired: &Desired) -> Vec<ObjectChange> {
    let changes = declared.into_iter().filter_map(|(object, declared)| {
        let applied = desired.state.applied_infrastructure().get(&object)?;
        let fields = compare(applied, &declared, |_, value| {
            value.as_str().is_some_and(|text| text.starts_with(HIDDEN))
        });
        (!fields.is_empty()).then_some(ObjectChange { object, action: ObjectAction::Update, fields })
    });
    changes.collect()
}

/// The addresses of the Kubernetes API and of the ingress that end with a move to another site. Clients outside the cluster, and
/// DNS records, may have them.
pub(super) fn changed_addresses(desired: &Desired, observed: &Observed) -> Vec<ObjectChange> {
    let mut changes = Vec::new();
    for (site, group) in &desired.site_moves.departures {
        let Some(successor) = desired.nodes.values().find(|node| node.group == *group) else { continue };
        let (role, purpose) = match successor.kind() {
            NodeKind { role: Role::Master, ingress: true } => (Role::Master, "API and ingress"),
            NodeKind { role: Role::Master, .. } => (Role::Master, "API"),
            NodeKind { ingress: true, .. } => (Role::PublicAgent, "ingress"),
            _ => continue,
        };
        let Some(balancer) = balancer_name(role) else { continue };

        let balancer =
            ResourcePath { site: site.clone(), kind: ResourceKind::LoadBalancer, name: balancer.to_owned() };
        let old: Vec<_> = match observed.resources.get(&balancer).and_then(|found| found.address.clone()) {
            // Another group stays behind the load balancer.
            Some(_) if desired.resources.contains_key(&balancer) => continue,
            Some(address) => vec![address],
            None => observed
                .machines_of_group(site, group)
                .filter_map(|path| observed.machine(path))
                .filter_map(|machine| Some(machine.public_address.or(machine.address)?.to_string()))
                .collect(),
        };
        if !old.is_empty() {
            let field = FieldChange {
                path: format!("{purpose} address"),
                from: Some(old.join(", ")),
                to: Some(format!("(known after apply, in site {})", successor.machine.site)),
            };
            changes.push(ObjectChange {
                object: format!("group {group}"),
                action: ObjectAction::Update,
                fields: vec![field],
            });
        }
    }
    changes
}
