//! Reads settings key by key. Collects every problem with its path, and suggests corrections for unknown
//! keys.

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
    problems: &'a mut Vec<SettingProblem>,
}

impl<'a> Reader<'a> {
    /// Reads a site's settings with `read`, and returns the result with all problems.
    pub(super) fn read_settings<T>(
        settings: &BTreeMap<String, Value>,
        read: impl FnOnce(&mut Reader<'_>) -> T,
    ) -> (T, Vec<SettingProblem>) {
        let values = settings.iter().map(|(key, value)| (key.as_str(), value)).collect();
        let (path, mut problems) = ("settings".to_owned(), Vec::new());
        (Reader { path, values, known: Vec::new(), problems: &mut problems }.finish(read), problems)
    }

    /// Calls `read`, then reports every key that `read` did not take as unknown.
    fn finish<T>(mut self, read: impl FnOnce(&mut Reader<'_>) -> T) -> T {
        let result = read(&mut self);
        for key in std::mem::take(&mut self.values).into_keys() {
            let hint = did_you_mean(key, self.known.iter().copied());
            let hint = hint.map_or_else(String::new, |hint| format!("; {hint}"));
            self.report_key(key, &format!("there is no such setting{hint}"));
        }
        result
    }

    /// Reports a problem with this map as a whole.
    pub(super) fn report_map(&mut self, text: &str) {
        self.problems.push(problem(&self.path, text));
    }

    fn report_key(&mut self, key: &str, text: &str) {
        self.problems.push(problem(&format!("{}.{key}", self.path), text));
    }

    /// Removes and returns the value of `key`, and marks the key as known.
    pub(super) fn take(&mut self, key: &'static str) -> Option<&'a Value> {
        self.known.push(key);
        self.values.remove(key)
    }

    fn read<T>(&mut self, key: &'static str, expected: &str, parse: fn(&Value) -> Option<T>) -> Option<T> {
        let value = self.take(key)?;
        let read = parse(value);
        if read.is_none() {
            self.report_key(key, &format!("expected {expected}, found `{value}`"));
        }
        read
    }

    pub(super) fn integer<T: TryFrom<u64>>(&mut self, key: &'static str) -> Option<T> {
        self.read(key, "a whole number", Value::as_u64)?.try_into().ok()
    }

    pub(super) fn flag(&mut self, key: &'static str) -> bool {
        self.read(key, "`true` or `false`", Value::as_bool).unwrap_or(false)
    }

    pub(super) fn text(&mut self, key: &'static str) -> Option<String> {
        self.read(key, "a string", |value| value.as_str().map(str::to_owned))
    }

    pub(super) fn positive(&mut self, key: &'static str) -> Option<f64> {
        self.read(key, "a number greater than 0", |value| value.as_f64().filter(|n| *n > 0.0))
    }

    pub(super) fn probability(&mut self, key: &'static str) -> f64 {
        self.read(key, "a number from 0 to 1", |v| v.as_f64().filter(|n| (0.0..=1.0).contains(n)))
            .unwrap_or(0.0)
    }

    pub(super) fn range(&mut self, key: &'static str) -> Option<Range> {
        self.read(key, "milliseconds or `[min, max]`", range)
    }

    pub(super) fn is_map(&self, key: &str) -> bool {
        self.values.get(key).is_some_and(|value| value.is_object())
    }

    pub(super) fn list<T: FromStr + Ord>(&mut self, key: &'static str) -> BTreeSet<T> {
        let parse =
            |value: &Value| value.as_array()?.iter().map(|item| item.as_str()?.parse().ok()).collect();
        self.read(key, "a list of names", parse).unwrap_or_default()
    }

    /// Reads the map at `key` with `read`.
    pub(super) fn nested<T>(
        &mut self,
        key: &'static str,
        read: impl FnOnce(&mut Reader<'_>) -> T,
    ) -> Option<T> {
        let value = self.take(key)?;
        self.read_map(key, value, read)
    }

    /// Reads the map at `key`, whose keys are names and whose values are maps that `read` parses.
    pub(super) fn named<K: FromStr + Ord, T>(
        &mut self,
        key: &'static str,
        read: impl Fn(&mut Reader<'_>) -> Option<T>,
    ) -> BTreeMap<K, T> {
        let mut entries = BTreeMap::new();
        self.nested(key, |map| {
            for (name, value) in std::mem::take(&mut map.values) {
                match name.parse::<K>() {
                    Ok(parsed) => {
                        entries.extend(Some(parsed).zip(map.read_map(name, value, &read).flatten()));
                    }
                    Err(_) => map.report_key(name, "not a valid name"),
                }
            }
        });
        entries
    }

    fn read_map<T>(
        &mut self,
        key: &str,
        value: &Value,
        read: impl FnOnce(&mut Reader<'_>) -> T,
    ) -> Option<T> {
        let Some(map) = value.as_object() else {
            self.report_key(key, &format!("expected a map, found `{value}`"));
            return None;
        };
        let values = map.iter().map(|(key, value)| (key.as_str(), value)).collect();
        let path = format!("{}.{key}", self.path);
        Some(Reader { path, values, known: Vec::new(), problems: self.problems }.finish(read))
    }
}

fn problem(path: &str, text: &str) -> SettingProblem {
    let keys = path.split('.').skip(1).map(str::to_owned).collect();
    SettingProblem { path: keys, message: format!("{path}: {text}"), hint: None }
}

fn range(value: &Value) -> Option<Range> {
    if let Some(millis) = value.as_u64() {
        return Some(Range::exactly(millis));
    }
    let [low, high] = value.as_array()?.as_slice() else { return None };
    Some(Range::between(low.as_u64()?, high.as_u64()?)).filter(|range| range.low <= range.high)
}
