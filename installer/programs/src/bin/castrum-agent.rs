//! The node agent.

fn main() -> std::process::ExitCode {
    cfg_select! {
        target_os = "linux" => castrum_agent::main(),
        _ => castrum_programs::needs_linux(env!("CARGO_BIN_NAME")),
    }
}
