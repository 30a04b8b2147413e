//! Makes the operating system's errors readable.
//!
//! Many arrive as text, from a provider's process or a node, so they are recognized by the suffix that Rust gives them.

use std::io::{self, ErrorKind};

use castrum_project::error::Error;

const OPENING: &str = " (os error ";

/// Removes each `(os error N)`, which only repeats the words before it.
pub fn without_codes(text: &str) -> String {
    let mut parts = text.split(OPENING);
    let first = parts.next().unwrap_or_default();
    let others =
        parts.map(|part| part.trim_start_matches(char::is_numeric)).map(|part| part.trim_prefix(')'));
    std::iter::once(first).chain(others).collect()
}

/// Adds a next step to a file system error that has none.
pub fn with_hint(error: Error) -> Error {
    if !error.hints.is_empty() {
        return error;
    }
    let hint = error.lines().into_iter().find_map(hint_for);
    error.with_hints(hint.map(str::to_owned))
}

fn hint_for(message: &str) -> Option<&'static str> {
    let (code, _) = message.split_once(OPENING)?.1.split_once(')')?;
    Some(match io::Error::from_raw_os_error(code.parse().ok()?).kind() {
        ErrorKind::NotFound => "check the spelling of the path, and the current directory",
        ErrorKind::IsADirectory => "name a file, not a directory",
        ErrorKind::NotADirectory | ErrorKind::AlreadyExists => {
            "a file is in the way; move it, or choose another path"
        }
        ErrorKind::PermissionDenied => {
            "check the owner and permissions, or run the command as a user who has access"
        }
        ErrorKind::ReadOnlyFilesystem => "choose a path on a writable file system",
        ErrorKind::StorageFull => "free up disk space, then run the command again",
        _ => return None,
    })
}
