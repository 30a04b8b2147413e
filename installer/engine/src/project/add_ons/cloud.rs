//! Configures the add-ons that call a cloud's API.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::Problem;
use castrum_model::names::{ReleaseName, Role};
use castrum_software::chart::AddOn;
use serde_json::Value;

use super::unmet;
use crate::error::{Error, ErrorClass};

const IDENTITY: &str = "identity";
const VARIABLE_START: &str = "${site.";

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

/// Replaces each `${site.NAME}` in the strings of `value`. Fails if `variables` lacks a name.
pub(crate) fn substitute(value: &mut Value, variables: &BTreeMap<String, String>) -> Result<(), Error> {
    match value {
        Value::String(text) => *text = expand(text, variables)?,
        Value::Array(items) => items.iter_mut().try_for_each(|item| substitute(item, variables))?,
        Value::Object(map) => map.values_mut().try_for_each(|item| substitute(item, variables))?,
        _ => {}
    }
    Ok(())
}

fn expand(text: &str, variables: &BTreeMap<String, String>) -> Result<String, Error> {
    let mut parts = text.split(VARIABLE_START);
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once('}').unwrap_or((part, ""));
        let Some(value) = variables.get(name) else {
            let known: Vec<_> = variables.keys().map(String::as_str).collect();
            let message =
                format!("an add-on refers to `site.{name}`, which the site's provider does not report");
            return Err(Error::new(ErrorClass::InvalidBlueprint, message)
                .hint(format!("set that value in the release, or use one of: {}", known.join(", "))));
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
        let variables = [("region".to_owned(), "west".to_owned())].into();
        let mut values = json!({ "args": ["${site.region}-${site.region}a ${HOME}"] });
        substitute(&mut values, &variables).unwrap();
        assert_eq!(values, json!({ "args": ["west-westa ${HOME}"] }));

        let error = substitute(&mut json!("${site.regoin}"), &variables).unwrap_err();
        assert!(error.message.contains("`site.regoin`"), "{}", error.message);
    }
}
