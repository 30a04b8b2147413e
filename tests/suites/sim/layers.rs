//! Checks that imports run one way.

mod crates;
mod cycles;

use crate::markdown::{files, read, root};

/// Each module of the engine may import only those before it.
const LAYERS: [&str; 18] = [
    "text",
    "installation",
    "cancel",
    "client",
    "notifier",
    "script",
    "fleet",
    "reconcile",
    "pin",
    "error",
    "files",
    "project",
    "access",
    "software",
    "offline_bundle",
    "backup",
    "change",
    "ops",
];

#[test]
fn engine_modules_import_only_lower_layers() {
    let source = root().join("installer/engine/src");
    let mut upward = Vec::new();
    for path in files(&source, "rs", usize::MAX) {
        let name = path.strip_prefix(&source).expect("a file of the engine").display().to_string();
        if name == "lib.rs" {
            continue;
        }
        let layer = LAYERS.iter().position(|layer| name.split(['/', '.']).next() == Some(layer));
        let layer = layer.unwrap_or_else(|| panic!("add the module of {name} to `LAYERS`"));

        let mut forbidden: Vec<_> =
            LAYERS[layer + 1..].iter().map(|higher| format!("crate::{higher}::")).collect();
        if name.starts_with("ops/") {
            forbidden.extend(["crate::ops::", "super::super::"].map(str::to_owned));
        }
        // In `ops/NOUN/`, `super` reaches the other operations of that noun. One level deeper, it stays within an operation.
        if name.starts_with("ops/") && name.matches('/').count() <= 2 {
            for sibling in files(path.parent().expect("a directory"), "rs", usize::MAX) {
                forbidden.push(format!("super::{}", sibling.file_stem().expect("a name").display()));
            }
        }
        for line in read(&path).lines().filter(|line| !line.trim_start().starts_with("//")) {
            if forbidden.iter().any(|import| line.contains(import)) {
                upward.push(format!("{name}: {line}"));
            }
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}
