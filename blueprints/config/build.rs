//! Lists the files of the built-in stack and of the example stack, so that `src/stacks.rs` can embed them.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "the library does no I/O, but its build script must"
)]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(env::var("OUT_DIR")?);
    for (dir, list) in [("../stacks", "stack_files.rs"), ("../examples/stack", "example_files.rs")] {
        println!("cargo::rerun-if-changed={dir}");
        let mut entries = Vec::new();
        list_files(Path::new(dir), "", &mut entries)?;
        entries.sort();
        fs::write(out.join(list), format!("&[\n{}]\n", entries.concat()))?;
    }
    Ok(())
}

/// Adds a `(path, content)` expression for each file below `dir`, except hidden files.
fn list_files(dir: &Path, prefix: &str, entries: &mut Vec<String>) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') {
            continue;
        }
        let path = format!("{prefix}{name}");
        if entry.file_type()?.is_dir() {
            list_files(&entry.path(), &format!("{path}/"), entries)?;
        } else {
            let source = entry.path().display().to_string();
            let file = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/\", {source:?})");
            entries.push(format!("({path:?}, include_str!({file})),\n"));
        }
    }
    Ok(())
}
