//! Configuration changes with their disruption class, and the version changes of an upgrade.

use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_engine::ops::PinChanges;
use castrum_engine::text::{change_class, clean, difference_sentence};
use castrum_model::names::NodeName;
use castrum_planner::change::{Change, Difference, MachineChange};
use castrum_planner::safety::DisruptionReport;
use serde_json::{Value, json};

use super::disruption::{disruption_json, disruption_lines};
use super::names::ranges;
use super::style::{Text, Tone, paint, safe, wrap};
use super::{FORMAT_VERSION, Opts};

/// The maximum number of node name ranges shown per line.
const MAX_SHOWN: usize = 6;

/// Differences between the desired and the last applied configuration.
#[derive(Debug, Clone, Copy, Default)]
pub struct Changes<'a> {
    /// The component changes.
    pub components: &'a [Change],
    /// The machine changes.
    pub machines: &'a [MachineChange],
}

/// Writes a section that lists the changes, if there are any.
pub(crate) fn change_lines(text: &mut Text, changes: Changes<'_>, opts: &Opts) {
    let Changes { components, machines } = changes;
    if components.is_empty() && machines.is_empty() {
        return;
    }
    text.heading(opts.color, "Changes and their impact");
    for change in machines {
        let subject = format!("machines of {}", change.group);
        subject_change_lines(
            text,
            &subject,
            &change.nodes,
            change.class,
            Reversibility::Reversible,
            &change.differences,
            opts,
        );
    }
    for change in components {
        let (subject, nodes) = (change.component.as_str(), change.nodes.values().flatten());
        subject_change_lines(
            text,
            subject,
            nodes,
            change.class,
            change.reversibility,
            &change.differences,
            opts,
        );
    }
}

/// Renders the pending component changes that a requested operation would also apply. Empty if there are
/// none.
pub fn accompanying_changes_text(components: &[Change], opts: &Opts) -> String {
    let mut text = Text(String::new());
    change_lines(&mut text, Changes { components, machines: &[] }, opts);
    text.0
}

fn subject_change_lines<'a>(
    text: &mut Text,
    subject: &str,
    nodes: impl IntoIterator<Item = &'a NodeName>,
    worst: ChangeClass,
    reversibility: Reversibility,
    differences: &[Difference],
    opts: &Opts,
) {
    let (sign, tone) = if worst == ChangeClass::Forbidden { ('!', Tone::Bad) } else { ('~', Tone::Warn) };
    let mut nodes = nodes.into_iter().map(NodeName::as_str).peekable();
    let target = match nodes.peek() {
        None => format!("{subject} on all its nodes"),
        Some(_) => format!("{subject} on {}", ranges(nodes, opts.limit(MAX_SHOWN))),
    };
    let line = format!("  {sign} {target}: {}", change_class(worst, reversibility));
    text.line(&paint(opts.color, tone, &wrap(&line, opts.width, 4)));
    for difference in differences {
        text.line(&wrap(&format!("      {}", difference_sentence(difference)), opts.width, 8));
        if let Some(hint) = &difference.hint {
            text.line(&wrap(&format!("      hint: {}", clean(hint)), opts.width, 8));
        }
    }
}

/// Renders the available upgrades and their impact as text.
pub fn upgrade_text(
    pin_changes: &PinChanges,
    changes: Changes<'_>,
    disruption: &DisruptionReport,
    opts: &Opts,
) -> String {
    let mut text = Text::default();
    if pin_changes.is_empty() {
        text.line("All pinned versions are up to date.");
        return text.0;
    }
    text.heading(opts.color, "Available upgrades");
    for (component, packages) in &pin_changes.packages {
        for (package, (from, to)) in packages {
            let version = |version: &Option<String>| version.as_deref().map_or("none".to_owned(), clean);
            let line = format!("  {component}: {} {} -> {}", clean(package), version(from), version(to));
            text.line(&wrap(&line, opts.width, 4));
        }
    }
    for (site, (from, to)) in &pin_changes.images {
        let line = format!("  image of the site {site}: {} -> {}", clean(from), clean(to));
        text.line(&wrap(&line, opts.width, 4));
    }
    if !pin_changes.replaced.is_empty() {
        let nodes = ranges(pin_changes.replaced.iter().map(NodeName::as_str), opts.limit(MAX_SHOWN));
        let line = format!("  machines to replace for this, masters first and one at a time: {nodes}");
        text.line(&wrap(&line, opts.width, 4));
    }
    change_lines(&mut text, changes, opts);
    disruption_lines(&mut text, disruption, opts);
    text.0
}

/// Returns the available upgrades and their impact as JSON.
pub fn upgrade_json(pin_changes: &PinChanges, changes: Changes<'_>, disruption: &DisruptionReport) -> Value {
    let packages = pin_changes.packages.iter().flat_map(|(component, packages)| {
        packages.iter().map(move |(package, (from, to))| {
            json!({ "component": component, "package": package, "from": from, "to": to })
        })
    });
    let images =
        pin_changes.images.iter().map(|(site, (from, to))| json!({ "site": site, "from": from, "to": to }));
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "upgrade",
        "packages": packages.collect::<Vec<_>>(),
        "images": images.collect::<Vec<_>>(),
        "replaced": pin_changes.replaced,
        "changes": changes.components,
        "machines": changes.machines,
        "disruption": disruption_json(disruption),
    }))
}
