//! The `libvirt` provider executable. Runs the nodes of one site as virtual machines on one or more hypervisors.
//!
//! The provider keeps no state of its own. Domains and networks carry a [`record::Record`] in their metadata, and
//! volumes are identified by their [`names`].

mod console;
mod domain;
mod error;
mod hypervisor;
mod image;
mod lock;
mod machine;
mod names;
mod network;
mod observe;
mod provider;
mod record;
mod settings;
mod site;
mod volume;

use std::process::ExitCode;

use castrum_provider::ProviderMetadata;

fn main() -> ExitCode {
    // By default, libvirt also prints each error that it returns.
    virt::error::clear_error_callback();
    let info = ProviderMetadata {
        name: "libvirt",
        version: env!("CARGO_PKG_VERSION"),
        validate: settings::validate,
    };
    castrum_provider::run(info, |hello| std::future::ready(provider::LibvirtProvider::open(&hello)))
}
