//! The `local` provider executable. The package `castrum` builds it too, so all its code is in the library.

fn main() -> std::process::ExitCode {
    castrum_provider_local::main()
}
