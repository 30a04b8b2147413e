//! The build script of each package that has a program for nodes. It links those programs statically, so that they run on any
//! distribution.
//!
//! Stable Cargo cannot set `crt-static` for one program of a build, and `cargo install --git` ignores `.cargo/config.toml`.
//! Without that feature, rustc asks the linker for shared system libraries. So this script gives the linker a directory in
//! which each of those libraries is a linker script that names the static archive.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;
use std::{env, fs};

/// The parts of glibc that Rust's standard library links.
const GLIBC_LIBRARIES: [&str; 6] = ["c", "dl", "m", "pthread", "rt", "util"];
/// The static replacement of `libgcc_s`. It and glibc need each other, so each archive is in a group with it.
const COMPILER_RUNTIME: &str = "-l:libgcc_eh.a -l:libgcc.a";
/// A linker script that drops the unwind tables, an eighth of the node agent's file. `-C force-unwind-tables=no` has no effect
/// in its profile.
const DISCARD_UNWIND_TABLES: &str =
    "SECTIONS { /DISCARD/ : { *(.eh_frame) *(.eh_frame_hdr) } } INSERT AFTER .text;\n";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=Cargo.toml");

    // Programs for musl are static by default.
    if env::var("CARGO_CFG_TARGET_OS")? != "linux" || env::var("CARGO_CFG_TARGET_ENV")? != "gnu" {
        return Ok(());
    }
    if lacks_static_glibc() {
        println!(
            "cargo::error=the programs for nodes need the static C library `libc.a`; install the package `libc6-dev` on \
             Debian and Ubuntu, or `glibc-static` on Fedora and Rocky Linux"
        );
        return Ok(());
    }

    let dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(dir.join("libgcc_s.so"), format!("GROUP({COMPILER_RUNTIME})\n"))?;
    for name in GLIBC_LIBRARIES {
        fs::write(dir.join(format!("lib{name}.so")), format!("GROUP(-l:lib{name}.a {COMPILER_RUNTIME})\n"))?;
    }

    // As with `crt-static`, only x86-64 gets a position-independent executable.
    let is_x86_64 = env::var("CARGO_CFG_TARGET_ARCH")? == "x86_64";
    let kind: &[&str] = if is_x86_64 { &["-static-pie"] } else { &["-static", "-no-pie"] };

    let package = env::var("CARGO_PKG_NAME")?;
    let programs = match package.as_str() {
        "castrum" => vec!["castrum-agent", "castrum-kube"],
        program => vec![program],
    };
    for program in programs {
        println!("cargo::rustc-link-arg-bin={program}=-L{}", dir.display());
        for option in kind {
            println!("cargo::rustc-link-arg-bin={program}={option}");
        }
    }

    // Only the profile `agent` has this level. It aborts on a panic and has no symbols, so nothing needs to unwind the stack.
    // Without PIE, the C start files refer to the tables.
    if package == "castrum-agent" && env::var("OPT_LEVEL")? == "z" && is_x86_64 {
        let script = dir.join("discard-unwind-tables.ld");
        fs::write(&script, DISCARD_UNWIND_TABLES)?;
        println!("cargo::rustc-link-arg-bin={package}=-T{}", script.display());
    }
    Ok(())
}

/// Finds the missing library at the start of a build. The linker would report it only at the end.
fn lacks_static_glibc() -> bool {
    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let Ok(output) = Command::new(linker).arg("-print-file-name=libc.a").output() else { return false };

    // The compiler prints the bare name of a file that it cannot find.
    output.stdout.trim_ascii() == b"libc.a"
}
