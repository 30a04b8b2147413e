//! The format number of a bundle's index, and the conversion of earlier formats.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The format that this build writes. Raise it when an index of the current format would no longer parse, and convert that
/// format in [`parse`].
const FORMAT_VERSION: u64 = 1;
/// The format of Castrum 0.2.0, which wrote no number.
const UNNUMBERED: u64 = 1;

#[derive(Serialize)]
struct Numbered<'a, T> {
    format_version: u64,
    #[serde(flatten)]
    index: &'a T,
}

/// Serializes an index with its format number.
pub(super) fn to_text(index: &impl Serialize) -> serde_json::Result<String> {
    serde_json::to_string_pretty(&Numbered { format_version: FORMAT_VERSION, index })
}

/// Parses an index of this format or an earlier one. The error for any other has the kind [`io::ErrorKind::Unsupported`].
pub(super) fn parse<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    let unsupported = |reason: String| io::Error::new(io::ErrorKind::Unsupported, reason);
    let unparsed = |error: serde_json::Error| unsupported(format!("its index has an unknown form: {error}"));

    let mut fields: Map<String, Value> = serde_json::from_slice(text).map_err(unparsed)?;
    let number = fields.remove("format_version").unwrap_or(UNNUMBERED.into());
    match serde_json::from_value(number).map_err(unparsed)? {
        FORMAT_VERSION => serde_json::from_value(fields.into()).map_err(unparsed),
        other => Err(unsupported(format!(
            "it has format {other}, and this version reads formats up to {FORMAT_VERSION}"
        ))),
    }
}
