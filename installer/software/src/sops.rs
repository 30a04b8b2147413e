//! Decrypts files with the user's [`sops`](https://getsops.io/docs/) program, which finds the keys by itself.
//!
//! SOPS encrypts each value of a file, and leaves the keys readable. So blueprints and charts keep the ciphertexts, and only
//! the commands that render a chart need a key. The plaintext reaches Helm in a file without a name, which Linux keeps in memory.
//! On macOS, that file is in the temporary directory, and its content can reach the disk.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::process::{Command, Output};

use castrum_config::spelling::MAX_EXACT_INTEGER;
use castrum_planner::diff::scalars;
use castrum_state::text::clean;
use serde_json::Value;

use crate::chart::{documents, parse_document};
use crate::{Error, process, secrets};

const CIPHERTEXT_PREFIX: &str = "ENC[AES256_GCM,data:";
const METADATA_KEY: &str = "sops";
const MAX_ERROR_LINES: usize = 12;

/// Whether SOPS verifies the message authentication code of the whole file. It authenticates each value in any case.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mac {
    Verify,
    Ignore,
}

pub fn has_ciphertext(text: &str) -> bool {
    text.contains(CIPHERTEXT_PREFIX)
}

/// The encrypted scalars of `value`, at any depth.
pub fn ciphertexts(value: &Value) -> Vec<String> {
    scalars(value).into_iter().filter(|text| text.starts_with(CIPHERTEXT_PREFIX)).collect()
}

pub fn is_encrypted(document: &Value) -> bool {
    document[METADATA_KEY]["mac"].as_str().is_some_and(has_ciphertext)
}

/// Gives an encrypted document the structure of its plaintext.
pub fn remove_metadata(document: &mut Value) {
    if let Some(map) = document.as_object_mut() {
        map.remove(METADATA_KEY);
    }
    remove_comments(document);
}

/// SOPS turns a comment in a list into an item.
fn remove_comments(value: &mut Value) {
    let is_comment = |text: &str| has_ciphertext(text) && text.ends_with(",type:comment]");
    match value {
        Value::Array(items) => {
            items.retain(|item| !item.as_str().is_some_and(is_comment));
            items.iter_mut().for_each(remove_comments);
        }
        Value::Object(map) => map.values_mut().for_each(remove_comments),
        _ => {}
    }
}

/// The plaintext of each ciphertext in the files that were decrypted so far.
#[derive(Default)]
pub struct Plaintexts {
    known: BTreeMap<String, Value>,
    source: Source,
}

#[derive(Default, PartialEq, Eq)]
enum Source {
    #[default]
    Sops,
    Placeholders,
    /// No further plaintext becomes known.
    Stored,
}

impl Plaintexts {
    /// Never runs `sops`, and takes a placeholder for the plaintext of each ciphertext.
    pub fn placeholders() -> Self {
        Self { source: Source::Placeholders, ..Self::default() }
    }

    /// Never runs `sops`, and knows only the result of an earlier [`Self::into_known`].
    pub fn stored(known: BTreeMap<String, Value>) -> Self {
        Self { known, source: Source::Stored }
    }

    /// The plaintexts, by ciphertext.
    pub fn into_known(self) -> BTreeMap<String, Value> {
        self.known
    }

    /// Returns the decrypted documents of a YAML or JSON file. Fails if `sops` is missing, has no key, or finds the file altered.
    pub fn decrypt(&mut self, name: &str, text: &str, mac: Mac) -> Result<Vec<Value>, Error> {
        let mut encrypted = parse(name, text)?;
        encrypted.iter_mut().for_each(remove_metadata);

        if self.source == Source::Placeholders {
            for ciphertext in encrypted.iter().flat_map(ciphertexts) {
                self.known.insert(ciphertext.clone(), placeholder(&ciphertext));
            }
        }
        if self.source != Source::Sops {
            for document in &mut encrypted {
                self.substitute(document);
            }
            return Ok(encrypted);
        }

        let decrypted = parse(name, &decrypted_text(name, text, mac)?)?;
        for (encrypted, plain) in encrypted.into_iter().zip(&decrypted) {
            self.record(encrypted, plain);
        }
        Ok(decrypted)
    }

    fn record(&mut self, encrypted: Value, plain: &Value) {
        match encrypted {
            Value::Array(items) => {
                for (index, item) in items.into_iter().enumerate() {
                    self.record(item, &plain[index]);
                }
            }
            Value::Object(map) => map.into_iter().for_each(|(key, value)| self.record(value, &plain[key])),
            Value::String(text) if has_ciphertext(&text) && !plain.is_null() => {
                // Helm would round such a number, and a secret cannot be passed as an integer in an argument.
                let is_too_large = plain.as_u64().is_some_and(|number| number > MAX_EXACT_INTEGER);
                self.known.insert(text, if is_too_large { plain.to_string().into() } else { plain.clone() });
            }
            _ => {}
        }
    }

    /// Replaces the known ciphertexts in `value`.
    pub fn substitute(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.substitute(item)),
            Value::Object(map) => map.values_mut().for_each(|item| self.substitute(item)),
            Value::String(text) if self.known.contains_key(text) => *value = self.known[text].clone(),
            _ => {}
        }
    }

    /// The texts that must not appear in output. Their order does not change when a file is encrypted again.
    pub fn secrets(&self) -> Vec<String> {
        let mut secrets: Vec<_> = self.known.values().flat_map(scalars).collect();
        secrets.sort();
        secrets
    }
}

/// Has the type of the plaintext, which the ciphertext states.
fn placeholder(ciphertext: &str) -> Value {
    match ciphertext.rsplit_once(",type:").map(|(_, end)| end) {
        Some("int]" | "float]") => {
            // The number differs between ciphertexts, and is a valid port.
            let hash = ciphertext.bytes().fold(0_u32, |hash, byte| (hash * 31 + u32::from(byte)) % 8191);
            (1024 + hash).into()
        }
        Some("bool]") => true.into(),
        _ => secrets::placeholder(ciphertext).into(),
    }
}

fn cannot_decrypt(name: &str, causes: Vec<String>) -> Error {
    Error { causes, ..Error::other(format!("cannot decrypt `{name}`")) }
}

/// Drops the parser's message, which could quote a secret.
fn parse(name: &str, text: &str) -> Result<Vec<Value>, Error> {
    let parsed: Result<Vec<Value>, _> = documents(text).map(parse_document).collect();
    parsed.map_err(|_| cannot_decrypt(name, vec!["its content is not valid YAML or JSON".to_owned()]))
}

fn decrypted_text(name: &str, text: &str, mac: Mac) -> Result<String, Error> {
    let output = run(text, mac).map_err(|error| {
        if error.kind() == io::ErrorKind::FileTooLarge {
            return cannot_decrypt(name, vec![format!("`sops` was stopped, because {error}")]);
        }
        cannot_decrypt(name, vec![format!("cannot run `sops`: {}", error.kind())])
            .hint("the file is encrypted with SOPS; install `sops` in a directory of your PATH")
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy_owned(output.stdout));
    }

    // SOPS quotes a value that should be encrypted but is not. It may have several lines.
    let log = String::from_utf8_lossy(&output.stderr);
    let log = match log.split_once("Input string ") {
        Some((before, _secret)) => format!("{before}a value is not encrypted"),
        None => log.into_owned(),
    };
    let lines = log.lines().map(|line| clean(line.trim())).filter(|line| !line.is_empty());
    let hint = if mac == Mac::Ignore && log.contains("Could not decrypt value") {
        "a patch cannot change the encrypted fields of an object; give the overlay its own encrypted object"
    } else {
        "make `sops --decrypt` work for this file, for example by setting SOPS_AGE_KEY_FILE"
    };
    Err(cannot_decrypt(name, lines.take(MAX_ERROR_LINES).collect()).hint(hint))
}

fn run(text: &str, mac: Mac) -> io::Result<Output> {
    let mut encrypted = tempfile::NamedTempFile::new()?;
    encrypted.write_all(text.as_bytes())?;

    let format = if text.trim_start().starts_with('{') { "json" } else { "yaml" };
    let mut command = Command::new("sops");
    command.args(["--decrypt", "--input-type", format, "--output-type", format]);
    if mac == Mac::Ignore {
        command.arg("--ignore-mac");
    }
    command.arg(encrypted.path());
    process::manifests_from(command)
}
