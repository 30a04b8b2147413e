//! Edits the node counts of groups in a blueprint's text and leaves everything else unchanged.

use std::collections::BTreeMap;

use castrum_model::diagnostic::did_you_mean;

use super::Document;
use super::tree::{Entry, Kind, Node};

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
}

/// Returns the text of a valid document with each group in `counts` set to that node count.
pub fn scaled(document: &Document, counts: &BTreeMap<String, u32>) -> Result<String, ScaleError> {
    let groups = document.root.as_ref().and_then(|root| root.entry("groups"));
    // In a valid blueprint, text in place of a map or a number is a reference to a variable.
    let is_reference = |entry: Option<&Entry>| entry.is_some_and(|entry| entry.value.text().is_some());
    let are_groups_a_reference = is_reference(groups);
    let groups = groups.map_or_default(|entry| entry.value.entries());

    let mut edits = BTreeMap::new();
    for (name, count) in counts {
        let group = groups.iter().find(|entry| *entry.key == **name);
        let count_entry = group.and_then(|group| group.value.entry("count"));
        if are_groups_a_reference || is_reference(group) || is_reference(count_entry) {
            return Err(ScaleError::Variable { group: name.clone() });
        }
        if document.is_overlay() && group.is_none_or(|group| group.value.entries().is_empty()) {
            return Err(ScaleError::Inherited { group: name.clone() });
        }
        let Some(group) = group else {
            let hint = did_you_mean(name, groups.iter().map(|entry| &*entry.key));
            return Err(ScaleError::NoGroup { group: name.clone(), hint });
        };
        if group.value.entry("machines").is_some() {
            return Err(ScaleError::Listed { group: name.clone() });
        }
        if group.value.entry("autoscale").is_some() {
            return Err(ScaleError::Autoscaled { group: name.clone() });
        }

        edits.extend(edit(document, &group.value, *count));
    }

    let mut text = document.source.text.clone();
    // Apply the edits back to front, so that earlier offsets stay valid.
    for ((start, end), new) in edits.into_iter().rev() {
        text.replace_range(start..end, &new);
    }
    Ok(text)
}

/// Returns the byte range and the text that overwrite the group's `count`, or insert one if it has none.
fn edit(document: &Document, group: &Node, count: u32) -> Option<((usize, usize), String)> {
    if let Some(Entry { value, .. }) = group.entry("count") {
        return Some(((value.span.start, value.span.end), count.to_string()));
    }
    let first = group.entries().first()?.key_span.start;
    let flow = matches!(group.kind, Kind::Map(_, true));
    let separator =
        if flow { ", ".to_owned() } else { format!("\n{}", " ".repeat(document.source.indent(first))) };
    Some(((first, first), format!("count: {count}{separator}")))
}

#[cfg(test)]
mod tests {
    use super::super::read;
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
}
