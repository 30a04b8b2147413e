//! Seeds and mutations that the fuzz targets share.
//!
//! The targets include private source files of the node agent and the installer with `#[path]`. That needs no public API,
//! and avoids compiling their HTTP, TLS and cloud dependencies. A target defines stand-ins for the few other items that
//! those files import.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::{env, fs};

use castrum_model::names::Digest;
use libfuzzer_sys::fuzzer_mutate;
use serde_json::{Value, json};

/// A path in the repository.
pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Writes `seeds` to the directory `FUZZ_CORPUS`, if that is set. libFuzzer reads the corpus after a target's `init`.
pub fn write_seeds(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    let Some(corpus) = env::var_os("FUZZ_CORPUS") else { return };
    for seed in seeds {
        fs::write(Path::new(&corpus).join(Digest::of(seed.as_ref()).as_str()), seed).unwrap();
    }
}

/// A Tokio runtime whose timeouts take no real time.
pub fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

/// Splits an input into lines, and each line into its first word and the rest.
pub fn tagged_lines(input: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    input.split(|byte| *byte == b'\n').filter_map(|line| {
        let space = line.iter().position(|byte| *byte == b' ')?;
        Some((&line[..space], &line[space + 1..]))
    })
}

/// A mutator for [`tagged_lines`] of JSON. Most changes of bytes break the syntax, so every other call changes a value.
pub fn mutate_json_lines(data: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
    let mutated = seed.is_multiple_of(2).then(|| with_changed_value(&data[..size], seed)).flatten();
    match mutated.filter(|mutated| mutated.len() <= max_size) {
        Some(mutated) => {
            data[..mutated.len()].copy_from_slice(&mutated);
            mutated.len()
        }
        None => fuzzer_mutate(data, size, max_size),
    }
}

fn with_changed_value(input: &[u8], seed: u32) -> Option<Vec<u8>> {
    let mut random = fastrand::Rng::with_seed(seed.into());
    let mut lines: Vec<_> = tagged_lines(input).map(|(tag, json)| (tag, json.to_vec())).collect();
    let (_, line) = random.choice(&mut lines)?;
    let mut root: Value = serde_json::from_slice(line).ok()?;
    let other = random_part(&mut root, &mut random).clone();
    let part = random_part(&mut root, &mut random);
    match (random.u8(..4), part) {
        (0, part) => *part = other,
        (1, Value::Array(items)) => items.push(items.last().cloned().unwrap_or(other)),
        (_, Value::Array(items)) if !items.is_empty() => drop(items.remove(random.usize(..items.len()))),
        (1, Value::Object(fields)) => {
            // Near the depth limit of `serde_json`.
            let nested = (0..random.u8(115..128)).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
            fields.insert("unknown".to_owned(), nested);
        }
        (_, Value::Object(fields)) => drop(fields.remove(&random.choice(fields.keys())?.clone())),
        (_, Value::Bool(flag)) => *flag = !*flag,
        (_, Value::String(text)) => {
            let mut bytes = [text.as_bytes(), &[0; 32]].concat();
            let size = fuzzer_mutate(&mut bytes, text.len(), text.len() + 32);
            *text = String::from_utf8_lossy(&bytes[..size]).into_owned();
        }
        (_, part) => *part = json!(random.choice([0, 1, 2, 3, 65_535, u32::MAX.into(), u64::MAX])),
    }
    *line = serde_json::to_vec(&root).ok()?;
    Some(lines.iter().flat_map(|(tag, json)| [*tag, b" ", json, b"\n"].concat()).collect())
}

fn random_part<'a>(value: &'a mut Value, random: &mut fastrand::Rng) -> &'a mut Value {
    let children = value.as_array().map(Vec::len).or(value.as_object().map(serde_json::Map::len));
    let Some(children) = children.filter(|&count| count > 0 && random.u8(..8) > 0) else { return value };
    let index = random.usize(..children);
    match value {
        Value::Array(items) => random_part(&mut items[index], random),
        Value::Object(fields) => random_part(fields.values_mut().nth(index).unwrap(), random),
        scalar => scalar,
    }
}

/// Stands in for `castrum_artifacts::digest_of`.
pub fn digest_of(file: &mut impl Read) -> io::Result<(Digest, u64)> {
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok((Digest::of(&bytes), bytes.len() as u64))
}
