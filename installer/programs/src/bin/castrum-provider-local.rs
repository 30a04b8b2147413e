//! The `local` provider executable.

fn main() -> std::process::ExitCode {
    cfg_select! {
        target_os = "linux" => castrum_provider_local::main(),
        _ => castrum_programs::needs_linux(env!("CARGO_BIN_NAME")),
    }
}
