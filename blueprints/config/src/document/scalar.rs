//! Resolves the type of a YAML scalar according to the core schema (YAML 1.2.2, section 10.3).

/// The resolved type and value of a scalar.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ScalarValue {
    Null,
    Bool(bool),
    Integer(i64),
    /// An integer that exceeds `i64`.
    Unsigned(u64),
    /// Any other number, including infinity and NaN.
    Float(f64),
    Text,
}

impl ScalarValue {
    /// Resolves an unquoted scalar.
    pub(crate) fn from_plain(text: &str) -> Self {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => return Self::Null,
            "true" | "True" | "TRUE" => return Self::Bool(true),
            "false" | "False" | "FALSE" => return Self::Bool(false),
            _ => {}
        }
        let may_be_number = |b: u8| b.is_ascii_digit() || matches!(b, b'+' | b'-' | b'.');
        if !text.bytes().next().is_some_and(may_be_number) || text.len() > 400 {
            return Self::Text;
        }
        integer(text).or_else(|| float(text)).unwrap_or(Self::Text)
    }

    /// Describes the type for error messages.
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Null => "nothing",
            Self::Bool(_) => "a boolean",
            Self::Integer(_) | Self::Unsigned(_) | Self::Float(_) => "a number",
            Self::Text => "text",
        }
    }
}

fn integer(text: &str) -> Option<ScalarValue> {
    let unsigned = |prefix: &str, radix: u32| {
        let digits = text.strip_prefix(prefix).filter(|digits| digits.chars().all(|c| c.is_digit(radix)))?;
        u64::from_str_radix(digits, radix).ok()
    };
    if let Some(value) = unsigned("0x", 16).or_else(|| unsigned("0o", 8)) {
        return Some(i64::try_from(value).map_or(ScalarValue::Unsigned(value), ScalarValue::Integer));
    }
    let signed = text.parse().ok().map(ScalarValue::Integer);
    signed.or_else(|| text.parse().ok().map(ScalarValue::Unsigned))
}

fn float(text: &str) -> Option<ScalarValue> {
    let (sign, body) = match text.as_bytes()[0] {
        b'-' => (-1.0, &text[1..]),
        b'+' => (1.0, &text[1..]),
        _ => (1.0, text),
    };
    match body {
        ".inf" | ".Inf" | ".INF" => return Some(ScalarValue::Float(sign * f64::INFINITY)),
        ".nan" | ".NaN" | ".NAN" if body == text => return Some(ScalarValue::Float(f64::NAN)),
        _ => {}
    }
    // Require a digit first: Rust would also parse `inf` and `nan`, which are text in YAML.
    if !body.trim_prefix('.').starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    // The abbreviated hash `123e4567` is text.
    body.parse::<f64>().ok().filter(|value| value.is_finite()).map(|value| ScalarValue::Float(sign * value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_scalars_follow_the_core_schema() {
        let cases = [
            ("", ScalarValue::Null),
            ("~", ScalarValue::Null),
            ("True", ScalarValue::Bool(true)),
            ("yes", ScalarValue::Text),
            ("12", ScalarValue::Integer(12)),
            ("-12", ScalarValue::Integer(-12)),
            ("+7", ScalarValue::Integer(7)),
            ("0x1F", ScalarValue::Integer(31)),
            ("0o17", ScalarValue::Integer(15)),
            ("18446744073709551615", ScalarValue::Unsigned(u64::MAX)),
            ("1.5e3", ScalarValue::Float(1500.0)),
            (".5", ScalarValue::Float(0.5)),
            ("-.inf", ScalarValue::Float(f64::NEG_INFINITY)),
            ("1_000", ScalarValue::Text),
            ("4GiB", ScalarValue::Text),
            ("10.0.0.1", ScalarValue::Text),
            ("-", ScalarValue::Text),
            (".", ScalarValue::Text),
            ("1e", ScalarValue::Text),
            ("123e4567", ScalarValue::Text),
        ];
        for (text, meaning) in cases {
            assert_eq!(ScalarValue::from_plain(text), meaning, "{text}");
        }
        assert!(matches!(ScalarValue::from_plain(".nan"), ScalarValue::Float(value) if value.is_nan()));
    }
}
