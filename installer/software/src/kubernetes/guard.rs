//! Keeps tenants away from the records of Castrum's releases. See `docs/design/software.md`.
//!
//! A label on the namespace reserves the name of a release. The admission policy in `guard.yaml` then lets only
//! administrators write the Secrets that Helm would read for that name.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_provider::poll::Poller;
use futures_util::future::try_join;
use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::core::v1::{Namespace, Secret};
use k8s_openapi::jiff;
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::ext::{ApiExt as _, ClientExt as _, Meta, ObjectExt as _};
use super::history::{RELEASE_NAME_ANNOTATION, RELEASE_NAMESPACE_ANNOTATION, ReleaseId};
use crate::chart::parse_document;
use crate::{Error, ErrorKind};

/// The name of the policy and of its binding.
const POLICY: &str = "castrum-release-records";
const MANAGER: &str = "castrum";
/// Followed by the name of a release. The value is [`RESERVED`], or [`Guard::id`] once no older record is left.
const LABEL_PREFIX: &str = "castrum.internal/release.";
const RESERVED: &str = "reserved";

/// The time for the other API servers to enforce a change. Each one reloads its policies once a second.
pub(super) const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// The installed policy.
pub struct Guard {
    client: Client,
    /// Changes if the policy or its binding is deleted and created again, because a tenant could write meanwhile.
    id: String,
}

impl Guard {
    async fn find(client: &Client) -> Result<Option<Self>, Error> {
        let policies = client.all::<Meta<ValidatingAdmissionPolicy>>();
        let bindings = client.all::<Meta<ValidatingAdmissionPolicyBinding>>();
        let (policy, binding) = try_join(policies.find(POLICY), bindings.find(POLICY)).await?;

        Ok(policy.zip(binding).map(|(policy, binding)| Self {
            client: client.clone(),
            id: Digest::of_json(&[policy.uid(), binding.uid()]).short().to_owned(),
        }))
    }

    /// Creates or updates the policy.
    pub(super) async fn install(client: &Client) -> Result<Self, Error> {
        let existing = Self::find(client).await?;

        let policy: Value = parse_document(include_str!("guard.yaml")).expect("the policy is valid YAML");
        let binding = json!({
            "apiVersion": policy["apiVersion"],
            "kind": "ValidatingAdmissionPolicyBinding",
            "metadata": { "name": POLICY },
            "spec": { "policyName": POLICY, "validationActions": ["Deny"] },
        });
        client.all::<Meta<ValidatingAdmissionPolicy>>().apply(POLICY, MANAGER, &policy).await?;
        client.all::<Meta<ValidatingAdmissionPolicyBinding>>().apply(POLICY, MANAGER, &binding).await?;
        if let Some(guard) = existing {
            return Ok(guard);
        }

        sleep(PROPAGATION_DELAY).await;
        Self::find(client).await?.ok_or_else(not_enforced)
    }

    /// Locks tenants out of the records of `release`, and creates its namespace if that is missing.
    pub(super) async fn reserve(&self, release: &ReleaseId) -> Result<(), Error> {
        let namespaces = self.client.all::<Meta<Namespace>>();
        if namespaces.find(&release.namespace).await?.is_none() {
            // Without these marks, Helm would refuse a chart that has this Namespace among its objects.
            let metadata = json!({
                "name": release.namespace,
                "labels": { "name": release.namespace, "app.kubernetes.io/managed-by": "Helm" },
                "annotations": {
                    RELEASE_NAME_ANNOTATION: release.name,
                    RELEASE_NAMESPACE_ANNOTATION: release.namespace,
                },
            });
            let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata });
            namespaces.apply(&release.namespace, MANAGER, &namespace).await?;
        }

        set_label(&self.client, release, Some(RESERVED)).await?;
        self.await_enforcement(release).await
    }

    /// Waits until the API refuses a record that the policy treats like a tenant's.
    async fn await_enforcement(&self, release: &ReleaseId) -> Result<(), Error> {
        let secrets = self.client.within::<Meta<Secret>>(&release.namespace);
        let dry_run = PatchParams::apply(MANAGER).dry_run();
        // A tenant cannot foresee this name, and so cannot have taken it.
        let name = format!("castrum-probe-{}", jiff::Timestamp::now().as_nanosecond());
        let probe = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "type": "castrum.internal/probe",
            "metadata": { "name": name, "labels": { "owner": "helm", "name": release.name } },
        });

        let poller = Poller::new(PROBE_INTERVAL, PROBE_TIMEOUT);
        loop {
            match secrets.patch_opt(&name, &dry_run, Patch::Apply(&probe)).await {
                // Only the message tells which policy has refused a request.
                Err(error) if error.mentions(POLICY) => return Ok(()),
                _ if poller.wait().await => {}
                result => return Err(result.err().unwrap_or_else(not_enforced)),
            }
        }
    }

    /// Declares that an administrator has written all records of `release`, which must be reserved.
    pub(super) async fn trust(&self, release: &ReleaseId) -> Result<(), Error> {
        set_label(&self.client, release, Some(&self.id)).await
    }
}

/// Lets tenants use the name of `release` again.
pub(super) async fn end_reservation(client: &Client, release: &ReleaseId) -> Result<(), Error> {
    set_label(client, release, None).await
}

/// The releases that the policy has guarded ever since [`Guard::trust`], in one namespace or in all.
pub(super) async fn guarded_releases(
    client: &Client,
    namespace: Option<&str>,
) -> Result<BTreeSet<ReleaseId>, Error> {
    let mut releases = BTreeSet::new();
    let Some(guard) = Guard::find(client).await? else { return Ok(releases) };

    let api = client.all::<Meta<Namespace>>();
    let namespaces = match namespace {
        Some(name) => Vec::from_iter(api.find(name).await?),
        None => api.list_all().await?,
    };

    for namespace in &namespaces {
        let current = namespace.labels().iter().filter(|(_, value)| **value == guard.id);
        let names = current.filter_map(|(key, _)| key.strip_prefix(LABEL_PREFIX));
        releases.extend(names.map(|name| ReleaseId::new(namespace.name(), name)));
    }
    Ok(releases)
}

async fn set_label(client: &Client, release: &ReleaseId, value: Option<&str>) -> Result<(), Error> {
    let patch = json!({ "metadata": { "labels": { format!("{LABEL_PREFIX}{}", release.name): value } } });
    client.all::<Meta<Namespace>>().merge(&release.namespace, &patch).await
}

fn not_enforced() -> Error {
    let message =
        format!("the API does not enforce the policy `{POLICY}`, which protects Helm's records from tenants");
    Error::new(ErrorKind::Release, message)
        .hint("enable the API server's admission plugin ValidatingAdmissionPolicy")
}
