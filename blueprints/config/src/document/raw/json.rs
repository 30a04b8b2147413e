//! Converts nodes to JSON. Each function returns `None` if the node contains unsupported YAML.

use serde_json::{Number, Value};
use serde_saphyr::granit_parser::ScalarStyle;

use crate::document::scalar::ScalarValue;
use crate::document::tree::{Kind, Node};
use crate::spelling::helm_scalar;

/// Reads unquoted scalars as YAML 1.2 does.
pub(crate) fn value(node: &Node) -> Option<Value> {
    convert(node, |text| {
        Some(match ScalarValue::from_plain(text) {
            ScalarValue::Null => Value::Null,
            ScalarValue::Bool(value) => value.into(),
            ScalarValue::Integer(value) => value.into(),
            ScalarValue::Unsigned(value) => value.into(),
            ScalarValue::Float(value) => Number::from_f64(value)?.into(),
            ScalarValue::Text => text.into(),
        })
    })
}

/// Reads unquoted scalars as in a values file.
pub(crate) fn chart_value(node: &Node) -> Option<Value> {
    convert(node, |text| {
        let is_null = ScalarValue::from_plain(text) == ScalarValue::Null;
        Some(if is_null { Value::Null } else { helm_scalar(text).unwrap_or_else(|| text.into()) })
    })
}

/// Reads every scalar as text.
pub(crate) fn spelling(node: &Node) -> Option<Value> {
    convert(node, |text| Some(text.into()))
}

fn convert(node: &Node, read_unquoted: fn(&str) -> Option<Value>) -> Option<Value> {
    match &node.kind {
        Kind::Alias(_) | Kind::Rejected => None,
        Kind::List(items, _) => items.iter().map(|item| convert(item, read_unquoted)).collect(),
        Kind::Map(entries, _) => {
            entries.iter().map(|entry| Some((&*entry.key, convert(&entry.value, read_unquoted)?))).collect()
        }
        Kind::Scalar(text, ScalarStyle::Plain { .. }) => read_unquoted(text),
        Kind::Scalar(text, _) => Some(Value::String(text.to_string())),
    }
}
