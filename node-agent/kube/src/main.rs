//! The program with the controllers of the Kubernetes stack. The package `castrum` builds it too, so all its code is in the library.

fn main() -> std::process::ExitCode {
    castrum_kube::main()
}
