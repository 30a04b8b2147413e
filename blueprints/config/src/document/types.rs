//! The types with which [`fields`](super::fields) describes a blueprint.

use super::formats::StringFormat;

/// The shape of a value.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shape {
    /// A string in the given format.
    Text(StringFormat),
    /// A whole number, with its bounds.
    Integer(u32, u32),
    /// One of a few words.
    Choice(&'static [&'static str]),
    /// A map with fixed keys.
    Record(&'static Record),
    /// A map with user-defined keys.
    Map(Map),
    /// A list.
    List(&'static Shape),
    /// Any value. The provider or the stack validates it.
    Free,
}

/// A map with user-defined keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Map {
    /// The placeholder for a key in paths, such as `NAME` in `groups.NAME`.
    pub(crate) key: &'static str,
    /// The format of the keys.
    pub(crate) key_format: StringFormat,
    /// The values.
    pub(crate) value: &'static Shape,
    /// The minimum number of entries.
    pub(crate) min_entries: usize,
}

/// A map with fixed keys.
#[derive(Debug)]
pub(crate) struct Record {
    /// The record's name for messages, such as `a group`.
    pub(crate) title: &'static str,
    /// The fields, in canonical order.
    pub(crate) fields: &'static [Field],
}

/// One field of a record.
#[derive(Debug)]
pub(crate) struct Field {
    /// Its key.
    pub(crate) key: &'static str,
    /// The field's type.
    pub(crate) shape: Shape,
    /// Whether the field is required, and its default.
    pub(crate) presence: Presence,
    /// The description shown to users.
    pub(crate) description: &'static str,
    /// An example value, as one line of YAML.
    pub(crate) example: &'static str,
}

/// Whether a field is required, and what applies if it is omitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The field is required.
    Required,
    /// The field defaults to this YAML value.
    Default(&'static str),
    /// The field is optional. The text describes the behaviour if it is omitted.
    Optional(&'static str),
}

impl Shape {
    /// Describes the expected value for error messages.
    pub(crate) fn title(&self) -> String {
        match self {
            Self::Text(word) => word.title().to_owned(),
            Self::Integer(min, max) => format!("a whole number from {min} to {max}"),
            Self::Choice([only]) => format!("`{only}`"),
            Self::Choice(words) => format!("one of {}", listed(words)),
            Self::Record(_) | Self::Map(_) => "a map of keys and values".to_owned(),
            Self::List(_) => "a list".to_owned(),
            Self::Free => "any value".to_owned(),
        }
    }

    /// The type in a few words, for `explain`.
    pub(crate) fn kind(&self) -> String {
        match self {
            Self::Text(word) => {
                let title = word.title();
                ["a ", "an ", "the "]
                    .iter()
                    .find_map(|article| title.strip_prefix(article))
                    .unwrap_or(title)
                    .to_owned()
            }
            Self::Integer(..) => "whole number".to_owned(),
            Self::Choice(_) => "word".to_owned(),
            Self::Record(_) => "map".to_owned(),
            Self::Map(map) => format!("map of {} to {}", map.key, map.value.kind()),
            Self::List(item) => format!("list of {}", item.kind()),
            Self::Free => "anything".to_owned(),
        }
    }

    /// Describes the allowed values in one line, if possible.
    pub(crate) fn allowed(&self) -> Option<String> {
        match self {
            Self::Text(word) => Some(word.rule().to_owned()),
            Self::Integer(min, max) => Some(format!("{min} to {max}")),
            Self::Choice(words) => Some(listed(words)),
            Self::List(item) => item.allowed(),
            Self::Map(map) => Some(format!("{}: {}", map.key, map.key_format.rule())),
            Self::Record(_) | Self::Free => None,
        }
    }

    /// Returns the path suffix through lists and maps to the nested record, and that record if there is one.
    pub(crate) fn inner(&self) -> (String, Option<&'static Record>) {
        match self {
            Self::Record(record) => (String::new(), Some(record)),
            Self::Map(map) => {
                let (path, record) = map.value.inner();
                (format!(".{}{path}", map.key), record)
            }
            Self::List(item) => {
                let (path, record) = item.inner();
                (format!("[]{path}"), record)
            }
            _ => (String::new(), None),
        }
    }
}

impl Record {
    /// The field of `key`.
    pub(crate) fn field(&self, key: &str) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.key == key)
    }
}

/// Joins `words` with commas, each in backticks.
pub(crate) fn listed(words: &[&str]) -> String {
    words.iter().map(|word| format!("`{word}`")).collect::<Vec<_>>().join(", ")
}
