//! Runs apt with the local machine's configuration and turns its output into typed errors.
//!
//! Sources, keys, preferences and proxies come from the local machine, but its installed packages are
//! ignored. Apt gets an empty status file, so every machine with the same package lists resolves the same
//! packages.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use castrum_model::os::SUITE;
use serde::Serialize;
use tokio::process::Command;

use super::{ArtifactError, Cache, Result};

/// Runs apt commands with extra configuration options.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Apt {
    options: Vec<String>,
}

impl Apt {
    /// Adds an apt configuration item, such as `Dir::Etc::sourcelist`.
    #[must_use]
    pub fn with_option(mut self, item: &str, value: &str) -> Self {
        self.options.push(format!("{item}={value}"));
        self
    }

    /// Lets apt select what `packages` need, installing nothing. Returns its `--print-uris` output.
    pub(crate) async fn solve(&self, cache: &Cache, packages: &[String]) -> Result<String> {
        let args = ["-qq", "-y", "--no-install-recommends", "--print-uris", "install"];
        self.run(cache, "apt-get", &with_packages(&args, packages), None).await
    }

    /// Returns the control paragraphs that `apt-cache show` prints for these exact package versions.
    pub(crate) async fn show(&self, cache: &Cache, specs: &[String]) -> Result<String> {
        self.run(cache, "apt-cache", &with_packages(&["show"], specs), None).await
    }

    /// Downloads these exact package versions into `dir`. Apt verifies them against its signed lists.
    pub(crate) async fn download(&self, cache: &Cache, specs: &[String], dir: &Path) -> Result<()> {
        self.run(cache, "apt-get", &with_packages(&["-qq", "download"], specs), Some(dir)).await.map(drop)
    }

    /// Whether this machine runs the default Debian release, and has package lists for it. On another distribution, a
    /// third party's source for that release would make apt select that distribution's packages.
    pub(crate) async fn serves_default_release(&self, cache: &Cache) -> bool {
        let os_release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        if castrum_model::os::suite_in(&os_release) != Some(SUITE) {
            return false;
        }
        let output = self.spawn(cache, "apt-get", &["indextargets", "--format", "$(RELEASE)"], None).await;
        output.is_ok_and(|output| String::from_utf8_lossy(&output.stdout).lines().any(|suite| suite == SUITE))
    }

    /// Runs `apt-get update`. Fails if the package list of any source cannot be downloaded.
    pub(crate) async fn update(&self, cache: &Cache) -> Result<()> {
        let args = ["-qq", "-o", "APT::Update::Error-Mode=any", "update"];
        self.run(cache, "apt-get", &args, None).await.map(drop)
    }

    /// Returns the paths that the configuration `items` name. An item ends in `/f` for a file or `/d` for a directory.
    pub(crate) async fn paths<const N: usize>(
        &self,
        cache: &Cache,
        items: [&str; N],
    ) -> Result<[PathBuf; N]> {
        let names: [String; N] = std::array::from_fn(|index| format!("PATH{index}"));
        let pairs = names.iter().zip(items).flat_map(|(name, item)| [name.as_str(), item]);
        let args: Vec<&str> = std::iter::once("shell").chain(pairs).collect();
        let output = self.run(cache, "apt-config", &args, None).await?;
        Ok(names.map(|name| {
            let line = output.lines().find_map(|line| line.strip_prefix(&name)?.strip_prefix("='"));
            line.and_then(|line| line.strip_suffix('\'')).map(PathBuf::from).unwrap_or_default()
        }))
    }

    /// Runs an apt tool such as `apt-config`, in `dir` if given, and returns its stdout.
    pub(crate) async fn run(
        &self,
        cache: &Cache,
        program: &str,
        args: &[&str],
        dir: Option<&Path>,
    ) -> Result<String> {
        let output = self.spawn(cache, program, args, dir).await?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let apt_output = [output.stdout, output.stderr].concat();
        let packages = args.iter().skip_while(|&&arg| arg != "--").skip(1).copied().collect::<Vec<_>>();
        let error = classify(program, &packages.join(" "), &String::from_utf8_lossy(&apt_output));
        let unknown = matches!(error, ArtifactError::UnknownPackage { .. });
        if unknown && !self.has_lists(cache).await? {
            return Err(ArtifactError::NoPackageLists);
        }
        Err(error)
    }

    async fn has_lists(&self, cache: &Cache) -> Result<bool> {
        let args = ["indextargets", "--format", "$(FILENAME)", "Created-By: Packages"];
        let output = self.spawn(cache, "apt-get", &args, None).await?;
        Ok(!output.stdout.is_empty())
    }

    async fn spawn(&self, cache: &Cache, program: &str, args: &[&str], dir: Option<&Path>) -> Result<Output> {
        let scratch = cache.apt_dir()?;
        let mut command = Command::new(program);
        for (item, file) in [
            ("Dir::State::status", "status"),
            ("Dir::State::extended_states", "extended_states"),
            ("Dir::Cache::archives", "archives/"),
            ("Dir::Cache::pkgcache", "pkgcache.bin"),
            ("Dir::Cache::srcpkgcache", "srcpkgcache.bin"),
        ] {
            let mut option = OsString::from(format!("{item}="));
            option.push(scratch.join(file));
            command.arg("-o").arg(option);
        }
        // Apt installs nothing here, so it needs no locks. Only root could take them anyway.
        command.args(["-o", "Debug::NoLocking=true", "-o", "APT::Get::AllowUnauthenticated=false"]);
        // Apt ignores `SSL_CERT_FILE`, and reads the proxy variables only in lower case.
        if let Some(file) = env::var("SSL_CERT_FILE").ok().filter(|file| !file.is_empty()) {
            command.arg("-o").arg(format!("Acquire::https::CaInfo={file}"));
        }
        for name in ["http_proxy", "https_proxy", "no_proxy"] {
            command.envs(
                env::var_os(name).or_else(|| env::var_os(name.to_uppercase())).map(|value| (name, value)),
            );
        }
        for option in &self.options {
            command.arg("-o").arg(option);
        }
        command.args(args).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
        if let Some(dir) = dir {
            command.current_dir(dir);
        }
        let failed = |source| ArtifactError::Spawn { program: program.to_owned(), source };
        command.output().await.map_err(failed)
    }
}

/// Appends `packages` to `args`, after `--` so that no package name is read as an option.
fn with_packages<'a>(args: &[&'a str], packages: &'a [String]) -> Vec<&'a str> {
    args.iter().copied().chain(["--"]).chain(packages.iter().map(String::as_str)).collect()
}

/// Phrases that apt's transports print when a connection fails.
const OFFLINE: [&str; 9] = [
    "Could not connect",
    "Could not resolve",
    "Temporary failure resolving",
    "Unable to connect",
    "Cannot initiate the connection",
    "Connection timed out",
    "Connection failed",
    "Network is unreachable",
    "Could not wait for server fd",
];

/// Phrases that apt prints when the package lists no longer match the archive.
const STALE: [&str; 3] = ["404  Not Found", "Hash Sum mismatch", "File has unexpected size"];

fn classify(command: &str, packages: &str, apt_output: &str) -> ArtifactError {
    let detail = error_summary(apt_output);
    let quoted = |after: &str, nth: usize| -> Option<String> {
        apt_output.split_once(after)?.1.split('\'').nth(nth).map(str::to_owned)
    };
    if let Some((_, rest)) = apt_output.split_once("Unable to locate package ") {
        return ArtifactError::UnknownPackage { name: rest.lines().next().unwrap_or("").trim().to_owned() };
    }
    if apt_output.contains("has no installation candidate") {
        return ArtifactError::UnknownPackage { name: quoted("E: Package ", 1).unwrap_or_default() };
    }
    if apt_output.contains("was not found") && apt_output.contains("E: Version ") {
        return pinned_version_missing(quoted("E: Version ", 3), quoted("E: Version ", 1));
    }
    let after = "Can't find a source to download version ";
    if apt_output.contains(after) {
        return pinned_version_missing(quoted(after, 3), quoted(after, 1));
    }
    if STALE.iter().any(|phrase| apt_output.contains(phrase)) {
        return ArtifactError::StaleLists { detail };
    }
    if apt_output.contains("authenticated") {
        return ArtifactError::Unauthenticated { detail };
    }
    if OFFLINE.iter().any(|phrase| apt_output.contains(phrase)) {
        return ArtifactError::Offline { detail };
    }
    if apt_output.contains("unmet dependencies") || apt_output.contains("held broken packages") {
        return ArtifactError::Unsatisfiable { packages: packages.to_owned(), detail };
    }
    ArtifactError::Apt { command: command.to_owned(), detail }
}

fn pinned_version_missing(name: Option<String>, version: Option<String>) -> ArtifactError {
    let name = name.map(|name| name.split(':').next().unwrap_or("").to_owned()).unwrap_or_default();
    ArtifactError::PinnedVersionMissing { name, version: version.unwrap_or_default() }
}

/// Joins the error lines of apt's output into one line of at most 600 characters.
fn error_summary(apt_output: &str) -> String {
    let is_error_line =
        |line: &&str| line.starts_with("E: ") || line.starts_with(' ') || line.starts_with("Err:");
    let lines: Vec<&str> =
        apt_output.lines().filter(is_error_line).map(|line| line.trim_start_matches("E: ").trim()).collect();
    let text = if lines.is_empty() { apt_output.trim().replace('\n', "; ") } else { lines.join("; ") };
    text.chars().take(600).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classified(apt_output: &str) -> String {
        format!("{:?}", classify("apt-get", "a b", apt_output))
    }

    #[test]
    fn apt_output_is_classified_into_typed_errors() {
        for (apt_output, expected) in [
            ("E: Unable to locate package nosuch\n", r#"UnknownPackage { name: "nosuch" }"#),
            ("E: Package 'x' has no installation candidate\n", r#"UnknownPackage { name: "x" }"#),
            (
                "E: Version '2.42.0+ds-5+b5' for 'prometheus' was not found\n",
                r#"PinnedVersionMissing { name: "prometheus", version: "2.42.0+ds-5+b5" }"#,
            ),
            (
                "E: Can't find a source to download version '1:1.35' of 'busybox-static:amd64'\n",
                r#"PinnedVersionMissing { name: "busybox-static", version: "1:1.35" }"#,
            ),
            (
                "W: x\nE: Failed to fetch http://a.test/b.deb  404  Not Found [IP: 127.0.0.1 80]\n",
                r#"StaleLists { detail: "Failed to fetch http://a.test/b.deb  404  Not Found [IP: 127.0.0.1 80]" }"#,
            ),
            (
                "E: Failed to fetch http://a.test/b.deb  Could not connect to 127.0.0.1:1 (127.0.0.1).\n",
                r#"Offline { detail: "Failed to fetch http://a.test/b.deb  Could not connect to 127.0.0.1:1 (127.0.0.1)." }"#,
            ),
            (
                "E: Some packages could not be authenticated\n",
                r#"Unauthenticated { detail: "Some packages could not be authenticated" }"#,
            ),
            (
                "The following packages have unmet dependencies:\n a : Conflicts: b but 1 is to be installed\n\
                 E: Unable to correct problems, you have held broken packages.\n",
                r#"Unsatisfiable { packages: "a b", detail: "a : Conflicts: b but 1 is to be installed; Unable to correct problems, you have held broken packages." }"#,
            ),
            ("E: Something else\n", r#"Apt { command: "apt-get", detail: "Something else" }"#),
        ] {
            assert_eq!(classified(apt_output), expected);
        }
    }
}
