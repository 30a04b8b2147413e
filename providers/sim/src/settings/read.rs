//! Reads typed values from settings that match the schema. A value of another type counts as omitted.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde_json::Value;

use super::Range;

/// One map of settings.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(pub(super) &'a Value);

impl Reader<'_> {
    pub(super) fn integer<T: TryFrom<u64>>(self, key: &str) -> Option<T> {
        self.0[key].as_u64()?.try_into().ok()
    }

    pub(super) fn flag(self, key: &str) -> bool {
        self.0[key] == true
    }

    pub(super) fn text(self, key: &str) -> Option<String> {
        self.0[key].as_str().map(str::to_owned)
    }

    pub(super) fn number(self, key: &str) -> Option<f64> {
        self.0[key].as_f64()
    }

    /// Reads a number of milliseconds, or a list of two bounds.
    pub(super) fn range(self, key: &str) -> Option<Range> {
        let value = &self.0[key];
        value.as_u64().map(Range::exactly).or_else(|| {
            let one = value[0].as_u64()?;
            let other = value[1].as_u64()?;
            Some(Range::between(one.min(other), one.max(other)))
        })
    }

    pub(super) fn list<T: FromStr + Ord>(self, key: &str) -> BTreeSet<T> {
        self.0[key].as_array().into_iter().flatten().filter_map(|item| item.as_str()?.parse().ok()).collect()
    }

    /// The map at `key`, which is empty if the key is omitted.
    pub(super) fn nested(self, key: &str) -> Self {
        Self(&self.0[key])
    }

    /// Reads the map at `key`, whose keys are names and whose values are maps that `read` parses.
    pub(super) fn named<K: FromStr + Ord, T>(
        self,
        key: &str,
        read: impl Fn(Self) -> Option<T>,
    ) -> BTreeMap<K, T> {
        let entries = self.0[key].as_object().into_iter().flatten();
        entries.filter_map(|(name, value)| Some((name.parse().ok()?, read(Self(value))?))).collect()
    }
}
