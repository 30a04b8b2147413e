//! Gives each declared variable its value, and expands the references `${var.NAME}` in a blueprint's values.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::diagnostic::{did_you_mean, quote};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_saphyr::granit_parser::ScalarStyle;

use super::Composer;
use crate::document::finding::Code;
use crate::document::scalar::ScalarValue;
use crate::document::source::Span;
use crate::document::tree::{self, EXTENSION_PREFIX, Entry, Kind, Node};
use crate::document::{BYTES_LIMIT, raw};

/// The prefix of the environment variables that set a blueprint's variables.
pub const ENV_PREFIX: &str = "CASTRUM_VAR_";
const VARIABLES: &str = "variables";
const OPENING: &str = "${var.";

/// Values for variables from outside the blueprint. Later fields, and later items, take precedence.
#[derive(Debug, Clone, Default)]
pub struct VariableInputs {
    /// Names without [`ENV_PREFIX`], and values. Undeclared names are ignored: they may be meant for another blueprint.
    pub environment: Vec<(String, String)>,
    /// The name and content of each `--var-file`.
    pub files: Vec<(String, Vec<u8>)>,
    /// The name and value of each `--var`.
    pub arguments: Vec<(String, String)>,
}

/// The values of a declared variable.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Variable {
    pub default: Option<Value>,
    /// The value from [`VariableInputs`], which overrides the default.
    pub input: Option<Value>,
}

/// Expands the references in `root`, and returns the variables that it uses, by name.
pub(super) fn expand(
    composer: &mut Composer,
    root: &mut Node,
    inputs: &VariableInputs,
) -> BTreeMap<String, Variable> {
    let declared = root.entry(VARIABLES).map_or(&[][..], |entry| entry.value.entries());
    let mut given = read_inputs(composer, declared, inputs);

    let mut variables = BTreeMap::new();
    let mut values = BTreeMap::new();
    let mut declared_at = Vec::new();
    for entry in declared {
        declared_at.push((entry.key.to_string(), entry.key_span));
        let name = &*entry.key;
        let default = default_of(entry);
        let input = given.remove(&*entry.key);
        let variable =
            Variable { default: default.and_then(raw::value), input: input.as_ref().and_then(raw::value) };
        variables.insert(name.to_owned(), variable);

        let value = input.or_else(|| default.cloned());
        match &value {
            None => {
                let hint = format!(
                    "pass `--var {name}=VALUE` or `--var-file`, set `{ENV_PREFIX}{name}`, or write `{name}: {{ default: VALUE }}`"
                );
                let message = format!("the variable {} has no value", quote(name));
                composer.error(Code::MissingKey, entry.key_span, message, &hint);
            }
            Some(value) if has_reference(value) => {
                let message = format!("the value of the variable {} refers to a variable", quote(name));
                let hint = "combine the variables where they are used";
                composer.error(Code::BadValue, value.span, message, hint);
            }
            Some(_) => {}
        }
        values.insert(name.to_owned(), value.unwrap_or(Node::new(entry.key_span, Kind::Rejected)));
    }

    let mut expander =
        Expander { composer, values: &values, used: BTreeSet::new(), budget: Some(BYTES_LIMIT) };
    if let Kind::Map(entries, _) = &mut root.kind {
        let is_expanded = |key: &str| key != VARIABLES && !key.starts_with(EXTENSION_PREFIX);
        for entry in entries.iter_mut().filter(|entry| is_expanded(&entry.key)) {
            expander.node(&mut entry.value);
        }
    }

    let used = expander.used;
    report_unused(composer, &declared_at, &used, inputs);
    variables.retain(|name, _| used.contains(name));
    variables
}

/// Reports a variable that no file refers to, such as a misspelled one in an overlay, and a `--var` that has no effect.
fn report_unused(
    composer: &mut Composer,
    declared: &[(String, Span)],
    used: &BTreeSet<String>,
    inputs: &VariableInputs,
) {
    // After an error, some references may not have been expanded.
    if composer.has_errors() {
        return;
    }

    for (name, span) in declared.iter().filter(|(name, _)| !used.contains(name)) {
        if !composer.mentions(&format!("{OPENING}{name}}}")) {
            let hint = did_you_mean(name, used.iter().map(String::as_str))
                .unwrap_or_else(|| format!("refer to it as `{OPENING}{name}}}`, or remove it"));
            let message = format!("the variable {} is never used", quote(name));
            composer.error(Code::UnknownReference, *span, message, &hint);
        } else if inputs.arguments.iter().any(|(argument, _)| argument == name) {
            let message =
                format!("`--var {name}` has no effect, because no reference to the variable remains");
            let hint = "omit it, or remove the value that replaces the reference in the overlay";
            composer.error(Code::Conflict, *span, message, hint);
        }
    }
}

/// Whether any text in `node` has the form of a reference.
pub(crate) fn has_reference(node: &Node) -> bool {
    node.text().is_some_and(|text| text.contains(OPENING)) || children(node).any(has_reference)
}

fn children(node: &Node) -> impl Iterator<Item = &Node> {
    node.items().iter().chain(node.entries().iter().map(|entry| &entry.value))
}

/// The approximate size of `node` in bytes.
fn size(node: &Node) -> usize {
    let keys: usize = node.entries().iter().map(|entry| entry.key.len()).sum();
    8 + keys + node.text().map_or(0, str::len) + children(node).map(size).sum::<usize>()
}

fn default_of(variable: &Entry) -> Option<&Node> {
    let default = &variable.value.entry("default")?.value;
    (default.scalar_value() != Some(ScalarValue::Null)).then_some(default)
}

/// Returns the input with the highest precedence for each variable, and reports undeclared names.
fn read_inputs(
    composer: &mut Composer,
    declared: &[Entry],
    inputs: &VariableInputs,
) -> BTreeMap<String, Node> {
    let find = |name: &str| declared.iter().find(|entry| &*entry.key == name);

    let mut given = Vec::new();
    for (name, text) in inputs.environment.iter().filter(|(name, _)| find(name).is_some()) {
        given.push(read_text(composer, &format!("{ENV_PREFIX}{name}"), name, text, find(name)));
    }
    for (file, bytes) in inputs.files.iter().filter(|(_, bytes)| has_content(bytes)) {
        match composer.append(file, bytes, tree::build) {
            Some(Node { kind: Kind::Map(entries, _), .. }) => given.extend(entries.into_iter().map(Some)),
            Some(Node { span, .. }) => {
                let message = "a variable file must be a map of names and values".to_owned();
                composer.error(Code::WrongType, span, message, "write one `NAME: VALUE` per line");
            }
            None => {}
        }
    }
    for (name, text) in &inputs.arguments {
        given.push(read_text(composer, &format!("--var {name}"), name, text, find(name)));
    }

    let mut values = BTreeMap::new();
    for Entry { key, key_span, value } in given.into_iter().flatten() {
        if find(&key).is_none() {
            report_undeclared(composer, &key, key_span, declared.iter().map(|entry| &*entry.key));
        }
        values.insert(key.into_string(), value);
    }
    values
}

/// Whether a YAML file has more than blank lines and comments, or an error to report.
fn has_content(bytes: &[u8]) -> bool {
    let Ok(text) = castrum_input::limits::BLUEPRINT.decode(bytes) else { return true };
    text.lines().map(str::trim).any(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Reads a value from an argument or the environment: as text if the variable's default is text, and otherwise as YAML.
fn read_text(
    composer: &mut Composer,
    origin: &str,
    name: &str,
    text: &str,
    variable: Option<&Entry>,
) -> Option<Entry> {
    // A default such as `no` may be a chart's boolean, which the text `false` would turn on.
    let default = variable.and_then(default_of).and_then(raw::chart_value);
    let is_text = text.is_empty() || default.is_some_and(|default| default.is_string());
    let value = composer.append(origin, text.as_bytes(), |source, diagnostics| {
        if !is_text && text.starts_with(['[', '{', '"', '\'']) {
            return tree::build(source, diagnostics);
        }
        let style = if is_text { ScalarStyle::double_quoted() } else { ScalarStyle::plain() };
        Some(Node::new(Span { start: 0, end: source.text.len() }, Kind::Scalar(text.into(), style)))
    })?;
    Some(Entry { key: name.into(), key_span: value.span, value })
}

fn report_undeclared<'a>(
    composer: &mut Composer,
    name: &str,
    span: Span,
    declared: impl Iterator<Item = &'a str>,
) {
    let hint = did_you_mean(name, declared)
        .unwrap_or_else(|| "declare it under `variables` in the blueprint".to_owned());
    let message = format!("the variable {} is not declared", quote(name));
    composer.error(Code::UnknownReference, span, message, &hint);
}

struct Expander<'a> {
    composer: &'a mut Composer,
    values: &'a BTreeMap<String, Node>,
    /// The names of the variables that were referred to.
    used: BTreeSet<String>,
    /// The bytes that references may still add. `None` once the limit has been reported.
    budget: Option<usize>,
}

impl<'a> Expander<'a> {
    fn node(&mut self, node: &mut Node) {
        match &mut node.kind {
            Kind::List(items, _) => {
                for item in items {
                    self.node(item);
                }
            }
            Kind::Map(entries, _) => {
                for entry in entries {
                    self.node(&mut entry.value);
                }
            }
            Kind::Scalar(text, _) if text.contains(OPENING) => {
                *node = self.scalar(text, node.span).unwrap_or(Node::new(node.span, Kind::Rejected));
            }
            Kind::Scalar(..) | Kind::Alias(_) | Kind::Rejected => {}
        }
    }

    /// Expands the scalar at `span`. A lone reference takes the type and the position of the variable's value.
    fn scalar(&mut self, text: &str, span: Span) -> Option<Node> {
        if let Some((name, "")) = text.strip_prefix(OPENING).and_then(|rest| rest.split_once('}')) {
            return self.value(name, span).cloned();
        }

        let mut expanded = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once(OPENING) {
            if let Some(before) = before.strip_suffix('$') {
                expanded.extend([before, OPENING]);
                rest = after;
                continue;
            }

            let Some((name, after)) = after.split_once('}') else {
                let message = "a reference to a variable lacks its closing `}`".to_owned();
                let hint = "write `${var.NAME}`, or `$${var.` for the literal text";
                self.composer.error(Code::BadValue, span, message, hint);
                return None;
            };

            let value = self.value(name, span)?;
            match &value.kind {
                Kind::Scalar(text, _) if value.scalar_value() != Some(ScalarValue::Null) => {
                    expanded.extend([before, &**text]);
                }
                Kind::Rejected => return None,
                _ => {
                    let message = format!(
                        "the variable {} is a list, a map or null, so it cannot be part of a text",
                        quote(name)
                    );
                    self.composer.error(Code::WrongType, span, message, "make the reference the whole value");
                    return None;
                }
            }
            rest = after;
        }

        expanded.push_str(rest);
        Some(Node::new(span, Kind::Scalar(expanded.into(), ScalarStyle::double_quoted())))
    }

    /// Looks up the variable that the scalar at `span` refers to. `None` if an error was reported.
    fn value(&mut self, name: &str, span: Span) -> Option<&'a Node> {
        let Some(value) = self.values.get(name) else {
            report_undeclared(self.composer, name, span, self.values.keys().map(String::as_str));
            return None;
        };
        self.used.insert(name.to_owned());
        self.budget = self.budget?.checked_sub(size(value));
        if self.budget.is_none() {
            let message = format!("the variables expand to more than {} KiB", BYTES_LIMIT / 1024);
            self.composer.error(Code::TooLarge, span, message, "use smaller values or fewer references");
        }
        self.budget.map(|_| value)
    }
}
