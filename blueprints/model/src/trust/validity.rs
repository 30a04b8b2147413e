//! From when until when a certificate holds, read from its bytes. Nothing is verified here: it is for showing, and for knowing
//! when another one is due.

use serde::{Deserialize, Serialize};

use crate::names::Timestamp;

/// Below so many days people are warned.
pub const WARNED_DAYS: u64 = 30;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// From when until when a certificate holds, in milliseconds of Unix time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Validity {
    /// It holds from then on.
    pub from: Timestamp,
    /// It does not hold any more after that.
    pub until: Timestamp,
}

/// Whether a certificate has to be seen to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiry {
    /// It holds for long.
    Far,
    /// It ends within [`WARNED_DAYS`].
    Near,
    /// It has ended.
    Past,
}

impl Validity {
    /// Reads it from a certificate in DER (RFC 5280, section 4.1.2.5); `None` if the bytes are no certificate.
    pub fn of_der(der: &[u8]) -> Option<Self> {
        let (certificate, _) = take(der, SEQUENCE)?;
        let (mut body, _) = take(certificate, SEQUENCE)?;
        if let Some((_, rest)) = take(body, VERSION) {
            body = rest;
        }
        // The serial number, the algorithm, and who issued it.
        for tag in [INTEGER, SEQUENCE, SEQUENCE] {
            (_, body) = take(body, tag)?;
        }
        let (times, _) = take(body, SEQUENCE)?;
        let (from, times) = time(times)?;
        let (until, _) = time(times)?;
        Some(Self { from, until })
    }

    /// Whether it has to be seen to.
    pub fn expiry(&self, now: Timestamp) -> Expiry {
        match self.until.0.checked_sub(now.0) {
            None | Some(0) => Expiry::Past,
            Some(left) if left < WARNED_DAYS * DAY_MS => Expiry::Near,
            Some(_) => Expiry::Far,
        }
    }
}

const INTEGER: u8 = 0x02;
const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// The content of the value at the beginning of `der`, if it has this tag, and what comes after it.
fn take(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let rest = der.strip_prefix(&[tag])?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        short @ 0..=0x7f => (usize::from(*short), rest),
        // No certificate has more than 65,535 bytes in a value.
        0x81 => (usize::from(*rest.first()?), &rest[1..]),
        0x82 => (usize::from(u16::from_be_bytes([*rest.first()?, *rest.get(1)?])), &rest[2..]),
        _ => return None,
    };
    rest.split_at_checked(length)
}

fn time(der: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (text, rest, digits) = match take(der, UTC_TIME) {
        Some((text, rest)) => (text, rest, 2),
        None => take(der, GENERALIZED_TIME).map(|(text, rest)| (text, rest, 4))?,
    };
    let text = std::str::from_utf8(text).ok()?.strip_suffix('Z')?;
    let number = |from: usize, to: usize| text.get(from..to)?.parse::<u64>().ok();
    let year = match (number(0, digits)?, digits) {
        (year, 4) => year,
        (year @ 0..50, _) => 2000 + year,
        (year, _) => 1900 + year,
    };
    let part = |index: usize| number(digits + 2 * index, digits + 2 * index + 2);
    let (month, day) = (part(0)?, part(1)?);
    let seconds = part(2)? * 3600 + part(3)? * 60 + part(4)?;
    Some((Timestamp((days(year, month, day)? * 86_400 + seconds) * 1000), rest))
}

/// Days from the first of January 1970; none before.
fn days(year: u64, month: u64, day: u64) -> Option<u64> {
    if !(1970..=9999).contains(&year) || !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    // Years that begin in March, so that the day that some have more is their last.
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    let of_year = year * 365 + year / 4 - year / 100 + year / 400;
    // From the first of March of the year 0 to the first of January 1970.
    (of_year + (153 * month + 2) / 5 + day - 1).checked_sub(719_468)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(tag: u8, content: &[u8]) -> Vec<u8> {
        let length = u8::try_from(content.len()).expect("short");
        let mut der = if length < 0x80 { vec![tag, length] } else { vec![tag, 0x81, length] };
        der.extend(content);
        der
    }

    fn certificate(from: Vec<u8>, until: Vec<u8>) -> Vec<u8> {
        let name = value(SEQUENCE, &[0; 90]);
        let parts = [
            value(VERSION, &[2, 1, 2]),
            value(INTEGER, &[1, 2, 3]),
            value(SEQUENCE, &[6, 1, 1]),
            name,
            value(SEQUENCE, &[from, until].concat()),
        ];
        value(SEQUENCE, &value(SEQUENCE, &parts.concat()))
    }

    #[test]
    fn both_forms_of_time_are_read() {
        let der = certificate(value(UTC_TIME, b"240229235959Z"), value(GENERALIZED_TIME, b"21000301000000Z"));
        let validity = Validity::of_der(&der).expect("a certificate");
        assert_eq!(
            validity,
            Validity { from: Timestamp(1_709_251_199_000), until: Timestamp(4_107_542_400_000) }
        );
        let der = certificate(value(UTC_TIME, b"700101000000Z"), value(UTC_TIME, b"700101000001Z"));
        let validity = Validity::of_der(&der).expect("a certificate");
        assert_eq!((validity.from.0, validity.until.0), (0, 1000));
    }

    #[test]
    fn what_is_no_certificate_has_no_validity_and_does_no_harm() {
        let whole = certificate(value(UTC_TIME, b"240229235959Z"), value(UTC_TIME, b"250229235959Z"));
        for length in 0..whole.len() - 1 {
            assert_eq!(Validity::of_der(&whole[..length]), None, "{length} bytes");
        }
        for wrong in ["241329235959Z", "24022923595", "24022923595\u{fc}Z", "690101000000Z", "-40229235959Z"]
        {
            let der = certificate(value(UTC_TIME, wrong.as_bytes()), value(UTC_TIME, b"250229235959Z"));
            assert_eq!(Validity::of_der(&der), None, "{wrong}");
        }
    }

    #[test]
    fn people_are_warned_a_month_before() {
        let validity = Validity { from: Timestamp(0), until: Timestamp(100 * DAY_MS) };
        let at = |days: u64| validity.expiry(Timestamp(days * DAY_MS));
        assert_eq!([at(70), at(71), at(99), at(100), at(101)], {
            use Expiry::{Far, Near, Past};
            [Far, Near, Near, Past, Past]
        });
    }
}
