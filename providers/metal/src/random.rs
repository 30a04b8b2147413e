//! Random names and tokens.

use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) fn random_hex<const BYTES: usize>() -> String {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("the system has a random number generator");
    castrum_model::names::hex(&bytes)
}
