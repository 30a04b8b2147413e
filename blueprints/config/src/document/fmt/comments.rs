//! Attaches comments and blank lines to entries, so that formatting preserves them.
//!
//! A trailing comment belongs to the entry on its line. A full-line comment belongs to the next entry, unless its
//! indentation places it inside the previous one.

use itertools::Itertools;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, options};

use crate::document::source::{Source, Span};
use crate::document::tree::{Kind, Node};

pub(super) const MAX_COMMENTS: usize = 20_000;

/// A comment as written.
#[derive(Debug, Clone)]
pub(super) struct Comment {
    /// The byte offset of the `#`.
    pub(super) start: usize,
    /// The text, including the `#`.
    pub(super) text: String,
}

/// A full-line comment. `gap` is true if a blank line precedes it.
#[derive(Debug, Clone)]
pub(super) struct Line {
    pub(super) gap: bool,
    pub(super) text: String,
}

/// A map or list entry with its attached comments.
#[derive(Debug)]
pub(super) struct Item<'a> {
    /// The span of the key, for a map entry.
    pub(super) key: Option<Span>,
    pub(super) node: &'a Node,
    /// The nested entries, as indexes into the outline.
    pub(super) children: Vec<usize>,
    pub(super) above: Vec<Line>,
    /// Whether there is a blank line before the entry itself.
    pub(super) gap: bool,
    pub(super) trailing: Option<String>,
    pub(super) below: Vec<Line>,
    parent: usize,
    start: usize,
    column: usize,
    /// The span of the innermost enclosing flow collection.
    brackets: Option<Span>,
}

impl<'a> Item<'a> {
    /// An entry for `node` without a key, a position or comments.
    fn new(node: &'a Node) -> Self {
        Self {
            key: None,
            node,
            children: Vec::new(),
            above: Vec::new(),
            gap: false,
            trailing: None,
            below: Vec::new(),
            parent: 0,
            start: 0,
            column: 0,
            brackets: None,
        }
    }
}

/// A document flattened into entries with their comments. The first item is the root.
#[derive(Debug)]
pub(super) struct Outline<'a> {
    pub(super) items: Vec<Item<'a>>,
    /// Comments that stay at the top of the file, regardless of key order.
    pub(super) header: Vec<Line>,
    pub(super) header_gap: bool,
}

/// Returns the comments of `source`. Stops at `MAX_COMMENTS + 1`, so that callers can detect too many.
pub(super) fn comments(source: &Source) -> Vec<Comment> {
    let options = options! { emit_comments: true, max_buffered_comment_events: MAX_COMMENTS + 2 };
    let events = Parser::new_from_str_with_options(&source.text, options).map_while(Result::ok);
    let comment = |(event, range): (Event<'_>, serde_saphyr::granit_parser::Span)| match event {
        Event::Comment { value: text, .. } => {
            let text = format!("#{}", text.trim_end());
            Some(Comment { start: range.byte_range()?.start, text })
        }
        _ => None,
    };
    events.filter_map(comment).take(MAX_COMMENTS + 1).sorted_by_key(|comment| comment.start).collect()
}

/// Flattens the document and attaches its comments.
pub(super) fn outline<'a>(source: &Source, root: &'a Node, comments: &[Comment]) -> Outline<'a> {
    let root_item = Item { brackets: brackets(root), ..Item::new(root) };
    let mut outline = Outline { items: vec![root_item], header: Vec::new(), header_gap: false };
    outline.add_children(source, comments, 0);
    let first = outline.items.get(1).map_or(source.text.len(), |item| item.start);
    let own_line = |comment: &&Comment| is_own_line(source, comment.start);
    let leading: Vec<&Comment> = comments.iter().filter(|c| c.start < first).filter(own_line).collect();
    let rest = outline.take_header(source, &leading, first);
    for comment in comments.iter().filter(|comment| comment.start >= rest) {
        outline.attach(source, comment);
    }
    outline
}

/// The span of `node` if it is a flow collection, that is, written in `[]` or `{}`.
fn brackets(node: &Node) -> Option<Span> {
    matches!(node.kind, Kind::List(_, true) | Kind::Map(_, true)).then_some(node.span)
}

fn is_own_line(source: &Source, start: usize) -> bool {
    let line = source.line_text(source.line(start));
    line.trim_start().starts_with('#')
}

fn gap_before(source: &Source, start: usize) -> bool {
    let line = source.line(start);
    line > 1 && source.line_text(line - 1).trim().is_empty()
}

impl<'a> Outline<'a> {
    fn add_children(&mut self, source: &Source, comments: &[Comment], parent: usize) {
        let node = self.items[parent].node;
        let around = brackets(node).or(if parent == 0 { None } else { self.items[parent].brackets });
        let inner: Vec<(Option<Span>, &'a Node, usize)> = match &node.kind {
            Kind::Map(entries, _) => entries
                .iter()
                .map(|entry| (Some(entry.key_span), &entry.value, entry.key_span.start))
                .collect(),
            Kind::List(items, flow) => {
                let start = |item: &Node| item_start(source, comments, item, *flow);
                items.iter().map(|item| (None, item, start(item))).collect()
            }
            _ => Vec::new(),
        };
        for (key, node, start) in inner {
            let id = self.items.len();
            // Inside brackets, use the maximum column, so that no later comment counts as nested here.
            let column = if around.is_some() { usize::MAX } else { source.indent(start) };
            let gap = gap_before(source, start);
            self.items.push(Item { key, gap, parent, start, column, brackets: around, ..Item::new(node) });
            self.items[parent].children.push(id);
            self.add_children(source, comments, id);
        }
    }

    /// Takes the leading comments up to their last blank line as the header. Returns where the rest begin.
    fn take_header(&mut self, source: &Source, leading: &[&Comment], first: usize) -> usize {
        let follows = |at: usize| leading.get(at).map_or(first, |comment| comment.start);
        let mut header_len =
            (1..=leading.len()).rev().find(|at| gap_before(source, follows(*at))).unwrap_or(0);
        if header_len == 0
            && leading.first().is_some_and(|comment| comment.text.starts_with("# yaml-language-server"))
        {
            header_len = 1;
        }
        let line =
            |comment: &&Comment| Line { gap: gap_before(source, comment.start), text: comment.text.clone() };
        self.header = leading[..header_len].iter().map(line).collect();
        self.header_gap = header_len > 0 && gap_before(source, follows(header_len));
        if header_len == 0 { 0 } else { leading[header_len - 1].start + 1 }
    }

    fn attach(&mut self, source: &Source, comment: &Comment) {
        let line = Line { gap: gap_before(source, comment.start), text: comment.text.clone() };
        // Items are in source order, so those that start before the comment form a prefix.
        let next = self.items[1..].partition_point(|item| item.start < comment.start) + 1;
        if is_own_line(source, comment.start) {
            return self.attach_own_line(line, comment.start, source.indent(comment.start), next);
        }
        let mut owner = next - 1;
        while owner != 0 && self.items[owner].brackets.is_some_and(|around| around.end <= comment.start) {
            owner = self.items[owner].parent;
        }
        match &mut self.items[owner] {
            item if owner == 0 || item.trailing.is_some() => item.above.push(line),
            item => item.trailing = Some(line.text),
        }
    }

    fn attach_own_line(&mut self, line: Line, start: usize, column: usize, next: usize) {
        let in_brackets =
            |span: Option<Span>| span.is_some_and(|span| span.start < start && start < span.end);
        let mut before = next - 1;
        let own_brackets = |item: &Item<'_>| in_brackets(brackets(item.node));
        if self.items.get(next).is_some_and(|item| in_brackets(item.brackets)) {
            return self.items[next].above.push(line);
        }
        if own_brackets(&self.items[before]) || in_brackets(self.items[before].brackets) {
            while before != 0 && !own_brackets(&self.items[before]) {
                before = self.items[before].parent;
            }
            return self.items[before].below.push(line);
        }
        while before != 0 && self.items[before].column >= column {
            before = self.items[before].parent;
        }
        if next < self.items.len() && self.is_inside(next, before) {
            self.items[next].above.push(line);
        } else {
            self.items[before].below.push(line);
        }
    }

    fn is_inside(&self, mut item: usize, outer: usize) -> bool {
        while item != outer && item != 0 {
            item = self.items[item].parent;
        }
        item == outer
    }
}

/// Returns the start of a list item: its dash, if it has one. Comments may separate the dash from the value.
fn item_start(source: &Source, comments: &[Comment], item: &Node, flow: bool) -> usize {
    let start = match (item.anchor, &item.kind) {
        (Some(anchor), _) => anchor.span.start,
        // Start a nested block list at its first dash, which the parser's span leaves out.
        (None, Kind::List(items, false)) if !items.is_empty() => {
            item_start(source, comments, &items[0], false)
        }
        _ => item.span.start,
    };
    if flow {
        return start;
    }
    let before = source.text.get(..start).unwrap_or("");
    let mut before = without_comments(before, comments);
    let is_block =
        matches!(item.kind, Kind::Scalar(_, ScalarStyle::Literal { .. } | ScalarStyle::Folded { .. }));
    if is_block && item.anchor.is_none() {
        // Step back over the `|` or `>` and any comment, which the parser's span leaves out.
        before = without_comments(before.trim_end_matches(|c: char| !c.is_whitespace()), comments);
    }
    before.strip_suffix('-').map_or(start, str::len)
}

/// Strips trailing whitespace and comments from `text`, which is a prefix of the document.
fn without_comments<'a>(text: &'a str, comments: &[Comment]) -> &'a str {
    let mut text = text.trim_end();
    loop {
        let last = comments[..comments.partition_point(|comment| comment.start < text.len())].last();
        match last.filter(|comment| comment.start + comment.text.len() == text.len()) {
            Some(comment) => text = text[..comment.start].trim_end(),
            None => return text,
        }
    }
}
