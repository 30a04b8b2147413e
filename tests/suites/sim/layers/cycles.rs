//! Checks that no more than four files of a crate import each other.
//!
//! The check reads text. A file imports another if a `use` or a path leads there from `crate`, `super`, `self` or a child
//! module. A `mod` line is no import. Neither is a parent's `pub use` of a child's item, even if the parent uses that item;
//! a path through such a re-export leads to the child. A method call is no import of the file that has its `impl`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::crates::{Module, product_code, product_crates};

const MAX_FILES: usize = 4;

type Graph = BTreeMap<Module, BTreeSet<Module>>;
/// For a module and a name that it re-exports, the path of the item from that module.
type Exports = BTreeMap<(Module, String), Vec<String>>;

/// The paths of a `use` tree such as `a::{b, c::d}`.
fn expand(tree: &str) -> Vec<Vec<String>> {
    static TOKEN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"(?-u:\b)as \w+|\w+|[{},*]").expect("valid"));

    let mut paths = Vec::new();
    let mut path = Vec::new();
    let mut prefix_lengths = vec![0];
    for token in TOKEN.find_iter(tree).map(|token| token.as_str()).chain([","]) {
        match token {
            "{" => prefix_lengths.push(path.len()),
            "," | "}" => {
                if prefix_lengths.last().is_some_and(|length| path.len() > *length) {
                    paths.push(path.clone());
                }
                if token == "}" {
                    prefix_lengths.pop();
                }
                path.truncate(prefix_lengths.last().copied().unwrap_or_default());
            }
            alias if alias.starts_with("as ") => {}
            name => path.push(name.to_owned()),
        }
    }
    paths
}

fn child(parent: &[String], name: &str) -> Module {
    [parent, &[name.to_owned()]].concat()
}

/// The file to which `path` leads from the module `at`.
fn resolve(mut at: Module, path: &[String], code: &BTreeMap<Module, String>, exports: &Exports) -> Module {
    for name in path.iter().filter(|name| *name != "self") {
        match name.as_str() {
            "crate" => at.clear(),
            "super" => at.truncate(at.len().saturating_sub(1)),
            _ if code.contains_key(&child(&at, name)) => at.push(name.clone()),
            _ => {
                let Some(exported) = exports.get(&(at.clone(), name.clone())) else { break };
                return resolve(at, exported, code, exports);
            }
        }
    }
    at
}

fn imports(code: &BTreeMap<Module, String>) -> Graph {
    // Comments, strings, characters and the scope of a `pub`.
    let noise = r##"(?s)//[^\n]*|(?-u:\b)r#".*?"#|(?-u:\b)r"[^"]*"|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'|(?-u:\b)(pub)\([^)]*\)"##;
    let noise = Regex::new(noise).expect("valid");
    let mention = Regex::new(r"(pub )?(?-u:\b)use ([^;]+);|(?-u:\b)(\w+(?:::\w+)+)").expect("valid");

    let mut exports = Exports::new();
    let mut mentions = Vec::new();
    for (module, text) in code {
        for found in mention.captures_iter(&noise.replace_all(text, "$1")) {
            let tree = found.get(2).or_else(|| found.get(3)).expect("a tree or a path");
            for path in expand(tree.as_str()) {
                let first = path.iter().find(|name| *name != "self").map_or("", String::as_str);
                let is_of_child = code.contains_key(&child(module, first));
                if is_of_child && found.get(1).is_some() {
                    exports.insert((module.clone(), path[path.len() - 1].clone()), path);
                } else if is_of_child || ["crate", "super"].contains(&first) {
                    mentions.push((module, path));
                }
            }
        }
    }

    let mut graph = Graph::new();
    for (module, path) in mentions {
        graph.entry(module.clone()).or_default().insert(resolve(module.clone(), &path, code, &exports));
    }
    graph
}

fn reachable<'a>(graph: &'a Graph, start: &'a Module) -> BTreeSet<&'a Module> {
    let mut seen = BTreeSet::from([start]);
    let mut pending = vec![start];
    while let Some(module) = pending.pop() {
        pending.extend(graph.get(module).into_iter().flatten().filter(|next| seen.insert(*next)));
    }
    seen
}

/// The largest strongly connected set of files.
fn largest_cycle(code: &BTreeMap<Module, String>) -> Vec<String> {
    let graph = imports(code);
    let reached: BTreeMap<_, _> = code.keys().map(|module| (module, reachable(&graph, module))).collect();
    let cycles = reached.iter().map(|(module, others)| {
        let members = others.iter().filter(|other| reached[**other].contains(module));
        members.map(|member| member.join("/")).collect::<Vec<_>>()
    });
    cycles.max_by_key(Vec::len).unwrap_or_default()
}

#[test]
fn no_import_cycle_has_more_than_four_files() {
    let mut large = Vec::new();
    for dir in product_crates() {
        let cycle = largest_cycle(&product_code(&dir));
        if cycle.len() > MAX_FILES {
            large.push(format!("{dir}: {}", cycle.join(", ")));
        }
    }
    assert!(large.is_empty(), "move the items that these files share into a file of their own: {large:#?}");
}

#[test]
fn a_cycle_is_found_through_trees_paths_and_re_exports() {
    let files = [
        ("", "pub(crate) use c::C;"),
        ("a", "use crate::{b::{self, B}, d::D};"),
        ("b", "fn b() -> super::C {}"),
        ("c", "use crate::a::A as _;"),
        ("d", "// use crate::a::A;"),
    ];
    let code =
        files.map(|(name, text)| (name.split_terminator('/').map(str::to_owned).collect(), text.to_owned()));
    assert_eq!(largest_cycle(&code.into()), ["a", "b", "c"]);
}
