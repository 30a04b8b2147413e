//! Measures YAML as if its aliases were expanded, before a parser or another program expands them.

use std::collections::BTreeMap;
use std::io;

use serde_saphyr::granit_parser::{Event, Options, Parser};

use crate::{Limit, too_large};

/// Parsed values take memory even if they have no text, so a limit allows one value for this many bytes.
const BYTES_PER_VALUE: u64 = 32;
/// Parsed values are processed recursively, and `serde_json` reads at most 128 levels.
const MAX_DEPTH: usize = 100;

/// The expanded size of the YAML texts that share one limit.
#[derive(Debug)]
pub struct YamlBudget {
    limit: Limit,
    /// The length of the texts, with their comments and indentation.
    written: u64,
    expanded: Size,
    /// A parser keeps one more copy of a value for each anchor that encloses it.
    anchored: Size,
}

#[derive(Debug, Clone, Copy, Default)]
struct Size {
    bytes: u64,
    /// Keys, scalars, lists and maps.
    values: u64,
}

impl Size {
    fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.values += other.values;
    }
}

/// A value with everything inside it.
#[derive(Clone, Copy, Default)]
struct Node {
    size: Size,
    /// The levels of lists and maps.
    depth: usize,
    /// The parser's number for the value's anchor, or 0.
    anchor: usize,
}

impl Node {
    fn new(bytes: usize, depth: usize, anchor: usize) -> Self {
        Self { size: Size { bytes: bytes as u64, values: 1 }, depth, anchor }
    }
}

impl YamlBudget {
    pub fn new(limit: Limit) -> Self {
        Self { limit, written: 0, expanded: Size::default(), anchored: Size::default() }
    }

    /// Counts all documents of `text`, in time that is linear in its length. An error names the line. Its kind is
    /// [`io::ErrorKind::FileTooLarge`] past the limit, and [`io::ErrorKind::InvalidData`] for a syntax error.
    pub fn add(&mut self, text: &str) -> io::Result<()> {
        self.written += text.len() as u64;
        if self.written > self.limit.bytes {
            return Err(too_large(format!("the text exceeds the limit of {}", self.limit)));
        }

        let mut options = Options::default();
        options.set_emit_comments(false);
        let mut anchors: BTreeMap<usize, Node> = BTreeMap::new();
        let mut open: Vec<Node> = Vec::new();

        for event in Parser::new_from_str_with_options(text, options) {
            let (event, span) = event.map_err(|error| {
                let message = format!("line {} is not valid YAML: {}", error.marker().line(), error.info());
                io::Error::new(io::ErrorKind::InvalidData, message)
            })?;

            let complete = match event {
                Event::SequenceStart { anchor_id, .. } | Event::MappingStart { anchor_id, .. } => {
                    let node = Node::new(0, 1, anchor_id);
                    self.count(node, open.len(), span.start.line())?;
                    open.push(node);
                    continue;
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => open.pop().unwrap_or_default(),
                Event::Scalar { value, anchor_id, .. } => {
                    self.count(Node::new(value.len(), 0, anchor_id), open.len(), span.start.line())?
                }
                Event::Alias { anchor_id, .. } => {
                    let target = anchors.get(&anchor_id).copied().unwrap_or_default();
                    self.count(Node { anchor: 0, ..target }, open.len(), span.start.line())?
                }
                _ => continue,
            };

            if complete.anchor != 0 {
                self.anchored.add(complete.size);
                self.check(self.anchored, span.start.line())?;
                anchors.insert(complete.anchor, complete);
            }
            if let Some(parent) = open.last_mut() {
                parent.size.add(complete.size);
                parent.depth = parent.depth.max(complete.depth + 1);
            }
        }
        Ok(())
    }

    /// Like [`Self::add`], but leaves a syntax error to the program that reads `text`.
    pub fn add_unchecked(&mut self, text: &str) -> io::Result<()> {
        match self.add(text) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(()),
            result => result,
        }
    }

    /// Counts a node that begins on `line`, inside `levels` lists and maps.
    fn count(&mut self, node: Node, levels: usize, line: usize) -> io::Result<Node> {
        if levels + node.depth > MAX_DEPTH {
            return Err(too_large(format!(
                "line {line} is nested deeper than the limit of {MAX_DEPTH} levels"
            )));
        }
        self.expanded.add(node.size);
        self.check(self.expanded, line).map(|()| node)
    }

    fn check(&self, size: Size, line: usize) -> io::Result<()> {
        let max_values = self.limit.bytes / BYTES_PER_VALUE;
        let exceeded = if size.bytes > self.limit.bytes {
            self.limit.to_string()
        } else if size.values > max_values {
            format!("{max_values} values")
        } else {
            return Ok(());
        };
        Err(too_large(format!(
            "at line {line}, the data exceeds the limit of {exceeded}, with aliases expanded"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget() -> YamlBudget {
        YamlBudget::new(Limit { bytes: 1 << 20 })
    }

    /// Each line after the first has the value that `wrap` makes of an alias of the previous line.
    fn chain(lines: usize, wrap: impl Fn(&str) -> String) -> String {
        let lines: Vec<_> =
            (1..lines).map(|n| format!("a{n}: &a{n} {}", wrap(&format!("*a{}", n - 1)))).collect();
        format!("a0: &a0 x\n{}\n", lines.join("\n"))
    }

    #[test]
    fn alias_counts_with_the_size_of_its_target() {
        let text = |aliases| format!("a: &a {}\nb:\n{}", "x".repeat(100_000), "- *a\n".repeat(aliases));
        budget().add(&text(9)).unwrap();
        assert_eq!(
            budget().add(&text(10)).unwrap_err().to_string(),
            "at line 12, the data exceeds the limit of 1 MiB, with aliases expanded"
        );
    }

    #[test]
    fn values_without_text_are_counted() {
        let doubling = chain(40, |alias| format!("[{alias}, {alias}]"));
        let merging = chain(40, |alias| format!("{{<<: [{alias}, {alias}]}}"));
        let anchored = format!("&a [&b [&c [{}]]]", "[], ".repeat(20_000));
        for text in [doubling, merging, anchored, "- []\n".repeat(40_000)] {
            let error = budget().add(&text).unwrap_err().to_string();
            assert!(error.contains("the limit of 32768 values"), "{error}");
        }
    }

    #[test]
    fn depth_includes_the_targets_of_aliases() {
        let nested = |lines| chain(lines, |alias| format!("[{alias}]"));
        budget().add(&nested(100)).unwrap();
        let error = budget().add(&nested(101)).unwrap_err().to_string();
        assert_eq!(error, "line 101 is nested deeper than the limit of 100 levels");
    }

    #[test]
    fn texts_share_the_limit() {
        let mut budget = budget();
        let text = "x".repeat(600_000);
        budget.add(&text).unwrap();
        assert_eq!(budget.add(&text).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn syntax_error_names_the_line_of_the_whole_text() {
        let error = budget().add("a: 1\n---\nb: 2\nc: d: e\n").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert!(error.to_string().starts_with("line 4 is not valid YAML: "), "{error}");
    }
}
