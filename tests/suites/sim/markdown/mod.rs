//! Finds the repository's Markdown files and extracts commands, links and test names from them.

use std::fs;
use std::path::{Path, PathBuf};

/// The root directory of the repository.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace").to_owned()
}

/// Reads a file. A relative path starts at the repository root.
pub fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The sorted paths of the files with `extension` in a directory, down to `depth` levels of subdirectories.
pub fn files(dir: &Path, extension: &str, depth: usize) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("the directory is readable") {
        let path = entry.expect("the entry is readable").path();
        if path.is_dir() && depth > 0 {
            found.extend(files(&path, extension, depth - 1));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The `castrum` command lines in code blocks. Blocks marked as `text` hold output or diagrams.
pub fn commands(text: &str) -> Vec<String> {
    let text = text.replace("\\\n", " ");
    let blocks = text.split("```").skip(1).step_by(2).filter(|block| !block.starts_with("text"));
    let lines = blocks.flat_map(str::lines).map(|line| line.trim().trim_start_matches("$ "));
    let lines = lines.map(|line| line.trim_start_matches("sudo "));
    lines.filter(|line| line.starts_with("castrum ")).map(str::to_owned).collect()
}

/// Splits a command line into words, up to the first shell operator or comment.
pub fn shell_words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    for c in line.replace(" 2>", " >").chars() {
        match (c, quote) {
            (c, Some(open)) if c == open => quote = None,
            ('\'' | '"', None) => quote = Some(c),
            (' ' | '\n', None) => words.push(std::mem::take(&mut word)),
            (';' | '|' | '&' | '<' | '>' | '#', None) => break,
            _ => word.push(c),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// The table rows and list items of the section that starts with `heading`, without table headers.
pub fn entries(text: &str, heading: &str) -> Vec<String> {
    let (_, section) = text.split_once(heading).unwrap_or_else(|| panic!("no heading `{heading}`"));
    let mut entries: Vec<String> = Vec::new();
    for line in section.lines().take_while(|line| !line.starts_with("## ")) {
        let is_numbered = line.split_once(". ").is_some_and(|(number, _)| number.parse::<u8>().is_ok());
        if line.starts_with('|') && line.chars().all(|c| "|-: ".contains(c)) {
            entries.pop();
        } else if line.starts_with('|') || line.starts_with("- ") || is_numbered {
            entries.push(line.to_owned());
        } else if line.starts_with(' ')
            && let Some(entry) = entries.last_mut()
        {
            entry.push_str(line);
        }
    }
    entries
}

/// The inline code spans.
pub fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2))
}

/// The targets of relative links, without fragments.
pub fn links(text: &str) -> Vec<&str> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next());
    targets.filter(|target| !target.is_empty() && !target.contains("://")).collect()
}

/// The file and function of each test that is named as `path/file.rs::test`.
pub fn named_tests(text: &str) -> Vec<(&str, &str)> {
    code_spans(text).filter(|span| span.contains(".rs::")).filter_map(|span| span.split_once("::")).collect()
}

/// Whether `source` defines the test: with a test attribute, or in the table of a custom test harness.
pub fn defines_test(source: &str, name: &str) -> bool {
    let has_attribute = source.split_once(&format!("fn {name}(")).is_some_and(|(before, _)| {
        let mut attributes = before.lines().rev().map(str::trim).take_while(|line| *line != "}");
        attributes.any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
    });
    has_attribute || source.split_whitespace().collect::<String>().contains(&format!("(\"{name}\",{name}"))
}
