//! Reads the host's apt sources and proxy options, so that image builds use the same mirrors.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_download::debian_mirror;
use castrum_provider::Failure;

use crate::host::{file_error, run};

/// The host's apt configuration that `mmdebstrap` needs.
#[derive(Debug)]
pub(crate) struct Sources {
    /// One-line sources (`deb [...] URI SUITE COMPONENT`). They may hold credentials, so they go through a pipe.
    pub lines: String,
    /// Options such as proxies.
    pub options: String,
    /// The image's own `sources.list`, without credentials and without paths of this host.
    pub for_image: String,
}

/// One package index, as `apt-get indextargets` lists it.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
struct Index {
    repo: String,
    suite: String,
    component: String,
    /// The publisher of the archive, such as `Debian`.
    origin: String,
    signed_by: Option<String>,
    /// The file and stanza that declare the source.
    entry: String,
}

/// The sources of `suite` (with its updates and security suites), including `extra_components` of Debian's archives.
pub(crate) fn host_sources(suite: &str, extra_components: &[&str]) -> Result<Sources, Failure> {
    let targets = run(Command::new("apt-get").args(["indextargets", "Created-By: Packages"]), "")?;
    let mut indexes = select(parse_targets(&targets), suite, host_suite().ok().as_deref());
    let named = std::env::var("CASTRUM_DEBIAN_MIRROR").ok().filter(|url| !url.is_empty());
    if named.is_some() || indexes.is_empty() {
        let mirror = named.or_else(debian_mirror::fallback).ok_or_else(|| {
            Failure::invalid(format!("apt on this host has no source for Debian `{suite}`")).with_hint(
                "run `apt-get update`, or set `CASTRUM_DEBIAN_MIRROR` to the URL of a Debian mirror",
            )
        })?;
        indexes = indexes_on(mirror.trim_end_matches('/'), suite);
    }
    add_components(&mut indexes, extra_components);
    let for_image: BTreeSet<_> = indexes.iter().filter_map(line_for_image).collect();
    let lines: BTreeSet<_> = indexes.into_iter().map(|index| line(index, declared_keyring) + "\n").collect();

    let dump = run(Command::new("apt-config").arg("dump"), "")?;
    let mut options = network_options(&dump);
    if std::env::var(castrum_model::os::ACCEPT_EXPIRED_LISTS).is_ok_and(|value| value == "1") {
        options.push_str("Acquire::Check-Valid-Until \"false\";\n");
    }
    Ok(Sources { lines: String::from_iter(lines), options, for_image: String::from_iter(for_image) })
}

fn add_components(indexes: &mut Vec<Index>, components: &[&str]) {
    for index in indexes.clone() {
        if index.origin == "Debian" && index.component == "main" {
            indexes
                .extend(components.iter().map(|&name| Index { component: name.to_owned(), ..index.clone() }));
        }
    }
}

/// The indexes of `suite` on a mirror that the host's apt does not use, as on Ubuntu.
fn indexes_on(mirror: &str, suite: &str) -> Vec<Index> {
    let index = |(archive, suffix)| Index {
        repo: format!("{mirror}{archive}"),
        suite: format!("{suite}{suffix}"),
        component: "main".to_owned(),
        origin: "Debian".to_owned(),
        signed_by: Some("/usr/share/keyrings/debian-archive-keyring.gpg".to_owned()),
        entry: String::new(),
    };
    [("", ""), ("", "-updates"), ("-security", "-security")].map(index).into()
}

/// `None` for a source that a node could not use, because the node has neither this host's files nor its keys.
fn line_for_image(index: &Index) -> Option<String> {
    let urls = match index.repo.strip_prefix("mirror+file:") {
        Some(list) => fs::read_to_string(list.trim_end_matches('/')).ok()?,
        None => index.repo.clone(),
    };
    let url = urls.lines().find(|line| line.starts_with("http"))?.split_whitespace().next()?;
    let (scheme, rest) = url.split_once("://")?;
    let location = rest.rsplit('@').next()?;
    (index.origin == "Debian")
        .then(|| format!("deb {scheme}://{location} {} {}\n", index.suite, index.component))
}

/// The indexes of `suite`. If the host has none, they are derived from the Debian archives of its own suite.
fn select(mut indexes: Vec<Index>, suite: &str, host_suite: Option<&str>) -> Vec<Index> {
    let has_suite = indexes.iter().any(|index| belongs_to(&index.suite, suite));
    let derived_from = if has_suite { None } else { host_suite };
    let Some(own) = derived_from else {
        indexes.retain(|index| belongs_to(&index.suite, suite));
        return indexes;
    };

    indexes.retain(|index| {
        belongs_to(&index.suite, own) && index.origin == "Debian" && index.component == "main"
    });
    for index in &mut indexes {
        index.suite = index.suite.replacen(own, suite, 1);
    }
    indexes
}

/// The code name of the host's Debian release.
pub(crate) fn host_suite() -> Result<String, Failure> {
    let path = Path::new("/etc/os-release");
    let text = fs::read_to_string(path).map_err(file_error("read", path))?;
    castrum_model::os::suite_in(&text).map(str::to_owned).ok_or_else(|| {
        Failure::unsupported("failed to determine this host's Debian release")
            .with_hint("name a release, as in `debian-12`")
    })
}

fn belongs_to(actual: &str, suite: &str) -> bool {
    let actual = actual.split('/').next().unwrap_or(actual);
    actual.strip_prefix(suite).is_some_and(|rest| matches!(rest, "" | "-updates" | "-security"))
}

fn parse_targets(text: &str) -> Vec<Index> {
    text.split("\n\n").filter(|stanza| !stanza.trim().is_empty()).map(parse_target).collect()
}

fn parse_target(stanza: &str) -> Index {
    let mut index = Index::default();
    for (key, value) in stanza.lines().filter_map(|line| line.split_once(": ")) {
        let value = value.trim().to_owned();
        match key {
            "Repo-URI" => index.repo = value,
            "Release" => index.suite = value,
            "Component" => index.component = value,
            "Origin" => index.origin = value,
            "Signed-By" => index.signed_by = Some(value),
            "Sourcesentry" => index.entry = value,
            _ => {}
        }
    }
    index
}

fn line(index: Index, declared: impl Fn(&str) -> Option<String>) -> String {
    let keyring = index.signed_by.or_else(|| declared(&index.entry)).filter(|path| path.starts_with('/'));
    let options = keyring.map_or_default(|path| format!("[signed-by={path}] "));
    format!("deb {options}{} {} {}", index.repo, index.suite, index.component)
}

/// Reads the keyring from the declaration of the source `FILE:NUMBER`, for apt versions that do not list it.
fn declared_keyring(entry: &str) -> Option<String> {
    let (file, number) = entry.rsplit_once(':')?;
    let text = fs::read_to_string(file).ok()?;
    let number = number.parse::<usize>().ok()?.checked_sub(1)?;
    keyring_in(&text, number, Path::new(file).extension().is_some_and(|kind| kind == "sources"))
}

fn keyring_in(text: &str, number: usize, stanzas: bool) -> Option<String> {
    if !stanzas {
        let line = text.lines().nth(number)?;
        let options = line.split_once('[')?.1.split_once(']')?.0;
        let value = options.split(' ').find_map(|option| option.strip_prefix("signed-by="))?;
        return Some(value.to_owned());
    }
    let live: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
    let stanza = live.split(|line| line.trim().is_empty()).filter(|stanza| !stanza.is_empty()).nth(number)?;
    stanza.iter().find_map(|line| line.strip_prefix("Signed-By:")).map(|value| value.trim().to_owned())
}

fn network_options(dump: &str) -> String {
    const PREFIXES: [&str; 5] =
        ["Acquire::http", "Acquire::https", "Acquire::Check", "Acquire::Retries", "Acquire::ForceIPv"];
    let is_relevant = |line: &&str| PREFIXES.iter().any(|prefix| line.starts_with(prefix));
    dump.lines().filter(is_relevant).fold(String::new(), |text, line| text + line + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGETS: &str = "MetaKey: main/binary-amd64/Packages\nComponent: main\nRelease: bookworm\n\
        Repo-URI: http://mirror.invalid/debian/\nSourcesentry: /x/debian.sources:1\n\n\
        Component: main\nRelease: bookworm-security\nRepo-URI: http://mirror.invalid/security/\n\
        Signed-By: /k.gpg\nSourcesentry: /x/debian.sources:2\n\n\
        Component: stable\nRelease: bookworm-pgdg\nRepo-URI: http://other.invalid/\nSourcesentry: /x/o.list:1\n";

    #[test]
    fn only_the_suite_and_its_updates_and_security_sources_are_selected() {
        let lines: Vec<String> = select(parse_targets(TARGETS), "bookworm", Some("bookworm"))
            .into_iter()
            .map(|index| line(index, |entry| Some(format!("/keys/{}", entry.len()))))
            .collect();
        assert_eq!(
            lines,
            [
                "deb [signed-by=/keys/19] http://mirror.invalid/debian/ bookworm main",
                "deb [signed-by=/k.gpg] http://mirror.invalid/security/ bookworm-security main",
            ]
        );
        assert!(belongs_to("bookworm/updates", "bookworm"));
        assert!(!belongs_to("trixie", "bookworm"));
    }

    #[test]
    fn another_suite_comes_from_the_debian_archives_of_the_host() {
        let targets = TARGETS.replace("Component: main\n", "Component: main\nOrigin: Debian\n")
            + "\nComponent: main\nOrigin: Vendor\nRelease: bookworm\n";
        let indexes = select(parse_targets(&targets), "bullseye", Some("bookworm"));
        let suites: Vec<_> = indexes.iter().map(|index| index.suite.as_str()).collect();
        assert_eq!(suites, ["bullseye", "bullseye-security"]);
    }

    #[test]
    fn image_gets_the_sources_without_the_login() {
        let indexes = indexes_on("https://me:p@ss@mirror.invalid/debian", "trixie");
        let expected = "deb https://mirror.invalid/debian-security trixie-security main\n";
        assert_eq!(line_for_image(&indexes[2]).as_deref(), Some(expected));
        assert_eq!(line_for_image(&indexes_on("file:///srv/debian", "trixie")[0]), None);
    }

    #[test]
    fn keyrings_are_found_in_both_kinds_of_source_files() {
        let sources = "# c\nTypes: deb\n# c\nSigned-By: /a.gpg\n\n\nTypes: deb\nSigned-By: /b.gpg\n";
        assert_eq!(keyring_in(sources, 0, true).as_deref(), Some("/a.gpg"));
        assert_eq!(keyring_in(sources, 1, true).as_deref(), Some("/b.gpg"));
        let list = "# c\ndeb [arch=amd64 signed-by=/c.gpg] http://x stable main\ndeb http://x stable main\n";
        assert_eq!(keyring_in(list, 1, false).as_deref(), Some("/c.gpg"));
        assert_eq!(keyring_in(list, 2, false), None);
    }

    #[test]
    fn proxies_are_kept_and_hooks_are_not() {
        let dump =
            "Acquire::http::Proxy \"http://p:1\";\nDPkg::Post-Invoke:: \"rm x\";\nAcquire::Retries \"3\";\n";
        assert_eq!(network_options(dump), "Acquire::http::Proxy \"http://p:1\";\nAcquire::Retries \"3\";\n");
    }
}
