//! What changes in the platform, and what that takes: for people, component by component, and as data.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Class, Undo};
use castrum_engine::text::clean;
use castrum_model::names::{ComponentName, NodeName, SiteName};
use castrum_planner::change::{Change, Difference, MachineChange};
use castrum_planner::lock::Lock;
use castrum_planner::plan::Proof;
use serde_json::{Value, json};

use super::names::ranges;
use super::proof_view::{proof_json, proof_lines};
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
        let subject = format!("machines of {} on", change.group);
        let (nodes, worst) = (change.nodes.iter(), (change.class, Undo::Reversible));
        lines_of(text, (&subject, &mut nodes.map(NodeName::as_str)), (worst, &change.differences), opts);
    }
    for change in components {
        let subject = format!("{} on", change.component);
        let (nodes, worst) = (change.nodes.values().flatten(), (change.class, change.undo));
        lines_of(text, (&subject, &mut nodes.map(NodeName::as_str)), (worst, &change.differences), opts);
    }
}

/// What comes together with something else that somebody is asked for; nothing if nothing does.
pub fn beside_text(components: &[Change], opts: &Opts) -> String {
    let mut text = Text(String::new());
    change_lines(&mut text, Changes { components, machines: &[] }, opts);
    text.0
}

fn lines_of(
    text: &mut Text,
    (subject, nodes): (&str, &mut dyn Iterator<Item = &str>),
    ((worst, undo), differences): ((Class, Undo), &[Difference]),
    opts: &Opts,
) {
    let (sign, tone) = if worst == Class::Forbidden { ('!', Tone::Bad) } else { ('~', Tone::Warn) };
    let mut nodes = nodes.peekable();
    let place = match nodes.peek() {
        None => format!("{} wherever it is", subject.trim_end_matches(" on")),
        Some(_) => format!("{subject} {}", ranges(nodes, opts.limit(MOST))),
    };
    let line = format!("  {sign} {place}: {}", class(worst, undo));
    text.line(&paint(opts.color, tone, &wrap(&line, opts.width, 4)));
    for difference in differences {
        text.line(&wrap(&format!("      {}", sentence(difference)), opts.width, 8));
        if let Some(remedy) = &difference.remedy {
            text.line(&wrap(&format!("      hint: {}", clean(remedy)), opts.width, 8));
        }
    }
}

fn class(class: Class, undo: Undo) -> String {
    match (class, undo) {
        (Class::Forbidden, _) | (_, Undo::Reversible) => class.as_str().to_owned(),
        _ => format!("{}, {}", class.as_str(), undo.as_str()),
    }
}

/// `setting quotaBytes, 1 -> 2 (restart): its process reads it in etcd.env`.
pub fn sentence(difference: &Difference) -> String {
    let ends = match (&difference.from, &difference.to) {
        (Some(from), Some(to)) => format!(", {} -> {}", clean(from), clean(to)),
        _ => String::new(),
    };
    let class = class(difference.class, difference.undo);
    format!("{}{ends} ({class}): {}", clean(&difference.what), clean(&difference.reason))
}

/// What an upgrade pins otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moved {
    /// Packages, by component: name, version before and after. New ones have none before, and what is no longer needed has
    /// none after.
    packages: BTreeMap<ComponentName, BTreeMap<String, Versions>>,
    /// Images, by site: before and after.
    images: BTreeMap<SiteName, (String, String)>,
    /// The nodes whose machines are replaced for that.
    replaced: BTreeSet<NodeName>,
}

/// Before and after.
type Versions = (Option<String>, Option<String>);

impl Moved {
    /// What is pinned otherwise in `after` than in `before`.
    pub fn between(before: &Lock, after: &Lock) -> Self {
        let versions = |lock: &Lock, name: &ComponentName| -> BTreeMap<String, String> {
            let packages = lock.components.get(name).into_iter().flat_map(|locked| &locked.packages);
            packages.map(|package| (package.name.clone(), package.version.clone())).collect()
        };
        let moved = after.components.keys().filter_map(|component| {
            let (old, new) = (versions(before, component), versions(after, component));
            let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
            let differing = names.into_iter().filter(|name| old.get(*name) != new.get(*name));
            let moved: BTreeMap<_, _> = differing
                .map(|name| (name.clone(), (old.get(name).cloned(), new.get(name).cloned())))
                .collect();
            (!moved.is_empty()).then(|| (component.clone(), moved))
        });
        let images = after.images.iter().filter_map(|(site, image)| {
            let known = before.images.get(site).filter(|known| known.id != image.id)?;
            Some((site.clone(), (known.id.clone(), image.id.clone())))
        });
        let replaced = after.replacing.difference(&before.replacing).cloned().collect();
        Self { packages: moved.collect(), images: images.collect(), replaced }
    }

    /// Whether nothing is pinned otherwise.
    pub fn is_empty(&self) -> bool {
        self.packages.is_empty() && self.images.is_empty()
    }

    /// Whether a component is pinned otherwise.
    pub fn of(&self, component: &ComponentName) -> bool {
        self.packages.contains_key(component)
    }
}

/// What is newer than what is pinned, for people.
pub fn upgrade_text(moved: &Moved, (changes, proof): (Changes<'_>, &Proof), opts: &Opts) -> String {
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
pub fn upgrade_json(moved: &Moved, (changes, proof): (Changes<'_>, &Proof)) -> Value {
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
