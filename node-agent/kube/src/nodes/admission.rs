//! Publishes the current nodes for the admission policy `castrum-node-registration`, which keeps a removed agent from
//! registering again.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};

use super::{Record, is_outdated, read_declared};
use crate::api::ignore_race;

pub(super) const LABEL: &str = "castrum.internal/current-nodes";
/// The time at which a master received the published list.
const RECEIVED_ANNOTATION: &str = "castrum.internal/received";

/// The update that gives `published` the address of each declared node, or `None` if it is current.
fn plan(mut published: ConfigMap, declared: &BTreeMap<String, Record>, now: Timestamp) -> Option<ConfigMap> {
    let received = declared.values().next()?.received;
    let addresses = declared.iter().map(|(name, record)| (name.clone(), record.address.clone()));
    let addresses: Option<BTreeMap<_, _>> = Some(addresses.collect());

    let recorded = published.annotations().get(RECEIVED_ANNOTATION).and_then(|text| text.parse().ok());
    if published.data == addresses || is_outdated(received, recorded.unwrap_or_default(), now) {
        return None;
    }

    published.data = addresses;
    published.annotations_mut().insert(RECEIVED_ANNOTATION.to_owned(), received.to_string());
    Some(published)
}

/// Updates the `ConfigMap` with the label [`LABEL`], once the component `addons` has created it.
pub(super) async fn publish(api: &Api<ConfigMap>, mut labeled: Vec<ConfigMap>, file: &Path) -> Result<()> {
    let declared = read_declared(file).with_context(|| format!("failed to read {}", file.display()))?;
    let update = labeled.pop().and_then(|published| plan(published, &declared, Timestamp::now()));
    let Some(update) = update else { return Ok(()) };

    let replaced = api.replace(&update.name_any(), &PostParams::default(), &update).await;
    ignore_race(replaced).context("failed to publish the list of current nodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declared(names: &[&str], second: i64) -> BTreeMap<String, Record> {
        let record = Record { received: Timestamp::from_second(second).unwrap(), ..Record::default() };
        names.iter().map(|&name| (name.to_owned(), record.clone())).collect()
    }

    #[test]
    fn master_with_an_older_list_does_not_readmit_a_node() {
        let now = Timestamp::now();
        let before = declared(&["kept", "removed"], 10);
        let after = declared(&["kept"], 20);

        let published = plan(ConfigMap::default(), &before, now).unwrap();
        let published = plan(published, &after, now).unwrap();
        assert_eq!(published.data.as_ref().unwrap().keys().collect::<Vec<_>>(), ["kept"]);

        assert_eq!(plan(published.clone(), &before, now), None);
        assert_eq!(plan(published, &after, now), None);
    }
}
