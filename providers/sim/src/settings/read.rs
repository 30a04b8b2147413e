//! Reads settings key by key. Collects every problem with its path, and suggests corrections for unknown
//! keys.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use castrum_model::diagnostic::did_you_mean;
use castrum_model::settings::SettingProblem;
use serde_json::Value;

use super::Range;

/// Reads one map of settings and remembers which keys it knows.
pub(super) struct Reader<'a> {
    path: String,
    values: BTreeMap<&'a str, &'a Value>,
    known: Vec<&'static str>,
    problems: &'a RefCell<Vec<SettingProblem>>,
}

impl<'a> Reader<'a> {
    pub(super) fn top(
        settings: &'a BTreeMap<String, Value>,
        problems: &'a RefCell<Vec<SettingProblem>>,
    ) -> Self {
        let values = settings.iter().map(|(key, value)| (key.as_str(), value)).collect();
        Self { path: "settings".to_owned(), values, known: Vec::new(), problems }
    }

    /// Reports a problem with this map.
    pub(super) fn report_map(&self, text: &str) {
        self.report(&self.path, text);
    }

    fn report_key(&self, key: &str, text: &str) {
        self.report(&format!("{}.{key}", self.path), text);
    }

    fn report(&self, path: &str, text: &str) {
        self.problems.borrow_mut().push(SettingProblem {
            path: path.split('.').skip(1).map(str::to_owned).collect(),
            message: format!("{path}: {text}"),
            hint: None,
        });
    }

    /// Removes and returns the value of `key`, and marks the key as known.
    pub(super) fn take(&mut self, key: &'static str) -> Option<&'a Value> {
        self.known.push(key);
        self.values.remove(key)
    }

    /// Reports every remaining key as unknown.
    pub(super) fn report_unknown_keys(&mut self) {
        for key in std::mem::take(&mut self.values).into_keys() {
            let hint = did_you_mean(key, self.known.iter().copied());
            let hint = hint.map_or_else(String::new, |hint| format!("; {hint}"));
            self.report_key(key, &format!("there is no such setting{hint}"));
        }
    }

    fn read<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        parse: impl Fn(&Value) -> Option<T>,
    ) -> Option<T> {
        let value = self.take(key)?;
        let read = parse(value);
        if read.is_none() {
            self.report_key(key, &format!("expected {expected}, found `{value}`"));
        }
        read
    }

    pub(super) fn integer(&mut self, key: &'static str) -> Option<u64> {
        self.read(key, "a whole number", Value::as_u64)
    }

    pub(super) fn flag(&mut self, key: &'static str) -> Option<bool> {
        self.read(key, "`true` or `false`", Value::as_bool)
    }

    pub(super) fn text(&mut self, key: &'static str) -> Option<String> {
        self.read(key, "a string", |value| value.as_str().map(str::to_owned))
    }

    pub(super) fn positive(&mut self, key: &'static str) -> Option<f64> {
        self.read(key, "a number greater than 0", |value| value.as_f64().filter(|n| *n > 0.0))
    }

    pub(super) fn probability(&mut self, key: &'static str) -> Option<f64> {
        self.read(key, "a number from 0 to 1", |v| v.as_f64().filter(|n| (0.0..=1.0).contains(n)))
    }

    pub(super) fn range(&mut self, key: &'static str) -> Option<Range> {
        self.read(key, "milliseconds or `[min, max]`", range)
    }

    /// The range at `key`; `None` if the key is missing or holds a map.
    pub(super) fn range_if_flat(&mut self, key: &'static str) -> Option<Range> {
        if self.values.get(key).is_none_or(|value| value.is_object()) {
            return None;
        }
        self.range(key)
    }

    pub(super) fn list<T: FromStr + Ord>(&mut self, key: &'static str) -> BTreeSet<T> {
        let parse = |value: &Value| {
            let items = value.as_array()?;
            items.iter().map(|item| item.as_str()?.parse().ok()).collect::<Option<BTreeSet<T>>>()
        };
        self.read(key, "a list of names", parse).unwrap_or_default()
    }

    /// A reader for the map at `key`.
    pub(super) fn nested(&mut self, key: &'static str) -> Option<Self> {
        let value = self.take(key)?;
        let Some(map) = value.as_object() else {
            self.report_key(key, &format!("expected a map, found `{value}`"));
            return None;
        };
        let values = map.iter().map(|(key, value)| (key.as_str(), value)).collect();
        let path = format!("{}.{key}", self.path);
        Some(Self { path, values, known: Vec::new(), problems: self.problems })
    }

    /// A reader for each entry of the map at `key`, with the entry's parsed name.
    pub(super) fn named<T: FromStr + Ord>(&mut self, key: &'static str) -> Vec<(T, Self)> {
        let Some(parent) = self.nested(key) else { return Vec::new() };
        let mut all = Vec::new();
        for (name, value) in &parent.values {
            match (name.parse(), value.as_object()) {
                (Ok(parsed), Some(map)) => {
                    let values = map.iter().map(|(key, value)| (key.as_str(), value)).collect();
                    let path = format!("{}.{name}", parent.path);
                    all.push((parsed, Self { path, values, known: Vec::new(), problems: self.problems }));
                }
                (Err(_), _) => parent.report_key(name, "not a valid name"),
                (_, None) => parent.report_key(name, &format!("expected a map, found `{value}`")),
            }
        }
        all
    }
}

fn range(value: &Value) -> Option<Range> {
    if let Some(millis) = value.as_u64() {
        return Some(Range::exactly(millis));
    }
    match value.as_array()?.as_slice() {
        [low, high] => {
            let (low, high) = (low.as_u64()?, high.as_u64()?);
            (low <= high).then_some(Range { low, high })
        }
        _ => None,
    }
}
