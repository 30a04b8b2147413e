//! The program with the controllers of the Kubernetes stack.

fn main() -> std::process::ExitCode {
    cfg_select! {
        target_os = "linux" => castrum_kube::main(),
        _ => castrum_programs::needs_linux(env!("CARGO_BIN_NAME")),
    }
}
