//! Configuration changes with their disruption class, and the version changes of an upgrade.

use castrum_config::stack::{Class, Undo};
use castrum_engine::ops::PinChanges;
use castrum_engine::text::{change_class, clean, difference_sentence};
use castrum_model::names::NodeName;
use castrum_planner::change::{Change, Difference, MachineChange};
use castrum_planner::safety::Proof;
use serde_json::{Value, json};

use super::disruption::{proof_json, proof_lines};
use super::names::ranges;
use super::style::{Text, Tone, paint, safe, wrap};
use super::{FORMAT_VERSION, Opts};

/// How many runs of node names are shown of one component.
const MOST: usize = 6;

/// What is otherwise than it was applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct Changes<'a> {
    /// Of components.
    pub components: &'a [Change],
    /// Of machines.
    pub machines: &'a [MachineChange],
}

/// A paragraph of the changes; nothing if there are none.
pub(crate) fn change_lines(text: &mut Text, changes: Changes<'_>, opts: &Opts) {
    let Changes { components, machines } = changes;
    if components.is_empty() && machines.is_empty() {
        return;
    }
    text.heading(opts.color, "What changes, and what it takes");
    for change in machines {
        let subject = format!("machines of {}", change.group);
        lines_of(text, &subject, &change.nodes, change.class, Undo::Reversible, &change.differences, opts);
    }
    for change in components {
        let (subject, nodes) = (change.component.as_str(), change.nodes.values().flatten());
        lines_of(text, subject, nodes, change.class, change.undo, &change.differences, opts);
    }
}

/// What comes together with something else that somebody is asked for; nothing if nothing does.
pub fn beside_text(components: &[Change], opts: &Opts) -> String {
    let mut text = Text(String::new());
    change_lines(&mut text, Changes { components, machines: &[] }, opts);
    text.0
}

fn lines_of<'a>(
    text: &mut Text,
    subject: &str,
    nodes: impl IntoIterator<Item = &'a NodeName>,
    worst: Class,
    undo: Undo,
    differences: &[Difference],
    opts: &Opts,
) {
    let (sign, tone) = if worst == Class::Forbidden { ('!', Tone::Bad) } else { ('~', Tone::Warn) };
    let mut nodes = nodes.into_iter().map(NodeName::as_str).peekable();
    let place = match nodes.peek() {
        None => format!("{subject} wherever it is"),
        Some(_) => format!("{subject} on {}", ranges(nodes, opts.limit(MOST))),
    };
    let line = format!("  {sign} {place}: {}", change_class(worst, undo));
    text.line(&paint(opts.color, tone, &wrap(&line, opts.width, 4)));
    for difference in differences {
        text.line(&wrap(&format!("      {}", difference_sentence(difference)), opts.width, 8));
        if let Some(remedy) = &difference.remedy {
            text.line(&wrap(&format!("      hint: {}", clean(remedy)), opts.width, 8));
        }
    }
}

/// What is newer than what is pinned, for people.
pub fn upgrade_text(moved: &PinChanges, changes: Changes<'_>, proof: &Proof, opts: &Opts) -> String {
    let mut text = Text::default();
    if moved.is_empty() {
        text.line("Nothing is newer than what is pinned.");
        return text.0;
    }
    text.heading(opts.color, "Newer than what is pinned");
    for (component, packages) in &moved.packages {
        for (package, (from, to)) in packages {
            let version = |version: &Option<String>| version.as_deref().map_or("none".to_owned(), clean);
            let line = format!("  {component}: {} {} -> {}", clean(package), version(from), version(to));
            text.line(&wrap(&line, opts.width, 4));
        }
    }
    for (site, (from, to)) in &moved.images {
        let line = format!("  image of the site {site}: {} -> {}", clean(from), clean(to));
        text.line(&wrap(&line, opts.width, 4));
    }
    if !moved.replaced.is_empty() {
        let nodes = ranges(moved.replaced.iter().map(NodeName::as_str), opts.limit(MOST));
        let line = format!("  machines that are replaced for that, masters first and one at a time: {nodes}");
        text.line(&wrap(&line, opts.width, 4));
    }
    change_lines(&mut text, changes, opts);
    proof_lines(&mut text, proof, opts);
    text.0
}

/// The same as data.
pub fn upgrade_json(moved: &PinChanges, changes: Changes<'_>, proof: &Proof) -> Value {
    let packages = moved.packages.iter().flat_map(|(component, packages)| {
        packages.iter().map(move |(package, (from, to))| {
            json!({ "component": component, "package": package, "from": from, "to": to })
        })
    });
    let images =
        moved.images.iter().map(|(site, (from, to))| json!({ "site": site, "from": from, "to": to }));
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "upgrade",
        "packages": packages.collect::<Vec<_>>(),
        "images": images.collect::<Vec<_>>(),
        "replaced": moved.replaced,
        "changes": changes.components,
        "machines": changes.machines,
        "proof": proof_json(proof),
    }))
}
