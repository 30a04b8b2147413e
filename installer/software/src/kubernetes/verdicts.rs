//! Reads the objects that [`castrum_kube_api::verdicts`] judges.

use std::collections::BTreeSet;

use castrum_kube_api::https;
use castrum_kube_api::ingress::PROBLEMS_NAME;
use castrum_kube_api::keys::SYSTEM_NAMESPACE;
use castrum_kube_api::verdicts::{HttpRoute, JOB_POD_SELECTOR, Judged, Summary, Verdicts, judge, summarize};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::jiff::Timestamp;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;

use super::ext::{ApiExt as _, ClientExt as _};
use super::scope::Scope;
use crate::Error;

/// The objects of one kind.
#[derive(Default)]
struct Listing {
    summaries: Vec<Summary>,
    /// The kind, if some of its objects could not be read.
    unread: Option<String>,
}

impl Listing {
    fn of<K: Judged>(objects: &[K]) -> Self {
        Self { summaries: objects.iter().filter_map(summarize).collect(), unread: None }
    }

    fn partial<K: Judged>(objects: &[K]) -> Self {
        Self { unread: Some(K::kind(&()).into_owned()), ..Self::of(objects) }
    }
}

/// The verdicts about the objects in `scope`, as far as the user may read them.
pub(super) async fn read(client: &Client, scope: &Scope) -> Result<Verdicts, Error> {
    let listings = try_join_all([
        namespaced::<Deployment>(client, scope, "").boxed_local(),
        namespaced::<StatefulSet>(client, scope, "").boxed_local(),
        namespaced::<DaemonSet>(client, scope, "").boxed_local(),
        namespaced::<HorizontalPodAutoscaler>(client, scope, "").boxed_local(),
        namespaced::<CronJob>(client, scope, "").boxed_local(),
        namespaced::<Job>(client, scope, "").boxed_local(),
        namespaced::<Pod>(client, scope, JOB_POD_SELECTOR).boxed_local(),
        namespaced::<PersistentVolumeClaim>(client, scope, "").boxed_local(),
        namespaced::<Service>(client, scope, "").boxed_local(),
        namespaced::<EndpointSlice>(client, scope, "").boxed_local(),
        namespaced::<Ingress>(client, scope, "").boxed_local(),
        // A broken CRD must not hide all releases.
        namespaced::<HttpRoute>(client, scope, "").map(|listed| Ok(listed.unwrap_or_default())).boxed_local(),
        classes::<IngressClass>(client).map(Ok).boxed_local(),
        classes::<StorageClass>(client).map(Ok).boxed_local(),
        ingress_record(client, PROBLEMS_NAME).map(Ok).boxed_local(),
        ingress_record(client, https::CONFIG_MAP).map(Ok).boxed_local(),
    ])
    .await?;

    let unread: BTreeSet<_> = listings.iter().filter_map(|listing| listing.unread.clone()).collect();
    let summaries: Vec<_> = listings.into_iter().flat_map(|listing| listing.summaries).collect();
    let mut verdicts = judge(&summaries, &unread, Timestamp::now());

    // The ingress's records cover all namespaces.
    if let Scope::Namespaces(names) = scope {
        verdicts.retain(|id, _| names.contains(&id.namespace));
    }
    Ok(verdicts)
}

async fn namespaced<K>(client: &Client, scope: &Scope, selector: &str) -> Result<Listing, Error>
where
    K: Judged + Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
{
    let error = match scope.list_labeled::<K>(client, selector).await {
        Ok(objects) => return Ok(Listing::of(&objects)),
        Err(error) => error,
    };

    let permitted = scope.permitted(client, &K::group(&()), &K::plural(&())).await?;
    if permitted == *scope {
        return Err(error);
    }
    Ok(Listing::partial(&permitted.list_labeled::<K>(client, selector).await?))
}

/// A role in a namespace does not allow this.
async fn classes<K: Judged + Clone + DeserializeOwned>(client: &Client) -> Listing {
    match client.all::<K>().list_all().await {
        Ok(objects) => Listing::of(&objects),
        Err(_) => Listing::partial::<K>(&[]),
    }
}

/// Empty for a tenant.
async fn ingress_record(client: &Client, name: &str) -> Listing {
    let record = client.within::<ConfigMap>(SYSTEM_NAMESPACE).find(name).await;
    Listing::of(record.unwrap_or_default().as_slice())
}
