//! Checks the direction of the dependencies between the product's crates, and the size of each crate.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

use crate::markdown::{files, read, root};

/// A crate may depend on the crates of its own directory, and of those before it.
const LAYERS: [&str; 4] = ["blueprints", "node-agent", "providers", "installer"];
const MAX_LINES: usize = 20_000;

/// The names of the modules from a crate's root down to one file.
pub(super) type Module = Vec<String>;

/// The directories of the product's crates, relative to the repository.
pub(super) fn product_crates() -> Vec<String> {
    let manifests = LAYERS.iter().flat_map(|layer| files(&root().join(layer), "toml", 3));
    let manifests = manifests.filter(|path| path.ends_with("Cargo.toml"));
    let relative = manifests.map(|path| path.strip_prefix(root()).expect("in the repository").to_owned());
    relative.map(|path| path.parent().expect("a directory").display().to_string()).collect()
}

/// The text of each module file of a crate's library, or else of its program, without the top-level `#[cfg(test)]` items.
pub(super) fn product_code(dir: &str) -> BTreeMap<Module, String> {
    static TEST_ITEM: LazyLock<Regex> = LazyLock::new(|| {
        Regex::new(r"(?ms)^#\[cfg\(test\)\]\n(?:#[^\n]*\n)*(?:[^\n]*;$|.*?^[}\]];?$)").expect("valid")
    });
    static CHILD: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?m)^(?:pub(?:\([^)]*\))? )?mod (\w+);").expect("valid"));

    let source = root().join(dir).join("src");
    let mut code = BTreeMap::new();
    let mut pending = vec![Module::new()];
    while let Some(module) = pending.pop() {
        let candidates = match module.join("/") {
            path if path.is_empty() => ["lib.rs".to_owned(), "main.rs".to_owned()],
            path => [format!("{path}.rs"), format!("{path}/mod.rs")],
        };
        let Some(file) = candidates.iter().map(|name| source.join(name)).find(|file| file.exists()) else {
            continue;
        };

        let text = TEST_ITEM.replace_all(&read(file), "").into_owned();
        for child in CHILD.captures_iter(&text) {
            pending.push([module.as_slice(), &[child[1].to_owned()]].concat());
        }
        code.insert(module, text);
    }
    code
}

fn layer_of(dir: &str) -> usize {
    LAYERS.iter().position(|layer| Path::new(dir).starts_with(layer)).expect("a crate of the product")
}

#[test]
fn crates_depend_only_on_their_own_and_lower_layers() {
    let workspace = read("Cargo.toml");
    let own_crate = Regex::new(r#"(?m)^([\w-]+) = \{.*\bpath = "([^"]+)""#).expect("valid");
    let layers: BTreeMap<String, usize> =
        own_crate.captures_iter(&workspace).map(|found| (found[1].to_owned(), layer_of(&found[2]))).collect();
    assert_eq!(layers.get("castrum-model"), Some(&0));

    let mut upward = Vec::new();
    for dir in product_crates() {
        let manifest = read(format!("{dir}/Cargo.toml"));
        for table in manifest.split("\n[") {
            let (header, entries) = table.split_once('\n').unwrap_or_default();
            if !header.contains("dependencies") || header.contains("dev-dependencies") {
                continue;
            }

            assert!(!entries.contains("path ="), "{dir}: declare each crate in the workspace's dependencies");
            for name in entries.lines().filter_map(|line| line.split(['.', ' ']).next()) {
                if layers.get(name).is_some_and(|layer| *layer > layer_of(&dir)) {
                    upward.push(format!("{dir} depends on {name}"));
                }
            }
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}

#[test]
fn no_crate_has_more_than_20_000_lines() {
    let mut large = Vec::new();
    for dir in product_crates() {
        let code = product_code(&dir);
        let lines = code.values().flat_map(|text| text.lines()).map(str::trim);
        let count = lines.filter(|line| !line.is_empty() && !line.starts_with("//")).count();
        if count > MAX_LINES {
            large.push(format!("{dir} has {count} lines"));
        }
    }
    assert!(large.is_empty(), "{large:#?}");
}
