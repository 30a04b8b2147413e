//! Expands aliases and [merge keys](https://yaml.org/type/merge.html), within the limits of a written tree.
//!
//! A copy keeps the positions of the anchored value, so that a diagnostic points at the text to correct.

use std::collections::{BTreeMap, BTreeSet};

use castrum_input::limits::BLUEPRINT;

use super::{Entry, Kind, MAX_DEPTH, MAX_VALUES, MERGE_KEY, Node};
use crate::document::finding::{Code, SpanDiagnostic};
use crate::document::source::{Source, Span};

type Expanded<T> = Result<T, SpanDiagnostic>;

pub(super) fn expand(source: &Source, root: &Node) -> Expanded<Node> {
    Expander { source, anchors: BTreeMap::new(), values: 0, bytes: 0, alias: None }.node(root, 0)
}

struct Expander<'a> {
    source: &'a Source,
    /// The anchored values by number. `None` while the value is being expanded.
    anchors: BTreeMap<usize, Option<&'a Node>>,
    /// The keys and values so far, including those that a merge overrides.
    values: usize,
    bytes: u64,
    /// The outermost alias that is being expanded.
    alias: Option<Span>,
}

impl<'a> Expander<'a> {
    /// Expands a node inside `depth` lists and maps.
    fn node(&mut self, node: &'a Node, depth: usize) -> Expanded<Node> {
        self.anchors.extend(node.anchor.map(|anchor| (anchor.id, None)));

        let kind = match &node.kind {
            Kind::Alias(id) => return self.follow(*id, node.span, depth),
            Kind::List(..) | Kind::Map(..) if depth >= MAX_DEPTH => {
                return Err(self.too_large(node.span, &format!("{MAX_DEPTH} levels of lists and maps")));
            }
            Kind::List(items, flow) => {
                self.count("", node.span)?;
                let items = items.iter().map(|item| self.node(item, depth + 1));
                Kind::List(items.collect::<Expanded<_>>()?, *flow)
            }
            Kind::Map(entries, flow) => {
                self.count("", node.span)?;
                Kind::Map(self.entries(entries, depth + 1)?, *flow)
            }
            Kind::Scalar(text, _) => {
                self.count(text, node.span)?;
                node.kind.clone()
            }
            Kind::Rejected => {
                self.count("", node.span)?;
                Kind::Rejected
            }
        };

        self.anchors.extend(node.anchor.map(|anchor| (anchor.id, Some(node))));
        Ok(Node::new(node.span, kind))
    }

    /// Expands the value of the anchor `id` for the alias at `span`.
    fn follow(&mut self, id: usize, span: Span, depth: usize) -> Expanded<Node> {
        match self.anchors.get(&id).copied() {
            Some(Some(target)) => {
                let outer = self.alias;
                self.alias = outer.or(Some(span));
                let copy = self.node(target, depth);
                self.alias = outer;
                copy
            }
            Some(None) => {
                let hint = "move the shared part to a top-level key that begins with `x-`";
                Err(SpanDiagnostic::new(Code::YamlSyntax, span, "this alias is inside its own anchor")
                    .hint(hint))
            }
            // The anchor's entry was dropped with an error.
            None => self.count("", span).map(|()| Node::new(span, Kind::Rejected)),
        }
    }

    /// A map's own entries take precedence over merged ones, and those of an earlier map over those of a later one.
    fn entries(&mut self, written: &'a [Entry], depth: usize) -> Expanded<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        for Entry { key, key_span, value } in written {
            self.count(key, *key_span)?;
            let value = self.node(value, depth)?;
            // In quotes, it is an ordinary key.
            if self.source.slice(*key_span) == MERGE_KEY {
                merged = entries_to_merge(value, *key_span)?;
            } else {
                entries.push(Entry { key: key.clone(), key_span: *key_span, value });
            }
        }

        if !merged.is_empty() {
            let mut keys: BTreeSet<Box<str>> = entries.iter().map(|entry| entry.key.clone()).collect();
            entries.extend(merged.into_iter().filter(|entry| keys.insert(entry.key.clone())));
        }
        Ok(entries)
    }

    /// Counts a key or a value with this `text`.
    fn count(&mut self, text: &str, span: Span) -> Expanded<()> {
        self.values += 1;
        self.bytes += text.len() as u64;
        if self.values > MAX_VALUES {
            return Err(self.too_large(span, &format!("{MAX_VALUES} values")));
        }
        if self.bytes > BLUEPRINT.bytes {
            return Err(self.too_large(span, &BLUEPRINT.to_string()));
        }
        Ok(())
    }

    fn too_large(&self, span: Span, limit: &str) -> SpanDiagnostic {
        let message = format!("with its aliases expanded, the file has more than {limit}");
        let diagnostic = SpanDiagnostic::new(Code::TooLarge, self.alias.unwrap_or(span), message);
        diagnostic.hint("use fewer aliases, or move the values of charts to `valuesFiles`")
    }
}

/// The entries of `value`, which is the value of the merge key at `key_span`.
fn entries_to_merge(value: Node, key_span: Span) -> Expanded<Vec<Entry>> {
    let maps = if let Kind::List(items, _) = value.kind { items } else { vec![value] };

    let mut merged = Vec::new();
    for map in maps {
        match map.kind {
            Kind::Map(entries, _) => merged.extend(entries),
            Kind::Rejected => {}
            _ => {
                let diagnostic = SpanDiagnostic::new(Code::WrongType, key_span, "`<<` can merge only maps");
                return Err(diagnostic.hint("write `<<: *NAME` or `<<: [*FIRST, *SECOND]`"));
            }
        }
    }
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::check::check;
    use crate::document::{Code, read, schema};

    const SHARED: &str = "\
---
x-agent: &agent
  role: agent
  count: 2
apiVersion: castrum/v1
name: shop
sites: { here: { provider: sim } }
groups:
  masters: { role: master }
  small: *agent
  large: { count: 5, <<: *agent }
---
# The end.
---
";

    fn data(text: &str) -> Value {
        read("a.yaml", text.as_bytes()).data().expect("YAML")
    }

    /// The code, line and column of the only finding.
    fn refusal(text: &str) -> (Code, usize, usize) {
        let list = read("a.yaml", text.as_bytes()).findings().list;
        assert_eq!(list.len(), 1, "{list:?}");
        (list[0].code, list[0].line, list[0].column)
    }

    #[test]
    fn blueprint_may_have_anchors_merge_keys_and_empty_documents() {
        let blueprint = check(&read("a.yaml", SHARED.as_bytes())).expect("a valid blueprint").blueprint;
        assert_eq!(blueprint.groups.values().map(|group| group.count).collect::<Vec<_>>(), [5, 1, 2]);
        assert!(jsonschema::is_valid(&schema::schema(), &data(SHARED)));
    }

    #[test]
    fn own_keys_override_merged_ones_and_earlier_maps_override_later_ones() {
        let text = "a: &a {p: 1, q: 1}\nb: &b {<<: {s: 2}, q: 2, r: 2}\nc: {p: 3, <<: [*a, *b]}";
        assert_eq!(data(text)["c"], json!({ "p": 3, "q": 1, "r": 2, "s": 2 }));
        assert_eq!(data("'<<': 3"), json!({ "<<": 3 }));
    }

    #[test]
    fn alias_refers_to_the_last_definition_before_it() {
        assert_eq!(data("[&a 1, &b [*a], &a 2, *a, *b]"), json!([1, [1], 2, 2, [1]]));
    }

    #[test]
    fn diagnostic_points_at_the_anchored_text_and_names_its_use() {
        let list = read("a.yaml", SHARED.replace("count: 2", "count: two").as_bytes()).findings().list;
        let found: Vec<_> =
            list.iter().map(|finding| (&*finding.path, finding.line, finding.column)).collect();
        assert_eq!(found, [("groups.small.count", 4, 10)]);
    }

    #[test]
    fn cycle_and_merge_of_a_scalar_are_refused_at_their_position() {
        assert_eq!(refusal("a: &a\n  b: [*a]\n"), (Code::YamlSyntax, 2, 7));
        assert_eq!(refusal("a: &a\n  <<: *a\n"), (Code::YamlSyntax, 2, 7));
        assert_eq!(refusal("a: &a 1\nb:\n  <<: *a\n"), (Code::WrongType, 3, 3));
    }

    #[test]
    fn limits_apply_after_expansion() {
        let many_bytes = format!("a: &a {}\nb:\n{}", "x".repeat(60_000), "- *a\n".repeat(20));
        assert_eq!(refusal(&many_bytes), (Code::TooLarge, 19, 3));

        let many_values = format!("a: &a [{}]\nb:\n{}", "0,".repeat(9_000), "- *a\n".repeat(20));
        assert_eq!(refusal(&many_values), (Code::TooLarge, 8, 3));

        let deep = |inner: &str| format!("{}{inner}{}", "[".repeat(20), "]".repeat(20));
        assert_eq!(refusal(&format!("a: &a {}\nb: {}", deep("0"), deep("*a"))), (Code::TooLarge, 2, 24));
    }
}
