//! Tells the user how to get the programs that this installation of Castrum lacks.
//!
//! Cargo records the repository and the commit of each package that it installs, so the commands name the user's own source.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use castrum_model::os::Architecture;
use castrum_provider::EXECUTABLE_PREFIX;
use itertools::Itertools;
use reqwest::Url;
use serde::Deserialize;

/// The package with the CLI, the programs for nodes and the provider `local`.
const MAIN_PACKAGE: &str = "castrum";
const IMAGER: &str = "castrum-imager";

/// The hint for a missing program of the main package.
pub fn reinstall_hint() -> String {
    format!("install all programs of Castrum with {}", Installation::find().command_to_add(&[]))
}

/// The hint for the missing executable of `provider`, which must be one of Castrum's own.
pub fn provider_hint(provider: &str) -> String {
    if !cfg!(target_os = "linux") && matches!(provider, "libvirt" | "local" | "metal") {
        return "this provider runs only on Linux".to_owned();
    }

    let package = format!("{EXECUTABLE_PREFIX}{provider}");
    let packages: &[&str] = match provider {
        "local" => &[],
        "metal" => &[&package, IMAGER],
        _ => &[&package],
    };
    format!("install it with {}", Installation::find().command_to_add(packages))
}

/// The hint for a machine that cannot build the programs for nodes of `architecture`, such as a Mac.
pub fn node_programs_hint(architecture: Architecture) -> String {
    let installation = Installation::find();
    let commit = installation.source.iter().flat_map(|source| ["--rev", &source.commit]);
    let arguments = commit.chain(["--profile", "agent", "--root", ".", "castrum-agent", "castrum-kube"]);

    format!(
        "on a machine or in a container with {architecture} Linux, run {}; then copy the two files in `bin` to `{}`, as \
         `castrum-agent-{architecture}` and `castrum-kube-{architecture}`. Castrum's release packages have these files too",
        installation.command(arguments),
        installation.dir.display(),
    )
}

#[derive(Default)]
struct Installation {
    /// The directory of this executable.
    dir: PathBuf,
    /// `None` unless `cargo install --git` installed Castrum.
    source: Option<GitSource>,
    /// The names of the packages that Cargo installed from that repository.
    packages: Vec<String>,
}

/// Cargo's file `.crates2.json`.
#[derive(Deserialize)]
struct CargoRecords {
    /// Each key has the form `NAME VERSION (git+URL?branch=BRANCH#COMMIT)`.
    installs: BTreeMap<String, serde_json::Value>,
}

impl Installation {
    fn find() -> Self {
        let Ok(executable) = env::current_exe() else { return Self::default() };
        let dir = executable.parent().map_or_default(Path::to_owned);

        let text = fs::read(dir.with_file_name(".crates2.json")).unwrap_or_default();
        let records = serde_json::from_slice(&text).map_or_default(|file: CargoRecords| file.installs);
        let mut sources: BTreeMap<_, _> = records.keys().filter_map(|key| parse_record(key)).collect();

        let source = sources.remove(MAIN_PACKAGE);
        sources.retain(|_, other| source.as_ref().is_some_and(|source| source.url == other.url));
        Self { dir, source, packages: sources.into_keys().map(str::to_owned).collect() }
    }

    /// The command also names the installed packages, so that all programs come from one commit.
    fn command_to_add(&self, new: &[&str]) -> String {
        let mut arguments = Vec::new();
        if let Some(source) = &self.source {
            arguments.extend(source.selection.iter().map(String::as_str));
            if let Some(root) = self.unusual_root() {
                arguments.extend(["--root", root]);
            }
        }

        let installed = self.packages.iter().map(String::as_str);
        arguments.extend([MAIN_PACKAGE].into_iter().chain(installed).chain(new.iter().copied()).unique());
        self.command(arguments)
    }

    /// The root of the installation, unless Cargo would choose it by default.
    fn unusual_root(&self) -> Option<&str> {
        let root = self.dir.parent()?;
        let default = match env::var_os("CARGO_HOME") {
            Some(home) => PathBuf::from(home),
            None => env::home_dir().unwrap_or_default().join(".cargo"),
        };
        if fs::canonicalize(default).is_ok_and(|default| default == root) { None } else { root.to_str() }
    }

    fn command<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> String {
        let quote = |word: &str| shlex::try_quote(word).unwrap_or_default().into_owned();
        let arguments = arguments.into_iter().map(quote).join(" ");
        match &self.source {
            Some(source) => {
                format!("`cargo install --locked --git {} {arguments}`", quote(source.url.as_str()))
            }
            None => {
                format!("`cargo install --locked --git URL {arguments}`, where URL is Castrum's repository")
            }
        }
    }
}

struct GitSource {
    url: Url,
    /// The option that selected the commit, such as `--tag v1.0.0`. Empty for the default branch.
    selection: Vec<String>,
    commit: String,
}

/// Returns the name and the source of a package that was installed from Git.
fn parse_record(key: &str) -> Option<(&str, GitSource)> {
    let (name, rest) = key.split_once(' ')?;
    let (_, location) = rest.strip_suffix(')')?.split_once("(git+")?;
    let mut url = Url::parse(location).ok()?;

    let commit = url.fragment()?.to_owned();
    let selection =
        url.query_pairs().flat_map(|(option, value)| [format!("--{option}"), value.into()]).collect();
    url.set_fragment(None);
    url.set_query(None);

    // Over HTTP, the user name can be a token too.
    if url.scheme().starts_with("http") {
        url.set_username("").ok()?;
        url.set_password(None).ok()?;
    }
    Some((name, GitSource { url, selection, commit }))
}
