//! The format number of the stored inputs, and the conversion of earlier formats.

use serde::{Deserialize, Serialize};

use super::AppliedInputs;
use crate::error::Error;

/// The format that this build writes. Raise it when inputs of the current format would no longer parse, or would change
/// their meaning, and convert that format in [`parse`].
const FORMAT_VERSION: u32 = 1;
/// The format of Castrum 0.2.0, which wrote no number.
const UNNUMBERED: u32 = 1;

#[derive(Serialize)]
struct Numbered<'a> {
    format_version: u32,
    #[serde(flatten)]
    inputs: &'a AppliedInputs,
}

/// The part that is the same in every format.
#[derive(Deserialize)]
struct Header {
    format_version: Option<u32>,
}

/// Serializes the inputs with their format number.
pub(super) fn to_json(inputs: &AppliedInputs) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&Numbered { format_version: FORMAT_VERSION, inputs })
}

/// Parses inputs of this format or an earlier one.
pub(super) fn parse(json: &[u8]) -> Result<AppliedInputs, Error> {
    // The parser's message could quote a secret.
    let unparsed = |_| {
        Error::refused("the stored inputs of the last `apply` have an unknown form").hint(
            "use the version of Castrum that ran that command, or run `castrum apply` to store them again",
        )
    };

    let header: Header = serde_json::from_slice(json).map_err(unparsed)?;
    match header.format_version.unwrap_or(UNNUMBERED) {
        FORMAT_VERSION => serde_json::from_slice(json).map_err(unparsed),
        other => Err(Error::refused(format!(
            "a newer version of Castrum stored the inputs of the last `apply` in format {other}; this version reads formats \
             up to {FORMAT_VERSION}"
        ))
        .hint("upgrade Castrum")),
    }
}
