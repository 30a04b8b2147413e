//! An apt beside the machine's own, for the same archives and another release of the distribution.
//!
//! The machine's sources are taken as they are written, with keys and all, and each suite of the nodes' release gets the same
//! suite of the other release beside it. Lists and caches are kept in our own cache: nothing of the machine changes.

use std::fs;
use std::path::{Path, PathBuf};

use castrum_model::os::SUITE;

use super::cache::locked;
use super::{Apt, ArtifactError, Cache};

/// How old package lists may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lists {
    /// As old as they are; only where there are none they are fetched.
    Held,
    /// Those that the archives have now.
    Fresh,
}

impl Apt {
    /// The apt that takes packages from `release`; this one, where that is the nodes' own or none is named. Lists of this
    /// machine's own apt are left to whoever runs `apt-get update` on it.
    pub async fn of_release(
        &self,
        cache: &Cache,
        release: Option<&str>,
        lists: Lists,
    ) -> Result<Self, ArtifactError> {
        let Some(release) = release.filter(|release| *release != SUITE) else { return Ok(self.clone()) };
        let folder = cache.release_folder(release)?;
        let lock = folder.clone();
        let held = tokio::task::spawn_blocking(move || locked(&lock)).await;
        let stopped = |_| ArtifactError::Stopped { artifact: release.to_owned() };
        let _nobody_updates_them = held.map_err(stopped)?.map_err(ArtifactError::file("locked", &folder))?;
        self.write_sources(cache, release, &folder).await?;
        let apt = self.with_release(release, &folder);
        if lists == Lists::Fresh || !folder.join(COMPLETE).exists() {
            apt.update(cache).await.map_err(|error| no_release(release, error))?;
            let mark = folder.join(COMPLETE);
            fs::write(&mark, "").map_err(ArtifactError::file("written", &mark))?;
        }
        Ok(apt)
    }

    fn with_release(&self, release: &str, folder: &Path) -> Self {
        let at = |name: &str| folder.join(name).display().to_string();
        [
            ("Dir::Etc::sourcelist", at("none")),
            ("Dir::Etc::sourceparts", at("sources/")),
            ("Dir::State::lists", at("lists/")),
            ("Dir::Cache::pkgcache", at("pkgcache.bin")),
            ("Dir::Cache::srcpkgcache", at("srcpkgcache.bin")),
            ("APT::Default-Release", release.to_owned()),
            // Our cache may be for nobody but ourselves to read.
            ("APT::Sandbox::User", "root".to_owned()),
        ]
        .iter()
        .fold(self.clone(), |apt, (item, value)| apt.with_option(item, value))
    }

    /// The machine's sources with those of `release` beside them.
    async fn write_sources(&self, cache: &Cache, release: &str, folder: &Path) -> Result<(), ArtifactError> {
        let mut any = false;
        for (at, path) in self.source_files(cache).await?.into_iter().enumerate() {
            let Ok(text) = fs::read_to_string(&path) else { continue };
            let kind =
                if path.extension().is_some_and(|kind| kind == "sources") { "sources" } else { "list" };
            let written = if kind == "sources" { stanzas(&text, release) } else { one_lines(&text, release) };
            any |= written != text;
            let to = folder.join("sources").join(format!("{at}.{kind}"));
            fs::write(&to, written).map_err(ArtifactError::file("written", &to))?;
        }
        if any { Ok(()) } else { Err(ArtifactError::NoRelease { release: release.to_owned() }) }
    }

    async fn source_files(&self, cache: &Cache) -> Result<Vec<PathBuf>, ArtifactError> {
        let args = ["shell", "LIST", "Dir::Etc::sourcelist/f", "PARTS", "Dir::Etc::sourceparts/d"];
        let said = self.ask(cache, "apt-config", &args).await?;
        let value = |name: &str| {
            let line = said.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix("='"));
            line.and_then(|line| line.strip_suffix('\'')).map(PathBuf::from)
        };
        let wanted =
            |path: &PathBuf| path.extension().is_some_and(|kind| kind == "list" || kind == "sources");
        let parts = value("PARTS").and_then(|folder| folder.read_dir().ok());
        let parts = parts.into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).filter(wanted);
        let mut files: Vec<PathBuf> = parts.collect();
        files.sort();
        Ok(value("LIST").into_iter().chain(files).collect())
    }
}

/// Says that the lists of a release are whole.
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

/// The suite of `release` that corresponds to a suite of the nodes' release.
fn beside(suite: &str, release: &str) -> Option<String> {
    let rest = suite.strip_prefix(SUITE)?;
    matches!(rest, "" | "-updates" | "-security").then(|| format!("{release}{rest}"))
}

/// Sources in stanzas (deb822): each suite is followed by its like.
fn stanzas(text: &str, release: &str) -> String {
    let mut in_suites = false;
    let mut out = String::new();
    for line in text.lines() {
        in_suites = match line.split_once(':') {
            Some((field, _)) if !line.starts_with([' ', '\t']) => field.eq_ignore_ascii_case("suites"),
            _ => in_suites && line.starts_with([' ', '\t']),
        };
        out.push_str(line);
        if in_suites {
            for like in line.split_whitespace().filter_map(|word| beside(word, release)) {
                out.push(' ');
                out.push_str(&like);
            }
        }
        out.push('\n');
    }
    out
}

/// Sources of a line each: each line is followed by its like.
fn one_lines(text: &str, release: &str) -> String {
    let mut out = String::new();
    for line in text.lines() {
        out.push_str(line);
        out.push('\n');
        if !line.trim_start().starts_with("deb ") {
            continue;
        }
        let mut found = false;
        let words = line.split(' ').map(|word| match beside(word, release) {
            Some(like) if !found => {
                found = true;
                like
            }
            _ => word.to_owned(),
        });
        let like = words.collect::<Vec<_>>().join(" ");
        if found {
            out.push_str(&like);
            out.push('\n');
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suite_of_the_nodes_release_has_its_like_beside_it() {
        let text = "# Suites: bookworm\nTypes: deb\nSuites: bookworm bookworm-updates\n  bookworm-security\nComponents: main\n\n\
                    Suites: sid bookworm-backports\n";
        let expected = "# Suites: bookworm\nTypes: deb\nSuites: bookworm bookworm-updates trixie trixie-updates\n  \
                        bookworm-security trixie-security\nComponents: main\n\nSuites: sid bookworm-backports\n";
        assert_eq!(stanzas(text, "trixie"), expected);
        let text = "deb [signed-by=/a b=c] http://a.test/debian bookworm main\n#deb http://a.test bookworm main\n\
                    deb http://b.test ./\n";
        let expected = "deb [signed-by=/a b=c] http://a.test/debian bookworm main\n\
                        deb [signed-by=/a b=c] http://a.test/debian trixie main\n\
                        #deb http://a.test bookworm main\ndeb http://b.test ./\n";
        assert_eq!(one_lines(text, "trixie"), expected);
    }
}
