//! Bounds the work of a JSON Schema validator before it runs, because it cannot be interrupted.
//!
//! A schema of a few lines can take years, if each of its definitions refers to the next one twice. The estimate follows every
//! applicator of <https://json-schema.org/draft/2020-12/json-schema-core#section-10> and of the earlier drafts.

use serde_json::Value;

/// A step applies one schema to one value, or visits one entry of the values.
const MAX_STEPS: usize = 200_000;
const MAX_DEPTH: usize = 200;
/// Keywords that apply a schema, or a list of schemas, to the same value.
const IN_PLACE: [&str; 7] = ["allOf", "anyOf", "oneOf", "not", "if", "then", "else"];
/// Keywords that apply a map of schemas to the same value.
const IN_PLACE_MAPS: [&str; 2] = ["dependencies", "dependentSchemas"];
const FOR_ENTRIES: [&str; 3] = ["additionalProperties", "propertyNames", "unevaluatedProperties"];
const UNEVALUATED: [&str; 2] = ["unevaluatedItems", "unevaluatedProperties"];
const FOR_ITEMS: [&str; 5] = ["additionalItems", "contains", "items", "prefixItems", "unevaluatedItems"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unbounded {
    TooCostly,
    /// The schema has a reference that is not a JSON pointer into the same document.
    UnknownReference,
}

/// Succeeds if `schema` can be compiled quickly.
pub(crate) fn check_compilation(schema: &Value) -> Result<(), Unbounded> {
    Estimate::new(schema).compile(schema)
}

/// Succeeds if `value` can be validated against `schema` quickly.
pub(crate) fn check(schema: &Value, value: &Value) -> Result<(), Unbounded> {
    Estimate::new(schema).visit(schema, value, 0)
}

fn has_unevaluated(schema: &Value) -> bool {
    UNEVALUATED.iter().any(|key| schema.get(key).is_some())
}

/// Whether a part of the schema has an identifier, at which its own pointers would start.
fn has_base(schema: &Value) -> bool {
    let mut identifiers = ["$id", "id"].iter().filter_map(|key| schema.get(key)?.as_str());
    identifiers.any(|identifier| !identifier.starts_with('#')) || children(schema).any(has_base)
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let entries = value.as_object().into_iter().flat_map(|map| map.values());
    entries.chain(value.as_array().into_iter().flatten())
}

struct Estimate<'a> {
    root: &'a Value,
    has_inner_base: bool,
    steps: usize,
}

impl<'a> Estimate<'a> {
    fn new(root: &'a Value) -> Self {
        Self { root, has_inner_base: children(root).any(has_base), steps: 0 }
    }

    /// The compiler shares the target of a reference, except for the [`UNEVALUATED`] keywords. For those, it expands the
    /// applicators, even if no value will reach them.
    fn compile(&mut self, part: &'a Value) -> Result<(), Unbounded> {
        if has_unevaluated(part) {
            self.visit(part, &Value::Null, 0)?;
        }
        children(part).try_for_each(|child| self.compile(child))
    }

    fn visit(&mut self, schema: &'a Value, value: &Value, depth: usize) -> Result<(), Unbounded> {
        self.steps += 1;
        if self.steps > MAX_STEPS || depth > MAX_DEPTH {
            return Err(Unbounded::TooCostly);
        }

        // The validator finds the unevaluated parts by applying the other keywords again.
        for _ in 0..=u8::from(has_unevaluated(schema)) {
            let in_place = listed(schema, &IN_PLACE).chain(mapped(schema, &IN_PLACE_MAPS));
            for inner in in_place.chain(self.target(schema)?) {
                self.visit(inner, value, depth + 1)?;
            }
            self.visit_children(schema, value, depth + 1)?;
        }
        Ok(())
    }

    fn visit_children(&mut self, schema: &'a Value, value: &Value, depth: usize) -> Result<(), Unbounded> {
        for (key, child) in value.as_object().into_iter().flatten() {
            self.steps += 1;
            let general = listed(schema, &FOR_ENTRIES).chain(mapped(schema, &["patternProperties"]));
            for inner in general.chain(schema["properties"].get(key)) {
                self.visit(inner, child, depth)?;
            }
        }
        for child in value.as_array().into_iter().flatten() {
            self.steps += 1;
            for inner in listed(schema, &FOR_ITEMS) {
                self.visit(inner, child, depth)?;
            }
        }
        Ok(())
    }

    fn target(&self, schema: &Value) -> Result<Option<&'a Value>, Unbounded> {
        if ["$dynamicRef", "$recursiveRef"].iter().any(|key| schema.get(key).is_some()) {
            return Err(Unbounded::UnknownReference);
        }
        let Some(reference) = schema.get("$ref") else { return Ok(None) };
        let pointer = reference.as_str().and_then(|text| text.strip_prefix('#'));
        let pointer = pointer.filter(|text| !text.contains('%') && !self.has_inner_base);
        pointer.and_then(|pointer| self.root.pointer(pointer)).map(Some).ok_or(Unbounded::UnknownReference)
    }
}

fn listed<'a>(schema: &'a Value, keywords: &[&str]) -> impl Iterator<Item = &'a Value> {
    let values = keywords.iter().filter_map(|keyword| schema.get(keyword));
    values.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice))
}

fn mapped<'a>(schema: &'a Value, keywords: &[&str]) -> impl Iterator<Item = &'a Value> {
    keywords.iter().filter_map(|keyword| schema.get(keyword)?.as_object()).flat_map(|map| map.values())
}
