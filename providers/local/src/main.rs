//! The `local` provider executable.

use std::process::ExitCode;

use castrum_provider::ProviderMetadata;
use castrum_provider_local::{LocalOptions, LocalProvider, maybe_run_node_init, validate};

fn main() -> ExitCode {
    // The provider re-executes this binary to start a node.
    if let Some(code) = maybe_run_node_init() {
        return code;
    }

    let metadata = ProviderMetadata { name: "local", version: env!("CARGO_PKG_VERSION"), validate };
    castrum_provider::run(metadata, async |hello| {
        let by_default = !std::env::var("CASTRUM_LOCAL_OUTBOUND").is_ok_and(|value| value == "0");
        let outbound =
            hello.settings.get("outbound").and_then(serde_json::Value::as_bool).unwrap_or(by_default);
        Ok(LocalProvider::new(
            hello.cluster,
            hello.site,
            LocalOptions { outbound, ..LocalOptions::default() },
        ))
    })
}
