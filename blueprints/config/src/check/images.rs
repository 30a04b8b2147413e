//! Validates the `architecture`, `os` and `image` fields of sites and groups.

use castrum_model::names::Role;
use castrum_model::os::BUILDABLE;

use super::Validator;
use crate::document::Code;
use crate::document::path::steps;
use crate::document::raw::{RawGroup, RawSite};

/// The providers that build their images instead of looking them up.
const BUILDERS: [&str; 3] = ["local", "libvirt", "metal"];

impl Validator<'_> {
    pub(super) fn images(&mut self) {
        let raw = self.raw;
        let document = self.document;
        let [sites, groups] =
            ["sites", "groups"].map(|section| document.entries_with(section, &["os", "image"]));
        for site in raw.sites.iter().filter(|site| sites.contains(site.name.as_str())) {
            self.image("sites", &site.name, site.os.as_deref(), Some(site));
        }
        for group in raw.groups.iter().filter(|group| groups.contains(group.name.as_str())) {
            self.image("groups", &group.name, group.os.as_deref(), self.site(group));
        }
    }

    /// Checks that the masters have one architecture, and so have the groups that share an image.
    pub(super) fn architectures(&mut self) {
        let groups = &self.raw.groups;
        let shared_image_site = |validator: &Self, group: &RawGroup| {
            let site = validator.site(group)?;
            let has_image = site.image.is_some() || site.settings.contains_key("image");
            (has_image && group.os.is_none() && group.image.is_none()).then(|| site.name.clone())
        };

        for group in groups.iter().filter(|group| !group.architecture.is_default()) {
            let site = shared_image_site(self, group);
            let mut others = groups.iter().filter(|other| other.architecture != group.architecture);
            let is_master = |group: &RawGroup| group.role == Some(Role::Master);
            let (message, hint) = if is_master(group) && others.clone().any(is_master) {
                ("all masters must have the same `architecture`", "set it on every group of masters")
            } else if site.is_some() && others.any(|other| shared_image_site(self, other) == site) {
                let hint = "give this group its own `image` or its own site";
                ("the site's image cannot serve two architectures", hint)
            } else {
                continue;
            };

            let path = steps!["groups", group.name.as_str(), "architecture"];
            self.key_error(Code::Conflict, path, message, hint);
        }
    }

    /// Checks the entry `name` of `section`, which is `sites` or `groups`. Its machines are in `site`.
    fn image(&mut self, section: &str, name: &str, os: Option<&str>, site: Option<&RawSite>) {
        let has = |key: &'static str| self.document.contains(steps![section, name, "image", key]);
        match (has("url"), has("path"), has("sha256")) {
            (true, true, _) => {
                let message = "an image cannot have both a `url` and a `path`";
                let path = steps![section, name, "image", "path"];
                self.key_error(Code::Conflict, path, message, "remove one of them");
            }
            (false, false, true) => {
                let message = format!("`{section}.{name}.image` needs a `url` or a `path`");
                let hint = "add the location of the file that has this `sha256`";
                self.error(Code::MissingKey, steps![section, name, "image"], &message, hint);
            }
            _ => {}
        }

        let (Some(os), Some(site)) = (os, site) else { return };
        let provider = site.provider.as_deref().unwrap_or_default();
        let (message, hint) = if provider == "ssh" {
            ("provider `ssh` does not support `os`: existing hosts keep their own".to_owned(), "remove `os`")
        } else if self.document.contains(steps![section, name, "image"]) {
            ("`os` and `image` both choose the machines' image".to_owned(), "remove one of them")
        } else if site.settings.contains_key("image") {
            let message = format!("`sites.{}.settings.image` chooses the image of the whole site", site.name);
            (message, "remove that setting or `os`, or move the group to a second site")
        } else if BUILDERS.contains(&provider) && BUILDABLE.iter().all(|(release, _)| *release != os) {
            let hint =
                "use a Debian release; on `libvirt` and `metal`, `image` can name a vendor's image instead";
            (format!("provider `{provider}` cannot build an image of `{os}`"), hint)
        } else {
            return;
        };
        self.key_error(Code::Conflict, steps![section, name, "os"], &message, hint);
    }
}

#[cfg(test)]
mod tests {
    use crate::check::check;
    use crate::document::read;

    /// The OS release of the masters, or the findings.
    fn release(site: &str, group: &str) -> Result<String, String> {
        let text = format!(
            "apiVersion: castrum/v1\nname: a\nsites: {{ here: {{ provider: {site} }} }}\n\
             groups: {{ masters: {{ role: master, {group} }} }}\n"
        );
        let checked = check(&read("test", text.as_bytes())).map_err(|findings| format!("{findings:?}"))?;
        Ok(checked.blueprint.image_of(&checked.blueprint.groups["masters"]).release)
    }

    #[test]
    fn group_overrides_the_os_of_its_site() {
        assert_eq!(release("local", "count: 1").unwrap(), "debian-13");
        assert_eq!(release("local, os: debian-12", "count: 1").unwrap(), "debian-12");
        assert_eq!(release("local, os: debian-12", "os: debian-11").unwrap(), "debian-11");
    }

    #[test]
    fn os_that_cannot_take_effect_is_refused() {
        let both = format!("os: debian-11, image: {{ path: a.raw, sha256: {} }}", "a".repeat(64));
        for (site, group, expected) in [
            ("local", "os: rocky-9", "cannot build an image of `rocky-9`"),
            ("ssh", "os: debian-11, machines: [{ address: h }]", "does not support `os`"),
            ("ssh, os: debian-11", "machines: [{ address: h }]", "does not support `os`"),
            (
                "sim",
                "count: 2 }, arm: { role: master, count: 1, architecture: arm64",
                "the same `architecture`",
            ),
            (
                "gcp, settings: { image: own }",
                "count: 1 }, arm: { role: agent, architecture: arm64",
                "two architectures",
            ),
            ("libvirt", both.as_str(), "both choose"),
            ("gcp, settings: { image: own }", "os: debian-11", "the image of the whole site"),
        ] {
            let error = release(site, group).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
