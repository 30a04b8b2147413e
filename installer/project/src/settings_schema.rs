//! Reads the JSON Schema of a provider's or a component's settings or of a chart's values, and turns violations into messages for the operator.

use std::collections::BTreeSet;

use castrum_config::document::explain::NestedField;
use castrum_config::document::{Code, Problem};
use castrum_model::diagnostic::{closest, quote, sanitize_char};
use castrum_model::settings::{plain_text, suggestion};
use itertools::Itertools;
use jsonschema::ValidationError;
use jsonschema::error::ValidationErrorKind as Kind;
use serde::Serialize;
use serde_json::Value;

/// The key that stands for any key of a map.
pub(crate) const ANY_KEY: &str = "NAME";
/// The key that stands for any item of a list.
pub const ANY_ITEM: &str = "[]";
/// Stands for a string that is not known yet, such as a secret. Only its type is checked.
pub(crate) const UNKNOWN_STRING: &str = "(known after apply)";
/// Limits the traversal of a schema that refers to itself.
const MAX_DEPTH: usize = 6;
const MAX_DESCENDANTS: usize = 20_000;
/// Bounds the work, because each violation is looked up in the schema.
const MAX_VIOLATIONS: usize = 100;

/// The schema of one value within a schema of settings.
#[derive(Clone, Copy)]
pub struct Schema<'a> {
    root: &'a Value,
    node: &'a Value,
}

/// A value inside a map or list.
pub struct Child<'a> {
    /// The key, or the path of keys for a descendant.
    pub key: String,
    pub required: bool,
    pub schema: Schema<'a>,
}

impl<'a> Schema<'a> {
    pub fn new(root: &'a Value) -> Self {
        Self { root, node: root }
    }

    /// The schema `node`, which is a part of the same document.
    pub(crate) fn at(self, node: &'a Value) -> Self {
        Self { node, ..self }
    }

    /// The value of a keyword, here or in the target of `$ref`.
    pub fn get(self, keyword: &str) -> Option<&'a Value> {
        let target = || self.root.pointer(self.node.get("$ref")?.as_str()?.strip_prefix('#')?);
        self.node.get(keyword).or_else(|| target()?.get(keyword))
    }

    fn list(self, keyword: &str) -> &'a [Value] {
        self.get(keyword).and_then(Value::as_array).map_or(&[], Vec::as_slice)
    }

    /// This schema, followed by its direct alternatives.
    fn forms(self) -> impl Iterator<Item = Self> {
        let alternatives = self.list("anyOf").iter().chain(self.list("oneOf"));
        std::iter::once(self).chain(alternatives.map(move |node| Self { node, ..self }))
    }

    pub fn description(self) -> Option<String> {
        Some(self.get("description")?.as_str()?.chars().map(sanitize_char).collect())
    }

    pub fn example(self) -> Option<String> {
        self.list("examples").first().map(plain_text)
    }

    fn children(self) -> Vec<Child<'a>> {
        let mut children = Vec::new();
        for form in self.forms() {
            let entries = |keyword| form.get(keyword).and_then(Value::as_object).into_iter().flatten();
            let named = entries("properties").map(|(key, node)| (key.as_str(), node));
            let any_key =
                entries("patternProperties").map(|(_, node)| node).chain(form.get("additionalProperties"));
            let all = named
                .chain(any_key.map(|node| (ANY_KEY, node)))
                .chain(form.get("items").map(|node| (ANY_ITEM, node)));
            let required: BTreeSet<_> = form.list("required").iter().filter_map(Value::as_str).collect();
            children.extend(all.filter(|(_, node)| **node != false).map(|(key, node)| Child {
                key: key.to_owned(),
                required: required.contains(key),
                schema: Self { node, ..self },
            }));
            if children.len() > MAX_DESCENDANTS {
                break;
            }
        }
        children
    }

    /// The schema of the value at `key`, which is a map key or a list index.
    pub fn child(self, key: &str) -> Option<Child<'a>> {
        let children = self.children();
        let is_index = key.parse::<usize>().is_ok();
        let matches = |child: &Child<'_>| child.key == ANY_KEY || (is_index && child.key == ANY_ITEM);
        let has_key = children.iter().any(|child| child.key == key);
        children.into_iter().find(|child| if has_key { child.key == key } else { matches(child) })
    }

    /// The keys of the settings that this map defines.
    pub fn keys(self) -> Vec<String> {
        let keys = self.children().into_iter().map(|child| child.key);
        keys.filter(|key| key != ANY_KEY && key != ANY_ITEM).collect()
    }

    /// All values below this one, depth first.
    pub fn descendants(self) -> Vec<Child<'a>> {
        let mut found = Vec::new();
        let mut budget = MAX_DESCENDANTS;
        self.collect_descendants("", MAX_DEPTH, &mut budget, &mut found);
        found
    }

    fn collect_descendants(self, prefix: &str, depth: usize, budget: &mut usize, found: &mut Vec<Child<'a>>) {
        let children = self.children();
        *budget = budget.saturating_sub(children.len());
        for child in children {
            let key = join(prefix, &child.key);
            let schema = child.schema;
            found.push(Child { key: key.clone(), ..child });
            if depth > 1 && *budget > 0 {
                schema.collect_descendants(&key, depth - 1, budget, found);
            }
        }
    }

    pub fn is_write_only(self) -> bool {
        self.get("writeOnly") == Some(&Value::Bool(true))
    }

    /// Whether the value is or contains a `writeOnly` setting.
    fn has_secret(self) -> bool {
        let is_secret = |schema: Self| schema.forms().any(Self::is_write_only);
        is_secret(self) || self.descendants().iter().any(|child| is_secret(child.schema))
    }

    /// Whether a string is among the value's types. `None` if the schema names no type.
    pub fn accepts_string(self) -> Option<bool> {
        let types = self.forms().flat_map(|form| form.list("type").iter().chain(form.get("type")));
        types.map(|name| name == "string").max()
    }

    /// The type of the value, in the words of the blueprint reference.
    pub fn kind(self) -> String {
        let mut kinds = Vec::new();
        for form in self.forms() {
            let types = form.list("type").iter().chain(form.get("type")).filter_map(Value::as_str);
            let kind_of = |name| match name {
                "integer" => "whole number",
                "boolean" => "true or false",
                "object" => "map",
                "array" => "list",
                other => other,
            };
            kinds.extend(types.map(kind_of));
        }
        kinds.dedup();
        match self.list("enum") {
            [] if kinds.is_empty() => "any value".to_owned(),
            [] => kinds.join(" or "),
            options => options.iter().map(plain_text).join(" | "),
        }
    }

    /// The bounds of a number, such as `from 1 to 4094`.
    pub fn bounds(self) -> Option<String> {
        if let (Some(low), Some(high)) = (self.get("minimum"), self.get("maximum")) {
            return Some(format!("from {low} to {high}"));
        }
        let words = [
            ("minimum", "not less than"),
            ("exclusiveMinimum", "greater than"),
            ("maximum", "not greater than"),
            ("exclusiveMaximum", "less than"),
        ];
        let mut bounds =
            words.iter().filter_map(|(keyword, text)| Some(format!("{text} {}", self.get(keyword)?)));
        Some(bounds.join(" and ")).filter(|text| !text.is_empty())
    }

    /// The valid values, if the type and the bounds are enough to describe them.
    fn expected(self) -> Option<String> {
        let options = self.list("enum").iter().map(|option| quote(&plain_text(option))).join(", ");
        if !options.is_empty() {
            return Some(format!("one of {options}"));
        }
        match self.get("type")?.as_str()? {
            "boolean" => Some("`true` or `false`".to_owned()),
            "integer" | "number" => {
                Some(format!("a {} {}", self.kind(), self.bounds().unwrap_or_default()).trim_end().to_owned())
            }
            _ => None,
        }
    }
}

/// Appends `key` to a path of keys.
pub fn join(path: &str, key: &str) -> String {
    if path.is_empty() || key == ANY_ITEM { format!("{path}{key}") } else { format!("{path}.{key}") }
}

/// Checks `settings` maps against a schema.
pub(crate) struct SchemaChecker<'a> {
    /// Who defines the settings, such as "provider `aws`".
    owner: String,
    /// What the settings are called in messages, such as `group setting`.
    noun: &'static str,
    schema: Schema<'a>,
    validator: jsonschema::Validator,
}

impl<'a> SchemaChecker<'a> {
    /// Fails if `schema` is not a valid JSON Schema.
    pub fn new(owner: String, noun: &'static str, schema: &'a Value) -> Result<Self, String> {
        let validator = jsonschema::draft202012::new(schema)
            .map_err(|error| format!("the {noun}s of {owner} have an invalid schema: {error}"))?;
        Ok(Self { owner, noun, schema: Schema::new(schema), validator })
    }

    /// Checks the values of the chart `name`, in the draft that its schema names. `None` if the schema does not compile.
    pub(crate) fn for_chart(name: &str, schema: &'a Value) -> Option<Self> {
        let mut compiled = schema.clone();
        // Many charts name the unversioned meta-schema, which stands for the newest draft.
        if schema["$schema"].as_str().is_some_and(|url| url.contains("json-schema.org/schema")) {
            compiled.as_object_mut()?.remove("$schema");
        }
        let validator = jsonschema::validator_for(&compiled).ok()?;
        let owner = format!("chart {}", quote(name));
        Some(Self { owner, noun: "value", schema: Schema::new(schema), validator })
    }

    /// The violations of the schema, at most one for each value. Their keys start below the `settings` map.
    pub fn check(&self, settings: &impl Serialize) -> Vec<Problem> {
        let settings = serde_json::json!(settings);
        let mut errors: Vec<_> = self.validator.iter_errors(&settings).take(MAX_VIOLATIONS).collect();
        // A wrong key explains why its value is wrong too.
        errors.sort_by_key(|error| !matches!(error.kind(), Kind::PropertyNames { .. }));
        let problems = errors.iter().flat_map(|error| self.describe(error, &settings));
        let mut problems: Vec<Problem> = problems.collect();
        problems.sort_by(|one, other| one.keys.cmp(&other.keys));
        problems.dedup_by(|one, other| one.keys == other.keys);
        problems
    }

    fn describe(&self, error: &ValidationError<'_>, settings: &Value) -> Vec<Problem> {
        let keys: Vec<String> = error.instance_path().iter().map(|step| step.to_string()).collect();
        let below = |key: &str| [keys.as_slice(), &[key.to_owned()]].concat();
        let value = settings.pointer(error.instance_path().as_str()).unwrap_or(&Value::Null);

        if let Some(text) = self.rule_message(error).filter(|_| *value != UNKNOWN_STRING) {
            let (message, hint) = text
                .split_once(": ")
                .map_or((text.as_str(), None), |(message, hint)| (message, Some(hint.to_owned())));
            let is_secret = self.schema_at(&keys).is_some_and(Schema::has_secret);
            let code = if is_secret { Code::BadSecret } else { Code::Conflict };
            return vec![Problem { keys, code, message: message.to_owned(), hint }];
        }

        match error.kind() {
            Kind::AdditionalProperties { unexpected } | Kind::UnevaluatedProperties { unexpected } => {
                unexpected.iter().take(MAX_VIOLATIONS).map(|key| self.unknown(below(key))).collect()
            }
            // The library reports `additionalProperties: false` like this for a map without `properties`.
            Kind::FalseSchema if error.schema_path().as_str().ends_with("/additionalProperties") => {
                value.as_object().into_iter().flatten().map(|(key, _)| self.unknown(below(key))).collect()
            }
            Kind::Type { .. } | Kind::FalseSchema if *value == UNKNOWN_STRING => {
                let message = format!(
                    "{} cannot be a secret, because {} accepts no string there",
                    name(&keys),
                    self.owner
                );
                vec![Problem { code: Code::WrongType, message, hint: self.documentation(&keys), keys }]
            }
            _ if *value == UNKNOWN_STRING => Vec::new(),
            Kind::Required { property } => {
                let keys = below(&plain_text(property));
                let message = format!("{} needs the {} {}", self.owner, self.noun, name(&keys));
                vec![Problem { code: Code::MissingKey, message, hint: self.documentation(&keys), keys }]
            }
            Kind::PropertyNames { error } => {
                let key = plain_text(error.instance());
                let message = format!("{} is not a valid key in {}", quote(&key), name(&keys));
                let schema = self.schema_at(&keys);
                let rule =
                    schema.and_then(|map| Schema { node: map.get("propertyNames")?, ..map }.description());
                let code = if rule.is_some() && schema.is_some_and(Schema::has_secret) {
                    Code::BadSecret
                } else {
                    Code::BadName
                };
                let hint = rule.or_else(|| self.documentation(&keys));
                vec![Problem { keys: below(&key), code, message, hint }]
            }
            Kind::AnyOf { context } | Kind::OneOfNotValid { context } => {
                // If only one alternative has the value's type, its errors are more precise.
                let is_type_error = |inner: &ValidationError<'_>| {
                    matches!(inner.kind(), Kind::Type { .. })
                        && inner.instance_path() == error.instance_path()
                };
                let candidates: Vec<_> =
                    context.iter().filter(|errors| !errors.iter().any(is_type_error)).collect();
                match candidates.as_slice() {
                    [errors] => errors.iter().flat_map(|inner| self.describe(inner, settings)).collect(),
                    _ => vec![self.malformed(keys, value, error)],
                }
            }
            _ => vec![self.malformed(keys, value, error)],
        }
    }

    /// The `errorMessage` of the entry in the top-level `allOf` that `error` violates.
    fn rule_message(&self, error: &ValidationError<'_>) -> Option<String> {
        let (index, _) = error.schema_path().as_str().strip_prefix("/allOf/")?.split_once('/')?;
        let rule = self.schema.list("allOf").get(index.parse::<usize>().ok()?)?;
        Some(rule["errorMessage"].as_str()?.chars().map(sanitize_char).collect())
    }

    fn schema_at(&self, keys: &[String]) -> Option<Schema<'a>> {
        keys.iter().try_fold(self.schema, |schema, key| Some(schema.child(key)?.schema))
    }

    /// A hint with the description of the value at `keys`, or of the closest enclosing value that has one.
    fn documentation(&self, keys: &[String]) -> Option<String> {
        (1..=keys.len()).rev().find_map(|length| {
            let schema = self.schema_at(&keys[..length])?;
            let example = schema.example().map(|example| format!(" For example: {}", quote(&example)));
            let description = schema.description()?;
            Some(format!("{}: {description}{}", name(&keys[..length]), example.unwrap_or_default()))
        })
    }

    fn unknown(&self, keys: Vec<String>) -> Problem {
        let (key, parent) = keys.split_last().map_or(("", &[][..]), |(key, parent)| (key.as_str(), parent));
        let parent = self.schema_at(parent).unwrap_or(self.schema);
        let known = parent.keys();
        let known: Vec<&str> = known.iter().map(String::as_str).collect();
        let hint = match parent.description() {
            Some(description) if known.is_empty() => format!("remove it. {description}"),
            _ => suggestion(key, &known),
        };
        // The key may be the misspelled name of a secret.
        let intended =
            closest(key, known).and_then(|key| parent.child(key)).map_or(parent, |child| child.schema);
        let code = if intended.has_secret() { Code::BadSecret } else { Code::UnknownKey };
        let message = format!("{} has no {} {}", self.owner, self.noun, name(&keys));
        Problem { keys, code, message, hint: Some(hint) }
    }

    fn malformed(&self, keys: Vec<String>, value: &Value, error: &ValidationError<'_>) -> Problem {
        let schema = self.schema_at(&keys);
        let is_secret = schema.unwrap_or(self.schema).has_secret();
        let message = if keys.is_empty() {
            format!("the {}s are not valid for {}", self.noun, self.owner)
        } else if is_secret && value.is_object() && schema.and_then(Schema::accepts_string) == Some(true) {
            let keys_found =
                value.as_object().into_iter().flatten().take(3).map(|(key, _)| quote(key)).join(", ");
            format!("{} takes one string, and no keys such as {keys_found}", name(&keys))
        } else if is_secret {
            format!("the value of {} is not valid", name(&keys))
        } else {
            format!("{} is not a valid value for {}", quote(&plain_text(value)), name(&keys))
        };
        let expected = schema.and_then(Schema::expected).map(|expected| format!("use {expected}"));
        let hint = expected.or_else(|| {
            let documentation = self.documentation(&keys)?;
            Some(match (error.kind(), schema) {
                (Kind::Type { .. }, Some(schema)) => format!("use a {}. {documentation}", schema.kind()),
                _ => documentation,
            })
        });
        let hint = hint.unwrap_or_else(|| error.masked_with("the value").to_string());
        let code = if is_secret { Code::BadSecret } else { Code::BadValue };
        Problem { keys, code, message, hint: Some(hint) }
    }
}

/// The quoted path of a setting, without list indexes.
fn name(keys: &[String]) -> String {
    quote(&keys.iter().filter(|key| key.parse::<usize>().is_err()).join("."))
}

pub fn nested_fields(schema: Schema<'_>) -> Vec<NestedField> {
    let children = schema.descendants().into_iter().filter(|child| !child.key.ends_with(ANY_ITEM));
    let fields = children.map(|child| NestedField {
        path: child.key,
        kind: child.schema.kind(),
        required: child.required,
        description: child.schema.description().unwrap_or_default(),
    });
    fields.collect()
}
