//! Finds a component's templates, the partials that they include and the variables that they read.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::ComponentName;
use itertools::Itertools;
use serde::Serialize;
use serde_json::Value;

use super::{Component, Stack, StackFiles};
use crate::render::identity::is_identity;

/// The variables that some templates read, each as a path such as `settings.port`.
///
/// The paths come from the text alone. A path inside `{{#each}}` or `{{#with}}` is listed as it is written.
#[derive(Debug, Clone, Default)]
pub struct Variables(BTreeSet<String>);

impl Variables {
    /// The variables in a template's text. Partials are not followed.
    pub fn in_text(text: &str) -> Self {
        Self(expressions(text).flat_map(paths).collect())
    }

    /// The variables in the strings of a part of a component, such as its checks.
    pub fn in_fields(fields: &impl Serialize) -> Self {
        Self::in_text(&inline_templates(&serde_json::json!(fields)).into_iter().collect::<String>())
    }

    /// Whether the templates read `variable`, one of its fields, or a value that contains it.
    pub fn contains(&self, variable: &str) -> bool {
        let is_within = |inner: &str, outer: &str| {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        self.0.iter().any(|path| is_within(path, variable) || is_within(variable, path))
    }

    /// Whether the templates read this field by name, of `node` or of an element of `nodes` or `masters`.
    pub fn contains_node_field(&self, field: &str) -> bool {
        let is_setting = |path: &&String| path.starts_with("settings.") || path.starts_with("components.");
        self.0.iter().filter(|path| !is_setting(path)).any(|path| path.split('.').any(|key| key == field))
    }

    /// Whether two nodes of the same role can get different output.
    pub(crate) fn differ_within_role(&self) -> bool {
        let is_own = |path: &String| path.split('.').next() == Some("node") && path != "node.role";
        self.0.iter().any(is_own) || self.contains("existing") || self.contains("leaving")
    }

    /// Each `NAME` in a path that starts with `components.NAME`.
    fn component_names(&self) -> BTreeSet<&str> {
        self.0.iter().filter_map(|path| path.strip_prefix("components.")?.split('.').next()).collect()
    }
}

/// Whether a template uses a node's identity, such as its name and address, only by printing it. The nodes of a class then get
/// the same output, apart from those values.
pub(crate) fn only_prints_identity(text: &str) -> bool {
    let reads_identity = |path: &String| match path.split_once('.') {
        Some(("node", field)) => is_identity(field.split('.').next().unwrap_or(field)),
        _ => ["node", "existing", "leaving"].contains(&path.as_str()),
    };
    // The block `toml` parses its content and sorts the keys.
    let is_rewritten = expressions(text).any(|expression| expression.starts_with("#toml"));
    let prints = |expression: &str| {
        let printed = expression.trim_prefix("json ");
        let field = printed.trim_start_matches("@root.").strip_prefix("node.");
        !is_rewritten && field.is_some_and(is_identity)
    };
    expressions(text).all(|expression| {
        // All nodes of a class have a provider ID, or none has.
        expression == "#if node.providerId"
            || prints(expression)
            || !paths(expression).any(|path| reads_identity(&path))
    })
}

impl Component {
    /// The template strings in the component's own fields, such as the URLs of its checks.
    pub(crate) fn inline_templates(&self) -> BTreeSet<String> {
        let mut fields = serde_json::json!(self);
        for literal in ["description", "settings", "changes", "source"] {
            fields[literal] = Value::Null;
        }
        inline_templates(&fields)
    }
}

impl Stack {
    /// The text of the template at `path`, followed by the texts of the partials that it includes.
    pub fn template_text(&self, path: &str) -> String {
        text_with_partials(&self.templates, path)
    }

    /// The variables that any template of `component` reads.
    pub fn variables(&self, component: &Component) -> Variables {
        variables(component, &self.templates)
    }
}

pub(super) fn text_with_partials(files: &StackFiles, path: &str) -> String {
    let paths = std::iter::once(path).chain(included(files, path));
    paths.filter_map(|path| files.get(path)).join("\n")
}

fn variables(component: &Component, files: &StackFiles) -> Variables {
    let texts = component.template_paths().map(|path| text_with_partials(files, path));
    Variables::in_text(&texts.chain(component.inline_templates()).collect::<String>())
}

/// Reports references to unknown components, which `{{#if}}` would silently treat as false.
pub(super) fn check_references(
    component: &Component,
    files: &StackFiles,
    all: &BTreeMap<ComponentName, Component>,
    report: &mut impl FnMut(&str),
) {
    let read = variables(component, files);
    for name in read.component_names().into_iter().filter(|name| !all.contains_key(*name)) {
        report(&format!("a template reads `components.{name}`, which is not a component of this stack"));
    }
}

/// Copies the component's templates and their partials from `files` to `templates`.
pub(super) fn collect(
    component: &Component,
    files: &StackFiles,
    templates: &mut BTreeMap<String, String>,
    report: &mut impl FnMut(&str),
) {
    let with_partials = |path| std::iter::once(path).chain(included(files, path));
    let paths: BTreeSet<&str> =
        component.template_paths().map(String::as_str).flat_map(with_partials).collect();
    for path in paths {
        let Some(text) = files.get(path) else {
            report(&format!("the template `{path}` is not in the stack directory"));
            continue;
        };
        if included(files, path).contains(path) {
            report(&format!("the template `{path}` includes itself"));
        }
        templates.insert(path.to_owned(), text.clone());
    }
}

/// The paths of the partials that the template at `path` includes, directly or through other partials.
fn included<'a>(files: &'a StackFiles, path: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![path];
    while let Some(path) = pending.pop() {
        let partials =
            files.get(path).into_iter().flat_map(|text| expressions(text)).filter_map(split_partial);
        pending.extend(partials.map(|(path, _)| path).filter(|path| found.insert(*path)));
    }
    found
}

fn inline_templates(value: &Value) -> BTreeSet<String> {
    match value {
        Value::String(text) if text.contains("{{") => BTreeSet::from([text.clone()]),
        Value::Array(items) => items.iter().flat_map(inline_templates).collect(),
        Value::Object(map) => map.values().flat_map(inline_templates).collect(),
        _ => BTreeSet::new(),
    }
}

/// The content of each `{{ }}` that is neither a comment nor escaped as `\{{`.
fn expressions(text: &str) -> impl Iterator<Item = &str> {
    let is_escaped = |before: &str| before.ends_with('\\') && !before.ends_with("\\\\");
    let starts = text.match_indices("{{").map(|(at, _)| at).filter(move |at| !is_escaped(&text[..*at]));
    let contents = starts.filter_map(|at| Some(text[at + 2..].split_once("}}")?.0));
    contents
        .map(|content| content.trim_matches(['{', '~']).trim())
        .filter(|content| !content.starts_with('!'))
}

/// Splits `> PATH ARGUMENTS` into the path and the arguments.
fn split_partial(expression: &str) -> Option<(&str, &str)> {
    let call = expression.strip_prefix('>')?.trim_start();
    Some(call.split_once(char::is_whitespace).unwrap_or((call, "")))
}

/// The variable paths and helper names in an expression, without scope prefixes such as `../` and `@root.`.
fn paths(expression: &str) -> impl Iterator<Item = String> {
    let arguments = split_partial(expression).map_or(expression, |(_, arguments)| arguments);
    let unquoted = arguments.split('"').step_by(2);
    let words = unquoted.flat_map(|code| code.split(|c: char| c.is_whitespace() || "()|#^&".contains(c)));
    words.map(|word| {
        let value = word.rsplit('=').next().unwrap_or(word);
        let keys = value.split(['.', '/']).map(|key| key.trim_matches(['[', ']']));
        keys.skip_while(|key| ["", "@root", "this"].contains(key)).join(".")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_is_found_in_every_path_syntax() {
        let variable = "components.kube-proxy.settings.mode";
        for text in [
            "{{components.kube-proxy.settings.mode}}",
            "{{#each nodes}}{{../components.kube-proxy.settings.mode}}{{/each}}",
            "{{~json @root.components.[kube-proxy].settings.mode.name~}}",
            "{{#if (eq \"a\" components/kube-proxy/settings/mode)}}{{/if}}",
            "{{#with components.kube-proxy}}{{settings.mode}}{{/with}}",
            "{{> a.hbs mode=components.kube-proxy.settings.mode}}",
        ] {
            assert!(Variables::in_text(text).contains(variable), "{text}");
        }
        for text in [
            "components.kube-proxy.settings.mode",
            "{{components.kube.settings.mode}} {{components.kube-proxy.settings.modes}}",
            "{{! components }} \\{{components}} {{eq a \"components\"}} {{> components}}",
        ] {
            assert!(!Variables::in_text(text).contains(variable), "{text}");
        }
    }
}
