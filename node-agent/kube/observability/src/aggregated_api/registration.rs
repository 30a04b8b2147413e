//! Registers a group with the API server, unless another server such as metrics-server has it.

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{SYSTEM_NAMESPACE, delete_object, ignore_race};
use k8s_openapi::ByteString;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{
    APIService, APIServiceSpec, ServiceReference,
};
use kube::api::{ObjectMeta, Patch, PatchParams};
use kube::{Api, Client, Resource as _};

use super::discovery::{Group, PORT};

/// An `ExternalName` Service for the loopback address, so that each API server calls its own master.
const SERVICE: &str = "observability-api";
/// The `ClusterRole` that owns the registrations. If the stack drops it, Kubernetes deletes them too.
const OWNER: &str = "castrum:observability-api";

#[derive(Debug, PartialEq)]
enum Action {
    Register,
    Unregister,
}

fn own_service() -> ServiceReference {
    ServiceReference {
        namespace: Some(SYSTEM_NAMESPACE.to_owned()),
        name: Some(SERVICE.to_owned()),
        port: Some(PORT.into()),
    }
}

fn plan(live: Option<&APIServiceSpec>, desired: Option<&APIServiceSpec>) -> Option<Action> {
    let Some(live) = live else { return desired.map(|_| Action::Register) };

    if live.service != Some(own_service()) {
        return None;
    }

    match desired {
        Some(desired) => (live != desired).then_some(Action::Register),
        None => Some(Action::Unregister),
    }
}

/// All masters share the role. So once it lacks a group, a master that still has the old setting stops registering that.
fn may_register(role: &ClusterRole, name: &str) -> bool {
    let creating = role.rules.iter().flatten().filter(|rule| rule.verbs.iter().any(|verb| verb == "create"));
    creating.flat_map(|rule| rule.resource_names.iter().flatten()).any(|allowed| allowed == name)
}

/// `ca` is the PEM text of the server certificate's CA, or `None` if this server does not serve the group.
pub async fn reconcile(client: &Client, group: &Group, ca: Option<&[u8]>) -> Result<()> {
    let name = format!("{}.{}", group.version, group.name);
    let desired = ca.map(|ca| APIServiceSpec {
        group: Some(group.name.to_owned()),
        version: Some(group.version.to_owned()),
        service: Some(own_service()),
        ca_bundle: Some(ByteString(ca.to_vec())),
        group_priority_minimum: 100,
        version_priority: 100,
        insecure_skip_tls_verify: None,
    });

    let api = Api::<APIService>::all(client.clone());
    let live = api.get_opt(&name).await.with_context(|| format!("failed to read the APIService {name}"))?;
    let live = live.unwrap_or_default();
    let Some(action) = plan(live.spec.as_ref(), desired.as_ref()) else { return Ok(()) };

    let owner = Api::<ClusterRole>::all(client.clone()).get(OWNER).await?;
    if action == Action::Register && !may_register(&owner, &name) {
        return Ok(());
    }

    tracing::info!("{action:?} {name}");
    let written = match action {
        Action::Register => {
            // Without a version to compare, only a conflict protects an object that was created since the read.
            let params = PatchParams { force: live.spec.is_some(), ..PatchParams::apply(OWNER) };
            let metadata = ObjectMeta {
                name: Some(name.clone()),
                owner_references: Some(owner.owner_ref(&()).into_iter().collect()),
                resource_version: live.metadata.resource_version,
                ..ObjectMeta::default()
            };
            let object = APIService { metadata, spec: desired, status: None };
            ignore_race(api.patch(&name, &params, &Patch::Apply(object)).await)
        }
        Action::Unregister => delete_object(&api, &live).await,
    };
    written.with_context(|| format!("failed to write the APIService {name}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn group_that_the_role_may_only_delete_is_not_registered() {
        let rules = json!([
            { "resourceNames": ["logs", "metrics"], "verbs": ["get", "delete"] },
            { "resourceNames": ["logs"], "verbs": ["create", "patch"] },
        ]);
        let role = ClusterRole { rules: serde_json::from_value(rules).unwrap(), ..ClusterRole::default() };

        assert_eq!(["logs", "metrics"].map(|name| may_register(&role, name)), [true, false]);
    }
}
