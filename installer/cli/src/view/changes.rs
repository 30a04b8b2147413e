//! Configuration changes and their impact (such as a restart), the result of the disruption check, and the version
//! changes of an upgrade.

use std::collections::BTreeSet;

use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_engine::ops::{BilledItem, PinChanges, PlanReport};
use castrum_engine::text::{change_class, difference_sentence, violation_sentence};
use castrum_model::names::NodeName;
use castrum_planner::change::{Change, Difference, MachineChange};
use castrum_planner::record::Attribute;
use castrum_planner::safety::DisruptionReport;
use castrum_state::text::clean;
use serde_json::Value;

use super::Opts;
use super::diff::object_lines;
use super::findings::plan_notes;
use super::json::{self, Document};
use super::names::ranges;
use super::style::{Text, Tone};

/// The maximum number of node name ranges shown per line.
const MAX_SHOWN: usize = 6;

/// Writes how the desired configuration differs from the last applied one, and the disruption that applying it causes.
pub(super) fn change_sections(text: &mut Text, plan: &PlanReport) {
    text.heading_if_any("Changed values", &plan.infrastructure);
    object_lines(text, &plan.infrastructure, 2);
    change_lines(text, &plan.changes, &plan.machines);
    disruption_lines(text, &plan.disruption);
    super::software::plan_lines(text, &plan.software, plan.data_loss.skips_backup);
    billed_lines(text, &plan.billed);

    for note in plan_notes(&plan.findings) {
        text.separate();
        text.wrapped(2, &format!("Note: {note}"));
    }
}

pub(super) fn changes_json(plan: &PlanReport) -> json::Changes<'_> {
    json::Changes {
        changes: &plan.changes,
        machines: &plan.machines,
        infrastructure: &plan.infrastructure,
        billed: &plan.billed,
        notes: plan_notes(&plan.findings),
        disruption: disruption_json(&plan.disruption),
        software: &plan.software,
    }
}

fn billed_lines(text: &mut Text, items: &[BilledItem]) {
    for of_site in items.chunk_by(|one, next| one.site == next.site) {
        text.heading(&format!("Billed in site {}, besides traffic", of_site[0].site));
        for BilledItem { description, resources, .. } in of_site {
            let names = ranges(BTreeSet::from_iter(resources), text.opts.limit(MAX_SHOWN));
            text.wrapped(4, &format!("  {} x {}: {names}", resources.len(), clean(description)));
        }
    }
}

fn change_lines(text: &mut Text, components: &[Change], machines: &[MachineChange]) {
    if components.is_empty() && machines.is_empty() {
        return;
    }

    text.heading("Changes and their impact");
    for change in machines {
        let subject = format!("machines of {}", change.group);
        impact_line(text, &subject, &change.nodes, change.class, Reversibility::Reversible);
        difference_lines(text, &change.differences);
    }

    // An OS update changes every component in the same way.
    let (os_updates, components): (Vec<_>, Vec<_>) = components.iter().partition(|change| {
        change.differences.iter().all(|difference| difference.attribute == Attribute::OperatingSystem)
    });
    if let Some(worst) = os_updates.iter().max_by_key(|change| change.class) {
        let nodes: BTreeSet<_> =
            os_updates.iter().flat_map(|change| change.nodes.values().flatten()).collect();
        impact_line(text, "every component", nodes, worst.class, worst.reversibility);
        difference_lines(text, &worst.differences);
    }

    for change in components {
        let subject = change.component.as_str();
        let nodes = change.nodes.values().flatten();
        impact_line(text, subject, nodes, change.class, change.reversibility);
        difference_lines(text, &change.differences);
    }
}

fn impact_line<'a>(
    text: &mut Text,
    subject: &str,
    nodes: impl IntoIterator<Item = &'a NodeName>,
    class: ChangeClass,
    reversibility: Reversibility,
) {
    let (sign, tone) = if class == ChangeClass::Forbidden { ('!', Tone::Bad) } else { ('~', Tone::Warn) };
    let names = ranges(nodes, text.opts.limit(MAX_SHOWN));
    let names = if names.is_empty() { "all its nodes" } else { &names };
    text.styled(tone, 4, &format!("  {sign} {subject} on {names}: {}", change_class(class, reversibility)));
}

fn difference_lines(text: &mut Text, differences: &[Difference]) {
    for difference in differences {
        text.wrapped(8, &format!("      {}", difference_sentence(difference)));
        if let Some(hint) = &difference.hint {
            text.wrapped(8, &format!("      hint: {}", clean(hint)));
        }
    }
}

pub fn upgrade_text(pin_changes: &PinChanges, plan: &PlanReport, opts: &Opts) -> String {
    if pin_changes.is_empty() {
        return "All pinned versions are up to date.\n".to_owned();
    }

    let mut text = Text::new(opts);
    text.heading("Available upgrades");
    let components = pin_changes.packages.iter().map(|(name, packages)| (name.to_string(), packages));
    let software = pin_changes.software.iter().map(|(name, packages)| (clean(name), packages));
    for (component, packages) in components.chain(software) {
        for (package, (from, to)) in packages {
            let version = |version: &Option<String>| version.as_deref().map_or("none".to_owned(), clean);
            let line = format!("  {component}: {} {} -> {}", clean(package), version(from), version(to));
            text.wrapped(4, &line);
        }
    }

    for (site, (from, to)) in &pin_changes.images {
        text.wrapped(4, &format!("  image of the site {site}: {} -> {}", clean(from), clean(to)));
    }
    if !pin_changes.replaced.is_empty() {
        let nodes = ranges(&pin_changes.replaced, opts.limit(MAX_SHOWN));
        let line = format!("  machines to replace for this, masters first and one at a time: {nodes}");
        text.wrapped(4, &line);
    }

    change_sections(&mut text, plan);
    text.out
}

pub fn upgrade_json(pin_changes: &PinChanges, plan: &PlanReport) -> Value {
    let packages = pin_changes.packages.iter().flat_map(|(component, packages)| {
        packages.iter().map(move |(package, (from, to))| json::ComponentUpgrade {
            component,
            package,
            from: from.as_deref(),
            to: to.as_deref(),
        })
    });
    let software = pin_changes.software.iter().flat_map(|(name, packages)| {
        packages.iter().map(move |(package, (from, to))| json::SoftwareUpgrade {
            name,
            package,
            from: from.as_deref(),
            to: to.as_deref(),
        })
    });
    let images = pin_changes.images.iter().map(|(key, (from, to))| json::ImageUpgrade {
        site: &key.site,
        os: &key.release,
        from,
        to,
    });

    let fields = json::Upgrade {
        packages: packages.collect(),
        software_packages: software.collect(),
        images: images.collect(),
        replaced: &pin_changes.replaced,
        changes: changes_json(plan),
    };
    Document::Upgrade(fields).to_value()
}

/// Writes one section for disruption warnings and one for violations. Empty sections are omitted.
fn disruption_lines(text: &mut Text, report: &DisruptionReport) {
    text.heading_if_any("Will be interrupted, because there is no redundancy", &report.warnings);
    for warning in &report.warnings {
        text.styled(Tone::Warn, 4, &format!("  ~ {}", clean(&warning.text)));
    }

    text.heading_if_any("Refused by the disruption check", &report.violations);
    for violation in &report.violations {
        text.styled(Tone::Bad, 4, &format!("  ! {}", violation_sentence(violation)));
        text.wrapped(8, &format!("      hint: {}", clean(&violation.hint)));
    }
}

fn disruption_json(report: &DisruptionReport) -> json::Disruption<'_> {
    let violations = report
        .violations
        .iter()
        .map(|violation| json::DescribedViolation { message: violation.to_string(), violation });
    json::Disruption {
        safe: report.is_safe(),
        points_checked: report.points_checked,
        warnings: &report.warnings,
        violations: violations.collect(),
    }
}
