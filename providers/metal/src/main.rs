//! The `metal` provider executable. Installs nodes on physical servers through their BMCs.
//!
//! [`rack`] decides what to do with a host, from its record in [`store`]. [`install`] then boots the imager through
//! [`bmc`], and [`boot_server`] serves it.

mod blocking;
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
mod random;
mod settings;
mod store;
mod validate;

use std::process::ExitCode;

use castrum_provider::ProviderMetadata;

fn main() -> ExitCode {
    let info =
        ProviderMetadata { name: "metal", version: env!("CARGO_PKG_VERSION"), validate: validate::validate };
    castrum_provider::run(info, |hello| async { provider::MetalProvider::open(hello) })
}
