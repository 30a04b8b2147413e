//! Reads a certificate's validity period, for display and renewal. Does not verify the certificate.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use x509_parser::time::ASN1Time;

use crate::names::Timestamp;

/// Certificates are backdated, so that a machine with a slow clock can still connect.
pub const BACKDATED_SECONDS: u64 = 24 * 60 * 60;
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const LONGEST_WARNING_MS: u64 = 365 * DAY_MS;

/// The validity period of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Validity {
    pub from: Timestamp,
    pub until: Timestamp,
}

/// How close a certificate is to expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiry {
    Valid,
    /// The certificate expires within a year, and has used over half of its lifetime.
    ExpiringSoon,
    Expired,
}

impl Validity {
    /// Reads the period from a DER certificate (RFC 5280, section 4.1.2.5); `None` if the bytes are not a
    /// certificate.
    pub fn from_der(der: &[u8]) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let millis = |time: ASN1Time| Some(Timestamp(u64::try_from(time.timestamp()).ok()? * 1000));
        let validity = certificate.validity();
        Some(Self { from: millis(validity.not_before)?, until: millis(validity.not_after)? })
    }

    /// When Castrum issued the certificate.
    pub fn issued(&self) -> Timestamp {
        self.from.plus(BACKDATED_SECONDS * 1000)
    }

    pub fn lifetime_ms(&self) -> u64 {
        self.until.since(self.issued())
    }

    pub fn expiry(&self, now: Timestamp) -> Expiry {
        let warning_ms = (self.lifetime_ms() / 2).min(LONGEST_WARNING_MS);
        match self.until.0.checked_sub(now.0) {
            None | Some(0) => Expiry::Expired,
            Some(left) if left < warning_ms => Expiry::ExpiringSoon,
            Some(_) => Expiry::Valid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTEGER: u8 = 0x02;
    const BIT_STRING: u8 = 0x03;
    const UTC_TIME: u8 = 0x17;
    const GENERALIZED_TIME: u8 = 0x18;
    const SEQUENCE: u8 = 0x30;
    const VERSION: u8 = 0xa0;

    fn value(tag: u8, content: &[u8]) -> Vec<u8> {
        let length = u8::try_from(content.len()).expect("short");
        let mut der = if length < 0x80 { vec![tag, length] } else { vec![tag, 0x81, length] };
        der.extend(content);
        der
    }

    fn certificate(from: Vec<u8>, until: Vec<u8>) -> Vec<u8> {
        let ed25519 = value(SEQUENCE, &[6, 3, 43, 101, 112]);
        let algorithm_and_bits = [ed25519.clone(), value(BIT_STRING, &[0; 33])].concat();
        let parts = [
            value(VERSION, &[2, 1, 2]),
            value(INTEGER, &[1, 2, 3]),
            ed25519,
            value(SEQUENCE, &[]),
            value(SEQUENCE, &[from, until].concat()),
            value(SEQUENCE, &[]),
            value(SEQUENCE, &algorithm_and_bits),
        ];
        value(SEQUENCE, &[value(SEQUENCE, &parts.concat()), algorithm_and_bits].concat())
    }

    #[test]
    fn parses_utc_time_and_generalized_time() {
        let der = certificate(value(UTC_TIME, b"240229235959Z"), value(GENERALIZED_TIME, b"21000301000000Z"));
        let validity = Validity::from_der(&der).expect("a certificate");
        assert_eq!(
            validity,
            Validity { from: Timestamp(1_709_251_199_000), until: Timestamp(4_107_542_400_000) }
        );
        let der = certificate(value(UTC_TIME, b"700101000000Z"), value(UTC_TIME, b"700101000001Z"));
        let validity = Validity::from_der(&der).expect("a certificate");
        assert_eq!((validity.from.0, validity.until.0), (0, 1000));
    }

    #[test]
    fn malformed_certificates_have_no_validity_period() {
        let complete = certificate(value(UTC_TIME, b"240229235959Z"), value(UTC_TIME, b"250229235959Z"));
        for length in 0..complete.len() - 1 {
            assert_eq!(Validity::from_der(&complete[..length]), None, "{length} bytes");
        }
        for wrong in ["241329235959Z", "24022923595", "24022923595\u{fc}Z", "690101000000Z", "-40229235959Z"]
        {
            let der = certificate(value(UTC_TIME, wrong.as_bytes()), value(UTC_TIME, b"250229235959Z"));
            assert_eq!(Validity::from_der(&der), None, "{wrong}");
        }
    }

    #[test]
    fn expiry_warning_starts_at_half_of_the_lifetime_and_at_most_a_year_ahead() {
        let ca = Validity { from: Timestamp(0), until: Timestamp(3650 * DAY_MS) };
        assert_eq!(ca.expiry(Timestamp(3285 * DAY_MS)), Expiry::Valid);
        assert_eq!(ca.expiry(Timestamp(3286 * DAY_MS)), Expiry::ExpiringSoon);

        let validity = Validity { from: Timestamp(0), until: Timestamp(100 * DAY_MS) };
        let at = |days: u64| validity.expiry(Timestamp(days * DAY_MS));
        assert_eq!([at(50), at(51), at(99), at(100), at(101)], {
            use Expiry::{Expired, ExpiringSoon, Valid};
            [Valid, ExpiringSoon, ExpiringSoon, Expired, Expired]
        });
    }
}
