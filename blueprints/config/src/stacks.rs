//! The built-in stacks, embedded in the binary.

use crate::stack::StackFiles;

/// The path, relative to `blueprints/stacks`, and the content of every file that `build.rs` found there.
const FILES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/stack_files.rs"));

/// The names of the built-in stacks. The first is the default.
pub const NAMES: [&str; 1] = ["kubernetes"];

/// Returns the files of the built-in stack `name`, or `None` if there is no such stack.
pub fn files(name: &str) -> Option<StackFiles> {
    let file = |(path, text): &(&str, &str)| {
        Some((path.strip_prefix(name)?.strip_prefix('/')?.to_owned(), (*text).to_owned()))
    };
    NAMES.contains(&name).then(|| FILES.iter().filter_map(file).collect())
}

/// Returns the files of `blueprints/examples/stack`. That stack is not built in: a blueprint selects it by its path.
pub fn example() -> StackFiles {
    let files: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/example_files.rs"));
    files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect()
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::stack::Stack;

    #[test]
    fn every_built_in_stack_is_valid() {
        for name in NAMES {
            let stack = Stack::read(&files(name).expect("a stack")).expect("valid");
            assert_eq!(stack.name, name);
            assert_eq!(stack.waves.values().min(), Some(&1));
        }
    }

    #[test]
    fn a_group_directory_does_not_change_a_component() {
        let mut files = example();
        let web = files.remove("web/component.yaml").expect("a component");
        files.insert("apps/web/component.yaml".to_owned(), web);

        let flat = Stack::read(&example()).expect("valid");
        assert_eq!(Stack::read(&files).expect("valid").components, flat.components);
    }

    #[test]
    fn a_second_component_of_one_name_and_a_nested_group_are_refused() {
        let findings_with = |path: &str| {
            let mut files = example();
            files.insert(path.to_owned(), files["web/component.yaml"].clone());
            Stack::read(&files).expect_err("invalid").findings
        };

        assert_eq!(
            findings_with("apps/web/component.yaml"),
            ["web/component.yaml: `apps/web/component.yaml` also defines `web`; remove one definition"]
        );
        assert!(findings_with("a/b/site/component.yaml")[0].contains("nested too deeply"));
    }
}
