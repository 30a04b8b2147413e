//! Derives RSA keys from a seed, so that they are rotated, recovered and restored like its other keys.
//!
//! Each prime is the first one above a derived number. No library's generator is used, because its result for the same
//! random bytes may change with any release.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::{Mutex, PoisonError};

use castrum_model::names::Digest;
use castrum_pki::Seed;
use crypto_primes::hazmat::SmallFactorsSieve;
use crypto_primes::{Flavor, is_prime};
use rsa::{BoxedUint, PrivateKey};
use zeroize::Zeroizing;

const PRIME_BITS: NonZeroU32 = NonZeroU32::new(1024).expect("not zero");
const PUBLIC_EXPONENT: u32 = 65537;

/// The keys that this process has derived, by seed and label. The search for primes is too slow for every manifest.
static DERIVED: Mutex<BTreeMap<(Digest, String), PrivateKey>> = Mutex::new(BTreeMap::new());

/// Derives the key of 2048 bits for `label`.
pub(super) fn derive_rsa_key(seed: &Seed, label: &str) -> PrivateKey {
    let mut derived = DERIVED.lock().unwrap_or_else(PoisonError::into_inner);
    derived.entry((seed.id(), label.to_owned())).or_insert_with(|| search(seed, label)).clone()
}

fn search(seed: &Seed, label: &str) -> PrivateKey {
    // One in 2^15 pairs of primes does not work with the exponent.
    let attempt = |attempt: u8| {
        let [p, q] = ["p", "q"].map(|name| derive_prime(seed, &format!("{label} {attempt} {name}")));
        PrivateKey::from_p_q(p?, q?, BoxedUint::from(PUBLIC_EXPONENT)).ok()
    };
    (0..=u8::MAX).find_map(attempt).expect("one of 256 pairs of primes is a valid key")
}

fn derive_prime(seed: &Seed, label: &str) -> Option<BoxedUint> {
    let mut bytes = Zeroizing::new([0; PRIME_BITS.get() as usize / 8]);
    for (index, block) in bytes.chunks_mut(32).enumerate() {
        block.copy_from_slice(&*seed.derive(&format!("{label} {index}")));
    }
    // With the two highest bits set, the product of two primes has its full length.
    bytes[0] |= 0b1100_0000;

    let start = BoxedUint::from_be_slice(&*bytes, PRIME_BITS.get()).ok()?;
    SmallFactorsSieve::new(start, PRIME_BITS, false).ok()?.find(|number| is_prime(Flavor::Any, number))
}
