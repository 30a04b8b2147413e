//! Configures apt to take packages from another Debian release in the same archives.
//!
//! The local machine's sources are copied with their keys and options. For each suite of the nodes' release,
//! the matching suite of the other release is added. Package lists go into Castrum's cache, so the machine's
//! apt state does not change.

use std::fs;
use std::path::{Path, PathBuf};

use castrum_model::os::SUITE;

use super::cache::lock_dir;
use super::{Apt, ArtifactError, Cache, Result};

/// Whether to refresh Castrum's own package lists. With apt, they exist only for releases other than the nodes'.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListFreshness {
    /// Use the cached lists, and download them only if there are none.
    Cached,
    /// Download the current lists.
    Fresh,
}

impl Apt {
    /// Returns an `Apt` that prefers packages from the Debian release `release`, or a clone of `self` for
    /// `None` and for the nodes' release. The machine's own package lists are never updated; the operator
    /// does that with `apt-get update`.
    pub async fn for_release(
        &self,
        cache: &Cache,
        release: Option<&str>,
        lists: ListFreshness,
    ) -> Result<Self> {
        let Some(release) = release.filter(|release| *release != SUITE) else { return Ok(self.clone()) };
        let dir = cache.release_dir(release)?;
        let lock = dir.clone();
        let lock_result = tokio::task::spawn_blocking(move || lock_dir(&lock)).await;
        let stopped = |_| ArtifactError::Cancelled { artifact: release.to_owned() };
        let _update_lock = lock_result.map_err(stopped)?.map_err(ArtifactError::file("lock", &dir))?;
        self.write_sources(cache, release, &dir).await?;
        let apt = self.with_release(release, &dir);
        if lists == ListFreshness::Fresh || !dir.join(COMPLETE).exists() {
            apt.update(cache).await.map_err(|error| no_release(release, error))?;
            let mark = dir.join(COMPLETE);
            fs::write(&mark, "").map_err(ArtifactError::file("write", &mark))?;
        }
        Ok(apt)
    }

    fn with_release(&self, release: &str, dir: &Path) -> Self {
        let at = |name: &str| dir.join(name).display().to_string();
        [
            ("Dir::Etc::sourcelist", at("none")),
            ("Dir::Etc::sourceparts", at("sources/")),
            ("Dir::State::lists", at("lists/")),
            ("Dir::Cache::pkgcache", at("pkgcache.bin")),
            ("Dir::Cache::srcpkgcache", at("srcpkgcache.bin")),
            // The plain name would rank the release above its own security updates (Debian 11 release notes, 5.1.3).
            ("APT::Default-Release", format!("/^{release}(|-security|-updates)$/")),
            // Apt's sandbox user may not be allowed to read Castrum's cache.
            ("APT::Sandbox::User", "root".to_owned()),
        ]
        .iter()
        .fold(self.clone(), |apt, (item, value)| apt.with_option(item, value))
    }

    /// Copies the machine's apt sources into `dir`, adding the suites of `release`. Fails if none was added.
    async fn write_sources(&self, cache: &Cache, release: &str, dir: &Path) -> Result<()> {
        let mut added_release = false;
        for (at, path) in self.source_files(cache).await?.into_iter().enumerate() {
            let Ok(text) = fs::read_to_string(&path) else { continue };
            let (kind, written) = if path.extension().is_some_and(|kind| kind == "sources") {
                ("sources", add_release_to_deb822(&text, release))
            } else {
                ("list", add_release_to_one_line_sources(&text, release))
            };
            added_release |= written != text;
            let to = dir.join("sources").join(format!("{at}.{kind}"));
            // Apt rebuilds its package cache, which takes seconds, if a source file is newer than the cache.
            if !fs::read_to_string(&to).is_ok_and(|current| current == written) {
                fs::write(&to, written).map_err(ArtifactError::file("write", &to))?;
            }
        }
        if added_release { Ok(()) } else { Err(ArtifactError::NoRelease { release: release.to_owned() }) }
    }

    async fn source_files(&self, cache: &Cache) -> Result<Vec<PathBuf>> {
        let [list, parts] = self.paths(cache, ["Dir::Etc::sourcelist/f", "Dir::Etc::sourceparts/d"]).await?;
        let is_source_file =
            |path: &PathBuf| path.extension().is_some_and(|kind| kind == "list" || kind == "sources");
        let parts = parts.read_dir();
        let parts =
            parts.into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).filter(is_source_file);
        let mut files: Vec<PathBuf> = parts.collect();
        files.sort();
        Ok(std::iter::once(list).chain(files).collect())
    }
}

/// Marker file that exists once a release's package lists are fully downloaded.
const COMPLETE: &str = "complete";

fn no_release(release: &str, error: ArtifactError) -> ArtifactError {
    let missing = match &error {
        ArtifactError::Apt { detail, .. } | ArtifactError::StaleLists { detail } => {
            detail.contains("does not have a Release file") || detail.contains(&format!("/dists/{release}/"))
        }
        _ => false,
    };
    if missing { ArtifactError::NoRelease { release: release.to_owned() } } else { error }
}

/// Maps the nodes' suite, or its `-updates` or `-security` suite, to that of `release`; otherwise `None`.
fn matching_suite(suite: &str, release: &str) -> Option<String> {
    let rest = suite.strip_prefix(SUITE)?;
    matches!(rest, "" | "-updates" | "-security").then(|| format!("{release}{rest}"))
}

/// Adds the matching suites of `release` to sources in deb822 format.
fn add_release_to_deb822(text: &str, release: &str) -> String {
    let mut in_suites = false;
    let mut out = String::new();
    for line in text.lines() {
        in_suites = match line.split_once(':') {
            Some((field, _)) if !line.starts_with([' ', '\t']) => field.eq_ignore_ascii_case("suites"),
            _ => in_suites && line.starts_with([' ', '\t']),
        };
        out.push_str(line);
        if in_suites {
            for matching in line.split_whitespace().filter_map(|suite| matching_suite(suite, release)) {
                out.push(' ');
                out.push_str(&matching);
            }
        }
        out.push('\n');
    }
    out
}

/// After each `deb` line with a suite of the nodes' release, adds a copy for the same suite of `release`.
fn add_release_to_one_line_sources(text: &str, release: &str) -> String {
    let mut out = String::new();
    for line in text.lines() {
        out.push_str(line);
        out.push('\n');
        if !line.trim_start().starts_with("deb ") {
            continue;
        }
        let suite = |(at, field)| Some((at, matching_suite(field, release)?));
        let mut fields: Vec<&str> = line.split(' ').collect();
        let found = fields.iter().copied().enumerate().find_map(suite);
        if let Some((at, matching)) = &found {
            fields[*at] = matching;
            out.push_str(&fields.join(" "));
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_matching_suites_in_both_source_formats() {
        let text = "# Suites: bookworm\nTypes: deb\nSuites: bookworm bookworm-updates\n  bookworm-security\nComponents: main\n\n\
                    Suites: sid bookworm-backports\n";
        let expected = "# Suites: bookworm\nTypes: deb\nSuites: bookworm bookworm-updates trixie trixie-updates\n  \
                        bookworm-security trixie-security\nComponents: main\n\nSuites: sid bookworm-backports\n";
        assert_eq!(add_release_to_deb822(text, "trixie"), expected);
        let text = "deb [signed-by=/a b=c] http://a.test/debian bookworm main\n#deb http://a.test bookworm main\n\
                    deb http://b.test ./\n";
        let expected = "deb [signed-by=/a b=c] http://a.test/debian bookworm main\n\
                        deb [signed-by=/a b=c] http://a.test/debian trixie main\n\
                        #deb http://a.test bookworm main\ndeb http://b.test ./\n";
        assert_eq!(add_release_to_one_line_sources(text, "trixie"), expected);
    }
}
