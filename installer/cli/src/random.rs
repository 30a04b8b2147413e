//! Random keys.

use castrum_project::error::Error;
use ring::rand::{self, SystemRandom};

/// 128 random bits, as hexadecimal digits.
pub(crate) fn random_key() -> Result<String, Error> {
    let random = rand::generate::<[u8; 16]>(&SystemRandom::new());
    let random = random.map_err(|_| Error::other("the system's random number generator failed"))?;
    Ok(format!("{:032x}", u128::from_be_bytes(random.expose())))
}
