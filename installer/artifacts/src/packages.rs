//! Parses Debian control paragraphs and computes dependency closures (deb-control(5), Debian Policy chapter
//! 7).
//!
//! The mirror's index has already selected a consistent set of packages. This module only finds the subset that
//! a component needs beyond the packages that the node provides.
//!
//! The `deb822` crate is not used: it would replace only the line splitting.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::package::LockedPackage;
use debversion::Version;

/// Whether `next` has one of the `installed` packages only in older versions, in Debian's order.
pub fn is_downgrade(installed: &[&LockedPackage], next: &[&LockedPackage]) -> bool {
    let version = |package: &LockedPackage| package.version.parse::<Version>().ok();
    installed.iter().any(|old| {
        let newest = next.iter().filter(|new| new.name == old.name).map(|new| version(new)).max();
        newest.is_some_and(|newest| newest < version(old))
    })
}

/// One package's control paragraph from the package lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Paragraph {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) arch: String,
    pub(crate) size: u64,
    pub(crate) sha256: String,
    /// The file's path in the archive.
    pub(crate) path: String,
    /// Dependencies as groups of alternatives, without version and architecture qualifiers.
    pub(crate) depends: Vec<Vec<String>>,
    pub(crate) provides: Vec<String>,
}

/// Reads a package list.
pub(crate) fn parse_paragraphs(text: &str) -> Vec<Paragraph> {
    text.split("\n\n").map(parse_paragraph).filter(|paragraph| !paragraph.name.is_empty()).collect()
}

fn parse_paragraph(text: &str) -> Paragraph {
    let mut paragraph = Paragraph::default();
    // A line that starts with a space continues the previous field. Debian never folds the fields that are read
    // here.
    let lines = text.lines().filter(|line| !line.starts_with(' '));
    for (field, value) in lines.filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        match field {
            "Package" => value.clone_into(&mut paragraph.name),
            "Version" => value.clone_into(&mut paragraph.version),
            "Architecture" => value.clone_into(&mut paragraph.arch),
            "SHA256" => value.clone_into(&mut paragraph.sha256),
            "Filename" => value.clone_into(&mut paragraph.path),
            "Size" => paragraph.size = value.parse().unwrap_or(0),
            "Depends" | "Pre-Depends" => paragraph.depends.extend(parse_depends(value)),
            "Provides" => paragraph.provides = parse_depends(value).into_iter().flatten().collect(),
            _ => {}
        }
    }
    paragraph
}

pub(crate) fn parse_depends(text: &str) -> Vec<Vec<String>> {
    let name = |item: &str| item.trim().split([' ', '(', '[', ':']).next().unwrap_or("").to_owned();
    text.split(',')
        .map(|group| group.split('|').map(name).filter(|name| !name.is_empty()).collect::<Vec<_>>())
        .filter(|group| !group.is_empty())
        .collect()
}

/// Returns `roots` and their transitive dependencies in `chosen`, skipping dependencies that are `provided`,
/// that is, already installed on the nodes.
///
/// `Err` names a dependency that no package in `chosen` satisfies.
pub(crate) fn closure<'a>(
    chosen: &'a BTreeMap<String, Paragraph>,
    roots: &[String],
    provided: &BTreeSet<String>,
) -> Result<BTreeMap<&'a str, &'a Paragraph>, String> {
    let virtual_names = provided.iter().filter_map(|name| chosen.get(name)).flat_map(|found| &found.provides);
    let satisfied: BTreeSet<&String> = provided.iter().chain(virtual_names).collect();

    let mut found = BTreeMap::new();
    let mut waiting: Vec<&str> = Vec::new();
    for root in roots {
        waiting.push(provider(chosen, root).ok_or_else(|| root.clone())?);
    }

    while let Some(name) = waiting.pop() {
        let Some(paragraph) = chosen.get(name) else { continue };
        if found.insert(name, paragraph).is_some() {
            continue;
        }

        for group in &paragraph.depends {
            if group.iter().any(|name| satisfied.contains(name)) {
                continue;
            }
            let one = group.iter().find_map(|name| provider(chosen, name));
            waiting.push(one.ok_or_else(|| format!("{name} needs {}", group.join(" or ")))?);
        }
    }
    Ok(found)
}

/// Finds the package in `chosen` that is called `name` or lists `name` under `Provides`.
fn provider<'a>(chosen: &'a BTreeMap<String, Paragraph>, name: &str) -> Option<&'a str> {
    if let Some((found, _)) = chosen.get_key_value(name) {
        return Some(found);
    }
    let provides_name = |paragraph: &Paragraph| paragraph.provides.iter().any(|provided| provided == name);
    chosen.iter().find(|(_, paragraph)| provides_name(paragraph)).map(|(found, _)| found.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_version_of_an_installed_package_is_a_downgrade() {
        let package = |name: &str, version: &str| LockedPackage {
            name: name.to_owned(),
            version: version.to_owned(),
            architecture: "amd64".to_owned(),
            sha256: castrum_model::names::Digest::of(b""),
            size: 0,
            path: None,
        };
        let installed = package("libc6", "2.36-9+deb12u10");

        for (name, version, expected) in
            [("libc6", "2.36-9+deb12u9", true), ("libc6", "2.36-9+deb12u11", false), ("other", "1", false)]
        {
            assert_eq!(is_downgrade(&[&installed], &[&package(name, version)]), expected, "{name} {version}");
        }
    }

    const PACKAGE_LIST: &str = "\
Package: etcd-server
Source: etcd (3.4.23-4)
Version: 3.4.23-4+b4
Architecture: amd64
Depends: adduser, libc6 (>= 2.34)
Pre-Depends: init-system-helpers (>= 1.54~)
Description: highly-available key value store -- daemon
 Depends: not-a-field
Size: 8438488
SHA256: 3a9445d4560ad6de1c375756b2a17d97713df44cbd20a658c871fe108af7ef5d

Package: adduser
Version: 3.134
Architecture: all
Depends: passwd, debconf (>= 0.5) | debconf-2.0
Size: 183272

Package: debconf
Version: 1.5.82
Architecture: all
Provides: debconf-2.0 (= 2)
Depends: perl-base:any

";

    fn chosen(text: &str) -> BTreeMap<String, Paragraph> {
        parse_paragraphs(text).into_iter().map(|paragraph| (paragraph.name.clone(), paragraph)).collect()
    }

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn paragraphs_of_a_package_list_are_read() {
        let all = parse_paragraphs(PACKAGE_LIST);
        assert_eq!(all.len(), 3);
        assert_eq!(all[0].size, 8_438_488);
        assert_eq!(all[0].depends, [vec!["adduser"], vec!["libc6"], vec!["init-system-helpers"]]);
        assert_eq!(all[1].depends, [vec!["passwd".to_owned()], vec!["debconf".into(), "debconf-2.0".into()]]);
        assert_eq!(all[2].provides, ["debconf-2.0"]);
        assert_eq!(all[2].depends, [vec!["perl-base"]]);
    }

    #[test]
    fn dependency_closure_omits_what_the_nodes_already_provide() {
        let chosen = chosen(PACKAGE_LIST);
        let roots = ["etcd-server".to_owned()];
        let names = |provided: &[&str]| {
            closure(&chosen, &roots, &set(provided)).map(|found| found.into_keys().collect::<Vec<_>>())
        };
        assert_eq!(names(&["libc6", "init-system-helpers", "adduser"]).unwrap(), ["etcd-server"]);
        let most = ["libc6", "init-system-helpers", "passwd", "perl-base"];
        assert_eq!(names(&most).unwrap(), ["adduser", "debconf", "etcd-server"]);
        // A provided package also satisfies the virtual packages in its `Provides` field.
        let most = ["libc6", "init-system-helpers", "passwd", "debconf"];
        assert_eq!(names(&most).unwrap(), ["adduser", "etcd-server"]);
        assert_eq!(names(&["libc6"]).unwrap_err(), "etcd-server needs init-system-helpers");
    }

    #[test]
    fn virtual_package_resolves_to_its_provider() {
        let chosen = chosen("Package: b\nProvides: virtual\n\nPackage: a\nDepends: missing | virtual\n\n");
        let found = closure(&chosen, &["a".to_owned()], &set(&[])).unwrap();
        assert_eq!(found.into_keys().collect::<Vec<_>>(), ["a", "b"]);
    }
}
