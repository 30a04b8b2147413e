//! Field documentation for `castrum explain`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use castrum_model::diagnostic::{closest, quote};
use schemars::JsonSchema;
use serde::Serialize;

use super::fields::{self, BLUEPRINT};
use super::types::{Field, Presence, Record, Shape};
use crate::stack::{Setting, Stack};
use crate::stacks;

/// The documentation of one field, or of the whole blueprint if the path is empty.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Serialize, JsonSchema)]
pub struct Explanation {
    pub path: String,
    /// The provider whose schema defines the field, for provider-specific settings.
    pub provider: Option<String>,
    pub kind: String,
    pub required: bool,
    pub default: Option<String>,
    /// The behaviour if the field is omitted and has no default value.
    pub if_omitted: Option<String>,
    pub description: String,
    pub example: String,
    pub allowed: Option<String>,
    /// The nested fields, depth first.
    pub fields: Vec<NestedField>,
    /// For `stack.settings`: the settings of the default stack, by `COMPONENT.SETTING`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Setting>,
}

/// A field nested in the explained field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NestedField {
    /// The path relative to the explained field, such as `size.cpus`.
    pub path: String,
    pub kind: String,
    pub required: bool,
    pub description: String,
}

/// The error for a path that matches no blueprint field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a blueprint has no field {}", quote(path))]
pub struct UnknownField {
    pub path: String,
    pub hint: String,
}

/// Explains the field at `path`. Map keys and list indexes may be literal, written as `NAME` or `[]`, or
/// omitted.
pub fn explain(path: &str) -> Result<Explanation, UnknownField> {
    let mut at = Position { path: String::new(), field: None, record: Some(&BLUEPRINT), in_map: false };
    let steps = path.split('.').map(|step| step.split('[').next().unwrap_or(""));
    let mut steps = steps.filter(|step| !step.is_empty()).peekable();
    while let Some(step) = steps.next() {
        let is_last = steps.peek().is_none();
        at = at.step(step, is_last).map_err(|hint| UnknownField { path: path.to_owned(), hint })?;
    }
    Ok(at.explain())
}

/// The current position while resolving a field path.
struct Position {
    path: String,
    field: Option<&'static Field>,
    record: Option<&'static Record>,
    /// Whether the next step may be a user-defined map key, such as a group name.
    in_map: bool,
}

impl Position {
    fn step(self, step: &str, is_last: bool) -> Result<Self, String> {
        let Some(record) = self.record else {
            // Below a free-form map such as `labels`, further path segments are ignored. A scalar has none.
            if self.field.is_some_and(|field| matches!(field.shape, Shape::Map(_))) {
                return Ok(self);
            }
            return Err(format!("`{}` is a scalar and has no field {}", self.path, quote(step)));
        };
        if let Some(field) = record.field(step) {
            let (inner, record) = field.shape.inner();
            let between = self.field.map_or(String::new(), |field| format!("{}.", field.shape.inner().0));
            let path = format!("{}{between}{}", self.path, field.key);
            return Ok(Self { path, field: Some(field), record, in_map: inner.starts_with('.') });
        }
        let is_misspelled = is_last && closest(step, record.keys()).is_some();
        if self.in_map && !is_misspelled {
            return Ok(Self { in_map: false, ..self });
        }
        Err(fields::unknown_key_hint(step, record))
    }

    fn explain(self) -> Explanation {
        let prefix = self.field.map_or(String::new(), |field| field.shape.inner().0);
        let prefix = if prefix.is_empty() { prefix } else { format!("{}.", prefix.trim_start_matches('.')) };
        let nested = self.record.into_iter().flat_map(|record| record.nested_fields(&prefix));
        let fields = nested.map(|(path, field)| NestedField {
            path,
            kind: field.shape.kind(),
            required: field.presence == Presence::Required,
            description: field.description.to_owned(),
        });

        let Some(field) = self.field else {
            return Explanation {
                kind: "map".to_owned(),
                required: true,
                description: "A blueprint: one YAML file declares one cluster.".to_owned(),
                example: "castrum init".to_owned(),
                fields: fields.collect(),
                ..Explanation::default()
            };
        };

        let (default, if_omitted) = match field.presence {
            Presence::Required => (None, None),
            Presence::Default(value) => (Some(value.to_owned()), None),
            Presence::Optional(behaviour) => (None, Some(behaviour.to_owned())),
        };
        Explanation {
            settings: if self.path == "stack.settings" { default_stack_settings() } else { BTreeMap::new() },
            path: self.path,
            provider: None,
            kind: field.shape.kind(),
            required: field.presence == Presence::Required,
            default,
            if_omitted,
            description: field.description.to_owned(),
            example: format!("{}: {}", field.key, field.example),
            allowed: field.shape.allowed(),
            fields: fields.collect(),
        }
    }
}

fn default_stack_settings() -> BTreeMap<String, Setting> {
    let files = stacks::files(stacks::NAMES[0]).unwrap_or_default();
    let components = Stack::read(&files).expect("the built-in stacks are valid").components;
    let settings = components.iter().flat_map(|(name, component)| {
        component.settings.iter().map(move |(key, setting)| (format!("{name}.{key}"), setting.clone()))
    });
    settings.collect()
}

impl Explanation {
    pub fn render(&self) -> String {
        let mut out = String::new();
        if !self.path.is_empty() {
            let required = if self.required { ", required" } else { "" };
            let _ = writeln!(out, "{}: {}{required}\n", self.path, self.kind);
        }
        let _ = writeln!(out, "{}\n", wrapped(&self.description, 0));

        if !self.path.is_empty() {
            let lines = [
                ("provider", &self.provider),
                ("default", &self.default),
                ("if omitted", &self.if_omitted),
                ("allowed", &self.allowed),
            ];
            for (label, text) in lines {
                let Some(text) = text else { continue };
                let _ = writeln!(out, "  {:13}{}", format!("{label}:"), wrapped(text, 15));
            }
            if !self.example.is_empty() {
                let _ = writeln!(out, "  example:     {}", self.example);
            }
        }

        if !self.fields.is_empty() {
            self.render_fields(&mut out);
        }

        if !self.settings.is_empty() {
            let _ = writeln!(out, "\nsettings of the stack `{}`:", stacks::NAMES[0]);
        }
        for (name, setting) in &self.settings {
            let _ = writeln!(out, "  {name}: {}, default {}", setting.type_name(), setting.default);
            let _ = writeln!(out, "      {}", wrapped(setting.description.trim(), 6));
            if setting.schema.is_some() {
                let _ = writeln!(out, "      Details: `castrum explain stack.settings.{name}`");
            }
        }
        out
    }

    fn render_fields(&self, out: &mut String) {
        let is_setting = self.provider.is_some() || self.path.starts_with("stack.settings.");
        let path_width = self.fields.iter().map(|field| field.path.len()).max().unwrap_or(0);
        let _ = writeln!(out, "{}fields (* = required):", if self.path.is_empty() { "" } else { "\n" });
        for NestedField { path, kind, required, description } in &self.fields {
            let _ = writeln!(out, "{} {path:path_width$}  {kind}", if *required { "*" } else { " " });
            if is_setting && !description.is_empty() {
                let _ = writeln!(out, "      {}", wrapped(description, 6));
            }
        }
    }
}

/// Wraps `text` at 96 columns and indents all lines but the first.
fn wrapped(text: &str, indent: usize) -> String {
    let mut out = String::new();
    let mut column = indent;
    for word in text.split(' ') {
        let width = word.chars().count();
        if column > indent && column + 1 + width > 96 {
            let _ = write!(out, "\n{}", " ".repeat(indent));
            column = indent;
        } else if column > indent {
            out.push(' ');
            column += 1;
        }
        out.push_str(word);
        column += width;
    }
    out
}
