//! Parses `ssh_config` files: keywords, quoting, `Host` and `Match` blocks, and `Include`.

use std::path::{Path, PathBuf};

use itertools::Itertools;

use super::{ClientConfig, Condition, Setting};
use crate::error::{SshError, read_if_exists};
use crate::pattern;

/// How deep `Include` may nest, as in OpenSSH.
const MAX_INCLUDE_DEPTH: usize = 16;

impl ClientConfig {
    /// Appends the lines of the file `path`, which apply only if the `outer` conditions hold. `depth` counts `Include`s.
    pub(super) fn add_text(
        &mut self,
        text: &str,
        path: &Path,
        outer: &[Condition],
        depth: usize,
    ) -> Result<(), SshError> {
        let mut conditions = outer.to_vec();
        for (number, line) in text.lines().enumerate() {
            let location = || format!("{}:{}", path.display(), number + 1);
            let invalid = |reason: String| SshError::Config { location: location(), reason };
            let Some((keyword, arguments)) = split_line(line).map_err(invalid)? else { continue };

            match keyword.as_str() {
                "host" => {
                    let host = Condition { criterion: "alias".to_owned(), patterns: arguments };
                    conditions = [outer, &[host]].concat();
                }
                "match" => match match_conditions(&arguments) {
                    Some(inner) => conditions = [outer, &inner].concat(),
                    None => self.needs_openssh = Some(location()),
                },
                "canonicalizehostname" if arguments != ["no"] => self.needs_openssh = Some(location()),
                "include" if arguments.iter().any(|path| !is_simple_include(path)) => {
                    self.needs_openssh = Some(location());
                }
                "include" if depth >= MAX_INCLUDE_DEPTH => {
                    return Err(invalid("`Include` is nested too deep".to_owned()));
                }
                "include" => {
                    // As in OpenSSH, a relative path starts at `~/.ssh` or `/etc/ssh`, not at the including file.
                    let base =
                        if path.starts_with(&self.home) { self.home.join(".ssh") } else { "/etc/ssh".into() };
                    for argument in &arguments {
                        for file in expand_wildcards(&base.join(expand_home(argument, &self.home))) {
                            self.add_text(&read_if_exists(&file)?, &file, &conditions, depth + 1)?;
                        }
                    }
                }
                "port" if arguments.first().is_none_or(|port| port.parse::<u16>().is_err()) => {
                    return Err(invalid("`Port` is not a port number".to_owned()));
                }
                _ => self.lines.push(Setting { conditions: conditions.clone(), keyword, arguments }),
            }
        }
        Ok(())
    }
}

/// Whether `path` has no tokens, variables or character classes, and wildcards only in its last component.
fn is_simple_include(path: &str) -> bool {
    let directory = path.rsplit_once('/').map_or("", |(directory, _)| directory);
    !path.contains(['%', '$', '[']) && !directory.contains(['*', '?'])
}

/// Expands wildcards in the last component of `path`. The result is sorted.
fn expand_wildcards(path: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return Vec::new();
    };
    if !name.contains(['*', '?']) {
        return vec![path.to_owned()];
    }
    let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
    let is_match = |file: &str| !file.starts_with('.') && pattern::matches(name, file);
    let matching = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_match));
    matching.map(|entry| entry.path()).sorted().collect()
}

pub(super) fn expand_home(text: &str, home: &Path) -> PathBuf {
    text.strip_prefix("~/").map_or_else(|| PathBuf::from(text), |rest| home.join(rest))
}

/// Parses the arguments of a `Match` line. Returns `None` if only OpenSSH can evaluate a criterion.
fn match_conditions(arguments: &[String]) -> Option<Vec<Condition>> {
    let mut conditions = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(criterion) = arguments.next() {
        let criterion = criterion.to_ascii_lowercase();
        match criterion.as_str() {
            "all" => {}
            "host" | "originalhost" | "user" | "localuser" => {
                let patterns = arguments.next().map(|list| list.split(',').map(str::to_owned).collect());
                conditions.push(Condition { criterion, patterns: patterns.unwrap_or_default() });
            }
            _ => return None,
        }
    }
    Some(conditions)
}

/// Splits a line into its keyword and arguments. Returns `None` for a blank line or a comment.
fn split_line(line: &str) -> Result<Option<(String, Vec<String>)>, String> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let end = line.find(|c: char| c.is_ascii_whitespace() || c == '=').unwrap_or(line.len());
    let (keyword, rest) = line.split_at(end);
    let rest = rest.trim_start();
    let rest = rest.trim_prefix('=');
    let rest = rest.trim_start();
    // The shell parses a command, so its quotes and spaces are kept.
    let is_command = keyword.to_ascii_lowercase().ends_with("command") && !rest.is_empty();
    let arguments = if is_command { vec![rest.to_owned()] } else { split_arguments(rest)? };
    if arguments.is_empty() {
        return Err(format!("`{keyword}` has no value"));
    }
    Ok(Some((keyword.to_ascii_lowercase(), arguments)))
}

fn split_arguments(text: &str) -> Result<Vec<String>, String> {
    let mut arguments = Vec::new();
    let mut argument: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars().peekable();

    while let Some(c) = chars.next() {
        let quoted = quote.is_some();
        match c {
            '\\' => {
                let escaped = chars.next_if(|&next| "\\\"'".contains(next) || (next == ' ' && !quoted));
                argument.get_or_insert_default().push(escaped.unwrap_or(c));
            }
            '"' | '\'' if !quoted => {
                quote = Some(c);
                argument.get_or_insert_default();
            }
            c if quote == Some(c) => quote = None,
            '#' if argument.is_none() => break,
            c if c.is_whitespace() && !quoted => arguments.extend(argument.take()),
            c => argument.get_or_insert_default().push(c),
        }
    }

    if quote.is_some() {
        return Err("a quotation mark is not closed".to_owned());
    }
    arguments.extend(argument);
    Ok(arguments)
}
