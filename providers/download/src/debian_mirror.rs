//! Finds a Debian mirror for a machine whose apt has no package lists of Debian.

use std::path::Path;
use std::process::Command;

/// A shell script that prints `mirror URL` if a machine's files name a Debian mirror. It also runs on servers.
pub const SCRIPT: &str = include_str!("debian_mirror.sh");
/// A release package may run on a machine whose files name no mirror, so its builder can choose one.
const OF_PACKAGE: Option<&str> = option_env!("CASTRUM_DEFAULT_DEBIAN_MIRROR");

/// The mirror of the release package, or else one that this machine's files name.
pub fn fallback() -> Option<String> {
    match OF_PACKAGE {
        None | Some("") => named_below(Path::new("/")),
        Some(url) => Some(url.to_owned()),
    }
}

fn named_below(root: &Path) -> Option<String> {
    let output = Command::new("sh").args(["-c", SCRIPT, "sh"]).arg(root).output().ok()?;
    Some(str::from_utf8(&output.stdout).ok()?.strip_prefix("mirror ")?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn named_by(files: &[(&str, &str)]) -> Option<String> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        named_below(root.path())
    }

    #[test]
    fn sources_name_a_mirror_only_with_the_security_archive_beside_it() {
        let others = "deb https://vendor.test/linux/debian trixie stable\n\
            # deb http://old.test/debian trixie main\n# deb http://old.test/debian-security trixie-security main\n\
            deb https://me:secret@private.test/debian trixie main\n\
            deb https://me:secret@private.test/debian-security trixie-security main\n";
        assert_eq!(named_by(&[("etc/apt/sources.list", others)]), None);

        let cloud_image = [
            ("etc/apt/sources.list", others),
            ("etc/apt/mirrors/debian.list", "https://a.test/debian/\n"),
            ("etc/apt/mirrors/debian-security.list", "https://a.test/debian-security\n"),
        ];
        assert_eq!(named_by(&cloud_image).as_deref(), Some("https://a.test/debian"));
    }

    #[test]
    fn ubuntu_gets_the_default_of_debians_tools() {
        let template = "ChangelogURI: http://b.test/changelogs/%s\nBaseURI: https://b.test/debian/\n\
            BaseURI: https://c.test/debian/\n";
        let ubuntu = [
            (
                "etc/apt/sources.list.d/ubuntu.sources",
                "URIs: http://a.test/ubuntu/\nSuites: noble-security\n",
            ),
            ("usr/share/python-apt/templates/Debian.info", template),
        ];
        assert_eq!(named_by(&ubuntu).as_deref(), Some("https://b.test/debian"));
    }
}
