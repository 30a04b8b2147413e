//! Parses `ssh_config` files: keywords, quoting, `Host` and `Match` blocks, and `Include`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Block, BlockCondition, Setting};
use crate::error::SshError;
use crate::pattern;

/// How deep `Include` may nest, as in OpenSSH.
const MAX_INCLUDE_DEPTH: usize = 16;

/// Reads files into lines.
pub(super) struct Reader {
    pub(super) home: PathBuf,
    pub(super) lines: Vec<Setting>,
}

impl Reader {
    pub(super) fn file(&mut self, path: &Path, outer: &Arc<Block>, depth: usize) -> Result<(), SshError> {
        match std::fs::read_to_string(path) {
            Ok(text) => self.text(&text, path, outer, depth),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(source) => Err(SshError::File { path: path.to_owned(), source }),
        }
    }

    pub(super) fn text(
        &mut self,
        text: &str,
        path: &Path,
        outer: &Arc<Block>,
        depth: usize,
    ) -> Result<(), SshError> {
        let mut block = outer.clone();
        for (number, line) in text.lines().enumerate() {
            let refuse = |reason: String| SshError::Config {
                location: format!("{}:{}", path.display(), number + 1),
                reason,
            };
            let Some((keyword, words)) = split(line).map_err(refuse)? else { continue };
            match keyword.as_str() {
                "host" => {
                    block = Arc::new(Block { when: BlockCondition::Host(words), outer: Some(outer.clone()) });
                }
                "match" => block = Arc::new(Block { when: criteria(&words), outer: Some(outer.clone()) }),
                "include" if depth >= MAX_INCLUDE_DEPTH => {
                    return Err(refuse("`Include` is nested too deep".to_owned()));
                }
                "include" => self.include(&words, path, &block, depth)?,
                "port" if words.first().is_none_or(|w| w.parse::<u16>().is_err()) => {
                    return Err(refuse("`Port` is not a port number".to_owned()));
                }
                _ => self.lines.push(Setting { block: block.clone(), keyword, words }),
            }
        }
        Ok(())
    }

    fn include(
        &mut self,
        words: &[String],
        from: &Path,
        block: &Arc<Block>,
        depth: usize,
    ) -> Result<(), SshError> {
        for word in words {
            let path = in_home(word, &self.home);
            // As in OpenSSH, a relative path starts at `~/.ssh` or `/etc/ssh`, not at the including file.
            let ssh = self.home.join(".ssh");
            let base = if from.starts_with(&self.home) { ssh.as_path() } else { Path::new("/etc/ssh") };
            let path = if path.is_absolute() { path } else { base.join(path) };
            for file in expand_names(&path) {
                self.file(&file, block, depth + 1)?;
            }
        }
        Ok(())
    }
}

/// Expands wildcards in the last component of `path`. The result is sorted.
fn expand_names(path: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name().and_then(|name| name.to_str())) else {
        return Vec::new();
    };
    if !name.contains(['*', '?']) {
        return vec![path.to_owned()];
    }
    let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries
        .filter(|entry| {
            entry.file_name().to_str().is_some_and(|n| !n.starts_with('.') && pattern::matches(name, n))
        })
        .map(|entry| entry.path())
        .collect();
    files.sort();
    files
}

pub(super) fn in_home(text: &str, home: &Path) -> PathBuf {
    text.strip_prefix("~/").map_or_else(|| PathBuf::from(text), |rest| home.join(rest))
}

/// The criteria of a `Match` line.
fn criteria(words: &[String]) -> BlockCondition {
    let mut list = Vec::new();
    let mut words = words.iter();
    while let Some(criterion) = words.next() {
        let criterion = criterion.to_ascii_lowercase();
        match criterion.as_str() {
            "all" => {}
            "host" | "originalhost" | "user" | "localuser" => {
                let patterns = words.next().map(|w| w.split(',').map(str::to_owned).collect());
                list.push((criterion, patterns.unwrap_or_default()));
            }
            _ => return BlockCondition::Never,
        }
    }
    if list.is_empty() { BlockCondition::Always } else { BlockCondition::Match(list) }
}

/// Splits a line into its keyword and arguments. Returns `None` for a blank line or a comment.
fn split(line: &str) -> Result<Option<(String, Vec<String>)>, String> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let end = line.find(|c: char| c.is_ascii_whitespace() || c == '=').unwrap_or(line.len());
    let (keyword, rest) = line.split_at(end);
    let rest = rest.trim_start();
    let rest = rest.strip_prefix('=').unwrap_or(rest);
    let words = split_words(rest)?;
    if words.is_empty() {
        return Err(format!("`{keyword}` has no value"));
    }
    Ok(Some((keyword.to_ascii_lowercase(), words)))
}

fn split_words(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quoted = false;
    for c in text.chars() {
        match c {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            '#' if !quoted && word.is_none() => break,
            c if c.is_whitespace() && !quoted => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    if quoted {
        return Err("a quotation mark is not closed".to_owned());
    }
    words.extend(word);
    Ok(words)
}
