//! The `castrum` executable, which provisions and operates a cluster from a blueprint.

use std::process::ExitCode;

fn main() -> ExitCode {
    // The `local` provider re-executes this binary to start a node. Such a process never gets past this call.
    if let Some(code) = castrum_provider_local::maybe_run_node_init() {
        return code;
    }
    castrum::main()
}
