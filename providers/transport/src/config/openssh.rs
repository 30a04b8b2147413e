//! Asks the system's `ssh -G` for a host's settings, if the configuration needs more than pattern matching.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use super::Setting;

/// The system's `ssh` program.
#[derive(Debug, Clone, Default)]
pub(super) struct OpenSsh {
    /// The file to read instead of the user's and the system's configuration.
    file: Option<OsString>,
    /// The output for each argument list, so that a `Match exec` command runs only once per host.
    outputs: Arc<Mutex<BTreeMap<Vec<String>, String>>>,
}

impl OpenSsh {
    pub(super) fn with_file(file: impl Into<OsString>) -> Self {
        Self { file: Some(file.into()), ..Self::default() }
    }

    /// The effective settings for host `name`. The error is the reason why `ssh` failed.
    pub(super) fn settings(
        &self,
        name: &str,
        user: Option<&str>,
        port: Option<u16>,
    ) -> Result<Vec<Setting>, String> {
        let mut arguments = vec!["-GT".to_owned()];
        arguments.extend(user.map(|user| format!("-l{user}")));
        arguments.extend(port.map(|port| format!("-p{port}")));
        arguments.extend(["--".to_owned(), name.to_owned()]);

        let outputs = || self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(text) = outputs().get(&arguments) {
            return Ok(parse_output(text));
        }

        let mut command = Command::new("ssh");
        if let Some(file) = &self.file {
            command.arg("-F").arg(file);
        }
        let output = command
            .args(&arguments)
            .output()
            .map_err(|error| format!("{error}; install OpenSSH's client"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }

        let text = String::from_utf8_lossy(&output.stdout);
        outputs().insert(arguments, text.to_string());
        Ok(parse_output(&text))
    }
}

/// Parses the output of `ssh -G`, which has one `keyword value` per line and no quoting.
fn parse_output(text: &str) -> Vec<Setting> {
    // `ssh` prints its default key files if none is configured. They must not count as configured ones.
    let has_default_keys = ["rsa", "ecdsa", "ecdsa_sk", "ed25519"]
        .iter()
        .all(|kind| text.contains(&format!("\nidentityfile ~/.ssh/id_{kind}\n")));
    text.lines()
        .filter_map(|line| line.split_once(' '))
        .filter(|(keyword, _)| !(has_default_keys && *keyword == "identityfile"))
        .map(|(keyword, value)| {
            let arguments = if keyword.ends_with("knownhostsfile") {
                // A path may contain spaces, so only a space before `/` or `~` separates two paths.
                value.replace(" /", "\n/").replace(" ~", "\n~").lines().map(str::to_owned).collect()
            } else {
                vec![value.to_owned()]
            };
            Setting { conditions: Vec::new(), keyword: keyword.to_owned(), arguments }
        })
        .collect()
}
