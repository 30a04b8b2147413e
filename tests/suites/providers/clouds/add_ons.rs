//! The catalog's add-ons for each cloud's controllers.

use std::fs;

use castrum_software::chart::Chart;
use castrum_tests::cloud::{Account, Cloud, start_provider};
use serde_json::{Map, json};

use crate::commands::run;

/// Upstream's charts would need a download, so only the add-ons with their own templates are rendered.
pub async fn add_ons_get_their_configuration_from_the_site(account: &Account) {
    let Account { cloud, program, settings, .. } = account;
    let provider = start_provider(*cloud, program, &"0123456789ab".parse().unwrap(), settings).await.unwrap();
    let variables = castrum_provider::Provider::capabilities(&provider).variables;

    let mut software = Map::new();
    let names: Vec<_> = Chart::built_in_names().filter(|name| name.starts_with(cloud.name())).collect();
    assert_eq!(names.len(), 2, "{names:?}");
    for name in names {
        let chart = Chart::built_in(name).unwrap();
        let mut values = json!(chart.with_defaults(&Map::new()).unwrap()).to_string();
        for (variable, value) in &variables {
            values = values.replace(&format!("${{site.{variable}}}"), value);
        }
        assert!(values.contains("castrum-0123456789ab-") && !values.contains("${site."), "{name}: {values}");

        let add_on = chart.package.add_on.unwrap();
        if add_on.repository.is_none() {
            let secrets: Map<_, _> =
                add_on.required_values.into_iter().map(|path| (path, json!("env:HOME"))).collect();
            software
                .insert(name.to_owned(), json!({ "chart": format!("castrum/{name}"), "secrets": secrets }));
        }
    }
    if software.is_empty() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let mut blueprint = json!({
        "apiVersion": "castrum/v1",
        "name": "add-ons",
        "sites": { "cloud": { "provider": cloud.name(), "settings": settings } },
        "groups": { "masters": { "role": "master", "count": 1 }, "agents": { "role": "agent", "count": 1 } },
        "stack": { "version": castrum_tests::stack::packaged_version() },
        "software": software,
    });
    if let Some(identity) = existing_identity(*cloud) {
        fs::write(dir.path().join("cluster.yaml"), format!("{blueprint:#}")).unwrap();
        let refusal = run(account, dir.path(), &["validate"], 10);
        assert!(refusal.contains("needs a cloud identity on the masters"), "{refusal}");
        blueprint["groups"]["masters"]["settings"] = json!({ "identity": identity });

        let mut without_targets = blueprint.clone();
        without_targets["groups"]["agents"]["role"] = json!("public-agent");
        fs::write(dir.path().join("cluster.yaml"), format!("{without_targets:#}")).unwrap();
        let refusal = run(account, dir.path(), &["validate"], 10);
        assert!(refusal.contains("needs a node with the role `agent`"), "{refusal}");
    }
    fs::write(dir.path().join("cluster.yaml"), format!("{blueprint:#}")).unwrap();
    let plan = run(account, dir.path(), &["plan", "--output=json"], 0);
    assert!(plan.contains("StorageClass/cloud-disk"), "{plan}");
}

fn existing_identity(cloud: Cloud) -> Option<String> {
    match cloud {
        Cloud::Gcp => Some(crate::only_gcp::SERVICE_ACCOUNT.to_owned()),
        Cloud::Azure => Some(format!(
            "{}/providers/Microsoft.ManagedIdentity/userAssignedIdentities/nodes",
            crate::only_azure::GROUP
        )),
        Cloud::Aws | Cloud::OpenStack => None,
    }
}
