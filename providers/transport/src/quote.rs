//! Arguments for a remote command, which is one string that `sh` splits again.

use std::borrow::Cow;

use crate::error::SshError;

/// Quotes `argument` so that a POSIX shell reads it as one unchanged word.
///
/// Fails on a NUL byte. Do not pass secrets as arguments, because every user on the machine can read them;
/// use standard input.
pub fn quote(argument: &str) -> Result<Cow<'_, str>, SshError> {
    if argument.contains('\0') {
        return Err(SshError::Argument);
    }
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    if !argument.is_empty() && argument.chars().all(plain) {
        return Ok(Cow::Borrowed(argument));
    }
    Ok(Cow::Owned(format!("'{}'", argument.replace('\'', r"'\''"))))
}

/// Quotes each argument, and joins them into one command for a remote shell.
pub fn command_line<S: AsRef<str>>(arguments: &[S]) -> Result<String, SshError> {
    let quoted: Result<Vec<_>, _> = arguments.iter().map(|argument| quote(argument.as_ref())).collect();
    Ok(quoted?.join(" "))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;

    use super::*;

    fn read_back_by_sh(arguments: &[String]) -> Vec<u8> {
        let line = command_line(arguments).unwrap();
        let script = format!("for word in {line}; do printf '%s\\0' \"$word\"; done");
        Command::new("sh").args(["-c", &script]).output().unwrap().stdout
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]
        #[test]
        fn a_shell_reads_back_what_was_quoted(arguments in proptest::collection::vec("[^\0]{0,24}", 1..5)) {
            let expected: Vec<u8> = arguments.iter().flat_map(|argument| [argument.as_bytes(), b"\0"].concat()).collect();
            prop_assert_eq!(read_back_by_sh(&arguments), expected);
        }

        #[test]
        fn shell_metacharacters_are_not_interpreted(argument in "[$`\"'\\\\!*?~#&|;<>(){}\n\t -]{0,32}") {
            let expected = [argument.as_bytes(), b"\0"].concat();
            prop_assert_eq!(read_back_by_sh(&[argument]), expected);
        }
    }

    #[test]
    fn arguments_are_quoted_only_where_needed() {
        assert_eq!(command_line(&["ls", "-l", "/opt/a b"]).unwrap(), "ls -l '/opt/a b'");
        assert_eq!(quote("").unwrap(), "''");
    }

    #[test]
    fn argument_with_a_nul_byte_is_refused() {
        assert!(matches!(quote("a\0b"), Err(SshError::Argument)));
    }
}
