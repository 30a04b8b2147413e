//! Finds the URLs of Debian's archives.

use std::{env, fs};

use castrum_download::debian_mirror;
use tokio::process::Command;

#[derive(Debug)]
pub(super) struct ArchiveUrls {
    pub(super) main: String,
    pub(super) security: String,
}

impl ArchiveUrls {
    /// Takes the first of: the blueprint's mirror, `CASTRUM_DEBIAN_MIRROR`, apt's sources, and the fallback.
    pub(super) async fn find(named: Option<&str>) -> Option<Self> {
        let variable = env::var("CASTRUM_DEBIAN_MIRROR").ok().filter(|url| !url.is_empty());
        if let Some(url) = named.or(variable.as_deref()) {
            return Some(Self::beside(url));
        }

        let mut apt = Command::new("apt-get");
        apt.args(["indextargets", "--format", "$(LABEL)=$(SITE)", "Origin: Debian"]).kill_on_drop(true);
        let targets = apt.output().await.map_or_default(|output| output.stdout);
        Self::from_apt(&String::from_utf8_lossy(&targets))
            .or_else(|| debian_mirror::fallback().as_deref().map(Self::beside))
    }

    fn beside(url: &str) -> Self {
        let main = url.trim_end_matches('/').to_owned();
        Self { security: format!("{main}-security"), main }
    }

    fn from_apt(targets: &str) -> Option<Self> {
        let find = |label: &str| targets.lines().find_map(|line| http_url(line.strip_prefix(label)?));
        let Self { main, security } = Self::beside(&find("Debian=")?);
        Some(Self { main, security: find("Debian-Security=").unwrap_or(security) })
    }
}

/// Debian's cloud images keep the URL in a mirror list (apt-transport-mirror(1)).
fn http_url(site: &str) -> Option<String> {
    let list = match site.strip_prefix("mirror+file:") {
        Some(path) => fs::read_to_string(path).ok()?,
        None => site.to_owned(),
    };
    let url = list.lines().find(|line| line.starts_with("http"))?.split_whitespace().next()?;
    Some(url.trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_archive_has_its_own_source() {
        let list = tempfile::NamedTempFile::new().unwrap();
        fs::write(&list, "# http://old.test\nhttps://b.test/security/\tpriority:1\n").unwrap();
        let targets = format!(
            "Debian=cdrom://disc\nDebian=http://a.test/debian\nDebian-Security=mirror+file:{}\n",
            list.path().display()
        );
        let urls = ArchiveUrls::from_apt(&targets).unwrap();
        assert_eq!([urls.main, urls.security], ["http://a.test/debian", "https://b.test/security"]);
    }
}
