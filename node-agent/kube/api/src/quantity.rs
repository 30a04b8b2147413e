//! The amounts in API objects, such as `500m` or `1.5Gi`.

/// Converts a quantity to thousandths, rounded down. `None` if it is negative or malformed.
pub fn parse_millis(quantity: &str) -> Option<u64> {
    let suffix = quantity.trim_start_matches(|char: char| char.is_ascii_digit() || char == '.');
    let number = quantity.strip_suffix(suffix)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;

    let power_of = |suffixes: &[&str]| {
        (0..).zip(suffixes).find_map(|(power, known)| (*known == suffix).then_some(power))
    };
    let factor = if let Some(power) = power_of(&["m", "", "k", "M", "G", "T", "P", "E"]) {
        1000_u128.pow(power)
    } else if let Some(power) = power_of(&["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]) {
        1000 * 1024_u128.pow(power)
    } else {
        10_u128.saturating_pow(suffix.strip_prefix(['e', 'E'])?.parse().ok()?).saturating_mul(1000)
    };
    Some((digits.saturating_mul(factor) / divisor).try_into().unwrap_or(u64::MAX))
}

pub fn parse_bytes(quantity: &str) -> Option<u64> {
    Some(parse_millis(quantity)? / 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_an_amount_are_equal() {
        assert_eq!(["1.5Gi", "1536Mi", "1610612736"].map(parse_bytes), [Some(3 << 29); 3]);
        assert_eq!(["2k", "2e3", "2000000m", ".002M"].map(parse_millis), [Some(2_000_000); 4]);
        assert_eq!(["", "Gi", "-1", "1.2.3", "1GB"].map(parse_millis), [None; 5]);
    }
}
