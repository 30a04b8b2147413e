//! Passes a release's values to Helm so that its templates see them unchanged.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use crate::Error;

/// Helm reads each number of a values file as a float, which a template prints with an exponent from here on.
const FIRST_WITH_EXPONENT: u64 = 1_000_000;
/// Helm's limit on the keys in the path of a `--set`.
const MAX_DEPTH: usize = 30;
/// Half of what macOS allows for all arguments of a program.
const MAX_FLAG_BYTES: usize = 512 << 10;

/// The values as JSON. Helm reads it as YAML, which refuses these characters or takes them for line breaks.
pub(crate) fn document(values: &Map<String, Value>) -> String {
    let mut document = String::new();
    for c in json!(values).to_string().chars() {
        if matches!(c, '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}') {
            let _ = write!(document, "\\u{:04x}", u32::from(c));
        } else {
            document.push(c);
        }
    }
    document
}

/// Whether Helm gets `value` in an argument, which the machine's other users can read.
pub fn is_large_integer(value: &Value) -> bool {
    value.as_i64().is_some_and(|number| number.unsigned_abs() >= FIRST_WITH_EXPONENT)
}

/// Flags that set each large whole number again, because `--set` keeps it an integer. No flag shows one of the `secrets`.
pub(super) fn integer_flags(values: &Map<String, Value>, secrets: &[String]) -> Result<Vec<String>, Error> {
    let mut collector = Collector { secrets, path: Vec::new(), flags: Vec::new(), bytes: 0 };
    collector.map(values)?;
    Ok(collector.flags)
}

struct Collector<'a> {
    secrets: &'a [String],
    /// The steps to the current value, each as `.KEY` or `[INDEX]`.
    path: Vec<String>,
    flags: Vec<String>,
    bytes: usize,
}

impl Collector<'_> {
    fn map(&mut self, map: &Map<String, Value>) -> Result<(), Error> {
        // A path cannot have an empty key.
        for (key, value) in map.iter().filter(|(key, _)| !key.is_empty()) {
            let escaped = ['\\', '.', ',', '=', '[']
                .iter()
                .fold(key.clone(), |key, c| key.replace(*c, &format!("\\{c}")));
            self.child(format!(".{escaped}"), value)?;
        }
        Ok(())
    }

    fn child(&mut self, step: String, value: &Value) -> Result<(), Error> {
        if self.path.len() >= MAX_DEPTH {
            return Ok(());
        }

        self.path.push(step);
        match value {
            Value::Object(map) => self.map(map)?,
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.child(format!("[{index}]"), item)?;
                }
            }
            _ => self.scalar(value)?,
        }
        self.path.pop();
        Ok(())
    }

    fn scalar(&mut self, value: &Value) -> Result<(), Error> {
        if !is_large_integer(value) || self.secrets.contains(&value.to_string()) {
            return Ok(());
        }

        let flag = format!("--set={}={value}", &self.path.concat()[1..]);
        self.bytes += flag.len();
        if self.bytes > MAX_FLAG_BYTES {
            let limit = MAX_FLAG_BYTES >> 10;
            let message =
                format!("the paths of the values with seven or more digits exceed the limit of {limit} KiB");
            return Err(Error::other(message).hint("put these numbers in quotes"));
        }
        self.flags.push(flag);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_integers_are_set_again_unless_they_are_secret() {
        let values = json!({
            "a.b": [1, { "c=d": 1_234_567_890_123_456_789_i64 }],
            "pin": 12_345_678,
            "size": -1_000_000,
            "small": [999_999, 1e9, "1000000"],
        });
        assert_eq!(
            integer_flags(values.as_object().unwrap(), &["12345678".to_owned()]).unwrap(),
            [r"--set=a\.b[1].c\=d=1234567890123456789", "--set=size=-1000000"]
        );
    }

    #[test]
    fn characters_that_yaml_would_change_are_escaped() {
        let values = json!({ "a": "\u{85} \u{2028} \u{1f600}" });
        assert_eq!(document(values.as_object().unwrap()), "{\"a\":\"\\u0085 \\u2028 \u{1f600}\"}");
    }
}
