//! The entry point of the executable.

use std::process::ExitCode;

use castrum_provider::{ProviderMetadata, settings};

use crate::{LocalOptions, LocalProvider, SiteSettings, maybe_run_node_init, validate};

pub fn main() -> ExitCode {
    // The provider re-executes this binary to start a node.
    if let Some(code) = maybe_run_node_init() {
        return code;
    }

    let metadata = ProviderMetadata { name: "local", version: env!("CARGO_PKG_VERSION"), validate };
    castrum_provider::run(metadata, async |hello| {
        let site: SiteSettings = settings::parse("the site", &hello.settings)?;
        let by_default = !std::env::var("CASTRUM_LOCAL_OUTBOUND").is_ok_and(|value| value == "0");
        let options =
            LocalOptions { outbound: site.outbound.unwrap_or(by_default), ..LocalOptions::default() };
        Ok(LocalProvider::new(hello.cluster, hello.site, options))
    })
}
