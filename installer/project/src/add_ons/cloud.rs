//! Configures the add-ons that call a cloud's API.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::Problem;
use castrum_model::names::{ReleaseName, Role};
use castrum_software::chart::AddOn;
use itertools::Itertools;
use serde_json::Value;

use super::unmet;
use crate::error::{Error, ErrorClass};

const IDENTITY: &str = "identity";
const VARIABLE_START: &str = "${site.";
const IMAGE_TAG: &str = "${imageTag}";

/// Sets the release's `site`. There must be only one, because a controller manager cannot initialize the Nodes of another.
pub(super) fn bind_to_site(blueprint: &mut Blueprint, name: &ReleaseName, add_on: &AddOn) -> Option<Problem> {
    let provider = add_on.provider.as_ref()?;
    let groups = || blueprint.groups.values().filter(|group| group.count > 0);
    let mut sites: BTreeSet<_> = groups().map(|group| &group.site).collect();
    let site_name = sites.pop_first()?;
    let site = &blueprint.sites[site_name];
    if !sites.is_empty() || site.provider != *provider {
        let need = format!("all nodes in one site with the provider `{provider}`");
        return Some(unmet(name, &need, "remove the add-on, or move the groups"));
    }

    let has_identity = site.settings.contains_key(IDENTITY)
        || groups().all(|group| group.role != Role::Master || group.settings.contains_key(IDENTITY));
    if add_on.needs_identity && !has_identity {
        let hint = "set `settings.identity` in their group; docs/guides/cloud-controllers.md has the policy";
        return Some(unmet(name, "a cloud identity on the masters", hint));
    }
    if let Some(role) = add_on.needs_role
        && !groups().any(|group| group.role == role)
    {
        let need = format!("a node with the role `{}`", role.as_str());
        return Some(unmet(name, &need, "add such a group, or raise its `count`"));
    }

    blueprint.software.get_mut(name)?.site = Some(site_name.clone());
    None
}

/// The tag for the newest minor version that is not newer than Kubernetes `version`, as the version skew policy requires
/// (<https://kubernetes.io/releases/version-skew-policy/>).
pub fn image_tag<'a>(add_on: &'a AddOn, version: &str) -> Option<&'a str> {
    let minor = |version: &str| version.split('.').nth(1)?.parse::<u32>().ok();
    let cluster = minor(version)?;
    let tags = add_on.image_tags.iter().filter_map(|(version, tag)| Some((minor(version)?, tag.as_str())));
    tags.filter(|(minor, _)| *minor <= cluster).max().map(|(_, tag)| tag)
}

/// What the placeholders in an add-on's values stand for.
pub struct Variables<'a> {
    pub site: BTreeMap<String, String>,
    pub image_tag: Option<&'a str>,
}

/// Replaces `${imageTag}` and each `${site.NAME}` in the strings of `value`. Fails if `variables` lacks one.
pub fn substitute(value: &mut Value, variables: &Variables<'_>) -> Result<(), Error> {
    match value {
        Value::String(text) => *text = expand(&with_image_tag(text, variables.image_tag)?, &variables.site)?,
        Value::Array(items) => items.iter_mut().try_for_each(|item| substitute(item, variables))?,
        Value::Object(map) => map.values_mut().try_for_each(|item| substitute(item, variables))?,
        _ => {}
    }
    Ok(())
}

fn with_image_tag(text: &str, tag: Option<&str>) -> Result<String, Error> {
    if tag.is_none() && text.contains(IMAGE_TAG) {
        let message = format!("an add-on has no tag for `{text}` with this version of Kubernetes");
        return Err(
            Error::new(ErrorClass::InvalidBlueprint, message).hint("set the image in the release's `values`")
        );
    }
    Ok(text.replace(IMAGE_TAG, tag.unwrap_or_default()))
}

fn expand(text: &str, variables: &BTreeMap<String, String>) -> Result<String, Error> {
    let mut parts = text.split(VARIABLE_START);
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}').unwrap_or((part, ""));
        let Some(value) = variables.get(name) else {
            let known = variables.keys().join(", ");
            let message =
                format!("an add-on refers to `site.{name}`, which the site's provider does not report");
            return Err(Error::new(ErrorClass::InvalidBlueprint, message)
                .hint(format!("set that value in the release, or use one of: {known}")));
        };
        expanded.extend([value, rest]);
    }
    Ok(expanded)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn variables_are_replaced_at_any_depth_and_unknown_ones_are_refused() {
        let variables =
            Variables { site: [("region".to_owned(), "west".to_owned())].into(), image_tag: None };
        let mut values = json!({ "args": ["${site.region}-${site.region}a ${HOME}"] });
        substitute(&mut values, &variables).unwrap();
        assert_eq!(values, json!({ "args": ["west-westa ${HOME}"] }));

        let error = substitute(&mut json!("${site.regoin}"), &variables).unwrap_err();
        assert!(error.message.contains("`site.regoin`"), "{}", error.message);
        assert!(substitute(&mut json!("manager:${imageTag}"), &variables).is_err());
    }

    #[test]
    fn image_is_never_newer_than_kubernetes() {
        let tags = [("1.9", "old"), ("1.33", "new")].map(|(minor, tag)| (minor.to_owned(), tag.to_owned()));
        let add_on = AddOn { image_tags: tags.into(), ..AddOn::default() };
        let chosen = ["1.8.0", "1.32.9", "1.33", "1.34.3"].map(|version| image_tag(&add_on, version));
        assert_eq!(chosen, [None, Some("old"), Some("new"), Some("new")]);
    }
}
