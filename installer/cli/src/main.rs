//! The `castrum` executable, which provisions and operates a cluster from a blueprint.

use std::io::{self, Write as _};
use std::process::ExitCode;

use castrum_software::post_render;

/// Planning a large cluster makes millions of small allocations, on which glibc's allocator spends a quarter of the time.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if std::env::args_os().skip(1).eq([post_render::COMMAND]) {
        return filter_for_helm();
    }
    castrum::main()
}

fn filter_for_helm() -> ExitCode {
    let filter = || io::stdout().write_all(post_render::filter(io::stdin())?.as_bytes());
    if let Err(error) = filter() {
        let _ = writeln!(io::stderr(), "{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
