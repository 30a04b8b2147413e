//! The `metal` provider executable. Installs nodes on physical servers through their BMCs.
//!
//! [`rack`] decides what to do with a host, from its record in [`store`]. [`install`] then boots the imager through
//! [`bmc`], and [`boot_server`] serves it.

mod bmc;
mod boot_server;
mod disks;
mod dnsmasq;
mod http;
mod install;
mod media;
mod netplan;
mod provider;
mod rack;
mod settings;
mod store;
mod validate;

use std::process::ExitCode;

use castrum_provider::ProviderMetadata;
use ring::rand::{SecureRandom as _, SystemRandom};

fn main() -> ExitCode {
    let info =
        ProviderMetadata { name: "metal", version: env!("CARGO_PKG_VERSION"), validate: validate::validate };
    castrum_provider::run(info, |hello| async { provider::MetalProvider::open(hello) })
}

/// Runs blocking work outside the async runtime's threads.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("the work does not panic")
}

fn random_hex<const BYTES: usize>() -> String {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("the system has a random number generator");
    castrum_model::names::hex(&bytes)
}
