//! Edits the node counts of groups in a blueprint's text and leaves everything else unchanged.

use std::collections::BTreeMap;

use castrum_model::diagnostic::did_you_mean;

use super::source::{Source, Span};
use super::tree::{self, Entry, Kind, MERGE_KEY, Node};
use super::{Document, read};

const GROUPS: &str = "groups";
const COUNT: &str = "count";

/// The reason why a group cannot be scaled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScaleError {
    #[error("the blueprint has no group `{group}`")]
    NoGroup { group: String, hint: Option<String> },
    /// The group lists existing hosts, which determine its size.
    #[error("group `{group}` cannot be scaled, because its `machines` list determines its size")]
    Listed { group: String },
    #[error("group `{group}` cannot be scaled, because `autoscale` decides its size")]
    Autoscaled { group: String },
    #[error("group `{group}` cannot be scaled, because its size comes from a variable")]
    Variable { group: String },
    #[error("the overlay does not set group `{group}`, and `scale` does not edit the base blueprint")]
    Inherited { group: String },
    #[error("group `{group}` cannot be scaled alone, because it shares its size through an anchor")]
    Shared { group: String },
}

/// Returns the text of a valid document with each group in `counts` set to that node count.
pub fn scaled(document: &Document, counts: &BTreeMap<String, u32>) -> Result<String, ScaleError> {
    let mut edited = document.clone();
    for (name, count) in counts {
        check_scalable(document, name)?;
        edited =
            with_count(&edited, name, *count).ok_or_else(|| ScaleError::Shared { group: name.clone() })?;
    }
    Ok(edited.source.text)
}

fn check_scalable(document: &Document, name: &str) -> Result<(), ScaleError> {
    let groups = document.root.as_ref().and_then(|root| root.entry(GROUPS));
    let group = groups.and_then(|groups| groups.value.entry(name));
    let count = group.and_then(|group| group.value.entry(COUNT));

    // In a valid blueprint, text in place of a map or a number is a reference to a variable.
    if [groups, group, count].into_iter().flatten().any(|entry| entry.value.text().is_some()) {
        return Err(ScaleError::Variable { group: name.to_owned() });
    }
    if document.is_overlay() && group.is_none_or(|group| group.value.entries().is_empty()) {
        return Err(ScaleError::Inherited { group: name.to_owned() });
    }
    let Some(group) = group else {
        let known = groups.map_or_default(|entry| entry.value.entries());
        let hint = did_you_mean(name, known.iter().map(|entry| &*entry.key));
        return Err(ScaleError::NoGroup { group: name.to_owned(), hint });
    };
    if group.value.entry("machines").is_some() {
        return Err(ScaleError::Listed { group: name.to_owned() });
    }
    if group.value.entry("autoscale").is_some() {
        return Err(ScaleError::Autoscaled { group: name.to_owned() });
    }
    Ok(())
}

/// `None` if the group has no text of its own, or if the edit would also change another value.
fn with_count(document: &Document, name: &str, count: u32) -> Option<Document> {
    let source = &document.source;
    let root = tree::written(source)?;
    let (span, replacement) = edit(source, &root.entry(GROUPS)?.value.entry(name)?.value, count)?;

    let mut text = source.text.clone();
    text.replace_range(span.start..span.end, &replacement);
    let edited = read(document.file(), text.as_bytes());

    let mut expected = document.data()?;
    expected[GROUPS][name].as_object_mut()?.insert(COUNT.to_owned(), count.into());
    (edited.data() == Some(expected)).then_some(edited)
}

/// Returns the span and the text that overwrite the group's `count`, or add one if it has none of its own.
fn edit(source: &Source, group: &Node, count: u32) -> Option<(Span, String)> {
    if let Kind::Alias(_) = group.kind {
        let alias = source.slice(group.span);
        return Some((group.span, format!("{{ {MERGE_KEY}: {alias}, {COUNT}: {count} }}")));
    }
    if let Some(Entry { value, .. }) = group.entry(COUNT) {
        return Some((value.span, count.to_string()));
    }

    let first = group.entries().first()?.key_span.start;
    let flow = matches!(group.kind, Kind::Map(_, true));
    let separator = if flow { ", ".to_owned() } else { format!("\n{}", " ".repeat(source.indent(first))) };
    Some((Span::at(first), format!("{COUNT}: {count}{separator}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
# Mine.
apiVersion: castrum/v1
name: demo
groups:
  masters: { role: master, count: 3 }  # three
  agents:
    role: agent  # for work
    count: 0x2
  edges:
    # Seen from outside.
    role: public-agent
  flow: {role: agent, site: here}
  listed: { role: agent, machines: [{ address: a }] }
  spare: { role: agent, autoscale: { max: 3 } }
";

    fn scale_to(counts: &[(&str, u32)]) -> Result<String, ScaleError> {
        let counts = counts.iter().map(|(group, count)| ((*group).to_owned(), *count)).collect();
        scaled(&read("a.yaml", TEXT.as_bytes()), &counts)
    }

    #[test]
    fn scaling_changes_only_the_counts_and_keeps_comments() {
        let text = scale_to(&[("agents", 12), ("masters", 5), ("edges", 2), ("flow", 7)]).expect("scaled");
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
        let before = lines(TEXT);
        let after = lines(&text);
        let new: Vec<&String> = after.iter().filter(|line| !before.contains(line)).collect();
        assert_eq!(
            new,
            [
                "  masters: { role: master, count: 5 }  # three",
                "    count: 12",
                "    count: 2",
                "  flow: {count: 7, role: agent, site: here}",
            ]
        );
        assert_eq!(after.len(), before.len() + 1);
        assert!(text.contains("    # Seen from outside.\n    count: 2\n    role: public-agent\n"), "{text}");
        assert_eq!(scale_to(&[]).expect("nothing to do"), TEXT);
        let again = read("a.yaml", text.as_bytes()).data().expect("YAML");
        assert_eq!(
            (&again["groups"]["agents"]["count"], &again["groups"]["edges"]["count"]),
            (&12.into(), &2.into())
        );
    }

    #[test]
    fn groups_without_a_count_of_their_own_cannot_be_scaled() {
        let Err(ScaleError::NoGroup { group, hint }) = scale_to(&[("agent", 2)]) else {
            panic!("expected `NoGroup`")
        };
        assert!(group == "agent" && hint.is_some_and(|hint| hint.contains("agents")));
        assert_eq!(scale_to(&[("listed", 2)]), Err(ScaleError::Listed { group: "listed".to_owned() }));
        assert_eq!(scale_to(&[("spare", 2)]), Err(ScaleError::Autoscaled { group: "spare".to_owned() }));
    }

    #[test]
    fn scaling_overrides_a_shared_count_and_never_changes_another_group() {
        let text = "\
x-size: &size 2
groups:
  first: &first { role: agent, count: *size }
  alias: *first
  merged:
    <<: *first
  sized: { role: agent, count: *size }
---
";
        let scale = |group: &str| scaled(&read("a.yaml", text.as_bytes()), &[(group.to_owned(), 7)].into());
        for (group, before, after) in [
            ("alias", "alias: *first", "alias: { <<: *first, count: 7 }"),
            ("merged", "    <<: *first", "    count: 7\n    <<: *first"),
            ("sized", "*size }\n---", "7 }\n---"),
        ] {
            assert_eq!(scale(group), Ok(text.replace(before, after)));
        }
        assert_eq!(scale("first"), Err(ScaleError::Shared { group: "first".to_owned() }));
    }
}
