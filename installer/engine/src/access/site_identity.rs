//! Pins and verifies the account and the network of each site.

use castrum_config::blueprint::Site;
use castrum_model::names::{ResourceKind, SiteName};
use castrum_model::resource::Capabilities;
use castrum_model::settings::Settings;
use castrum_planner::record::{ClusterRecord, LockedSite};
use castrum_project::error::Error;
use castrum_reconcile::{Sites, identity_mismatch};
use serde_json::Value;

/// Delays in milliseconds before each attempt to read a site's identity.
const IDENTITY_DELAYS_MS: [u64; 5] = [0, 500, 1_500, 4_000, 8_000];

/// Refuses a site whose identity, such as its cloud account and region, differs from the one in the lock file. Every later
/// observation repeats this check.
pub(crate) async fn verify_identity(
    sites: &mut Sites,
    site: &SiteName,
    record: &ClusterRecord,
) -> Result<(), Error> {
    let Some(pinned) = record.pins.sites.get(site).and_then(|site| site.identity.as_deref()) else {
        return Ok(());
    };
    if let Some(mismatch) = identity_mismatch(pinned, &sites.observe_site(site).await) {
        return Err(Error::refused(format!("the identity of the site `{site}` has changed: {mismatch}"))
        .hint("use the credentials, region or host that the cluster was created with")
        .hint("to move the cluster, declare a second site and move the groups there")
        .hint(format!("if the pinned site no longer exists, remove it from the blueprint and run `castrum state forget {site}`")));
    }
    sites.require_identity(site, pinned);
    Ok(())
}

/// Refuses a change of a cloud site's `private` or `network` setting, except for added subnets.
pub(crate) fn refuse_changed_network(
    name: &SiteName,
    site: &Site,
    provider: &Capabilities,
    record: &ClusterRecord,
) -> Result<(), Error> {
    // Nothing is created in a site before its identity is pinned.
    let is_in_use = |pinned: &&LockedSite| pinned.provider == site.provider && pinned.identity.is_some();
    let is_cloud = provider.kinds.contains(&ResourceKind::Firewall);
    let Some(pinned) = record.pins.sites.get(name).filter(|pinned| is_cloud && is_in_use(pinned)) else {
        return Ok(());
    };

    for (setting, default) in [("network", Value::Null), ("private", Value::Bool(false))] {
        let value = |settings: &Settings| settings.get(setting).unwrap_or(&default).clone();
        let declared = value(&site.settings);
        let applied = value(&pinned.settings);
        if !extends(&declared, &applied) {
            let text =
                format!("`sites.{name}.settings.{setting}` cannot change after the site has been created");
            let revert = if applied == default {
                format!("remove `{setting}` again")
            } else {
                format!("restore `{setting}: {applied}`")
            };
            return Err(Error::refused(text).hint(revert).hint(
                "to move the cluster, declare a second site with the new setting and move the groups there",
            ));
        }
    }
    Ok(())
}

/// Whether `declared` equals `applied`, apart from additional keys and list items.
pub(crate) fn extends(declared: &Value, applied: &Value) -> bool {
    match (declared, applied) {
        (Value::Object(declared), Value::Object(applied)) => {
            applied.iter().all(|(key, old)| declared.get(key).is_some_and(|new| extends(new, old)))
        }
        (Value::Array(declared), Value::Array(applied)) => applied.iter().all(|item| declared.contains(item)),
        _ => declared == applied,
    }
}

/// Pins the identity of each site that reports one and has none in the lock file yet, and the parts that the
/// identity of a site with zones has gained.
pub(crate) async fn pin_identities(sites: &Sites, record: &mut ClusterRecord) -> Result<(), Error> {
    let capabilities = sites.capabilities();
    for (name, site) in &mut record.pins.sites {
        let Some(provider) = capabilities.get(name).filter(|provider| provider.identity) else { continue };
        match &mut site.identity {
            None => site.identity = Some(read_identity(sites, name).await?),
            Some(pinned) if !provider.zones.is_empty() => {
                let observation = sites.observe_site(name).await;
                if identity_mismatch(pinned, &observation).is_none()
                    && let Some(identity) = observation.identity
                {
                    *pinned = identity;
                }
            }
            Some(_) => {}
        }
    }
    Ok(())
}

async fn read_identity(sites: &Sites, site: &SiteName) -> Result<String, Error> {
    let clock = sites.clock();
    let mut reason = None;
    for delay in IDENTITY_DELAYS_MS {
        clock.sleep_until(clock.now().plus(delay)).await;
        let mut observation = sites.observe_site(site).await;
        if let Some(identity) = observation.identity {
            return Ok(identity);
        }
        reason = observation.unobserved.pop().map(|unobserved| unobserved.reason);
    }
    let reason = reason.unwrap_or_else(|| "the provider reported none".to_owned());
    Err(Error::unreachable_site(format!("cannot read the identity of the site `{site}`: {reason}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn existing_network_may_only_gain_subnets() {
        let applied = json!({ "id": "net", "subnets": ["a"] });
        for (declared, is_allowed) in [
            (json!({ "id": "net", "subnets": ["b", "a"], "publicSubnets": ["c"] }), true),
            (json!({ "id": "net", "subnets": ["b"] }), false),
            (json!({ "id": "other", "subnets": ["a"] }), false),
            (Value::Null, false),
        ] {
            assert_eq!(extends(&declared, &applied), is_allowed, "{declared}");
        }
        assert!(!extends(&applied, &Value::Null));
    }
}
