//! Reads the input of the autoscaler, and records its decisions as events.

use castrum_watch::autoscaler::{Objects, is_unschedulable, trim_daemon_set, trim_pod};
use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod};
use kube::Client;
use kube::api::ListParams;
use kube::runtime::events::{Event, EventType, Recorder};

use super::ext::{ApiExt as _, ClientExt as _};
use crate::Error;

/// The API refuses a note of more than 1 kB.
const MAX_NOTE_CHARS: usize = 1000;

/// Lists the pods before the Nodes, so that the Node of every pod is known.
pub async fn read_objects(client: &Client) -> Result<Objects, Error> {
    let live = ListParams::default().fields("status.phase!=Succeeded,status.phase!=Failed");
    let pods = client.all().list_trimmed(live, trim_pod).await?;

    Ok(Objects {
        pods,
        nodes: read_nodes(client).await?,
        daemon_sets: client.all().list_trimmed(ListParams::default(), trim_daemon_set).await?,
        quotas: client.all().list_all().await?,
        budgets: client.all().list_all().await?,
        namespaces: client.all().list_all().await?,
        claims: client.all().list_all().await?,
        volumes: client.all().list_all().await?,
        storage_classes: client.all().list_all().await?,
    })
}

pub async fn read_nodes(client: &Client) -> Result<Vec<Node>, Error> {
    client.all().list_all().await
}

/// The UIDs of the pods for which the scheduler has found no node.
pub async fn unschedulable_pods(client: &Client) -> Result<Vec<String>, Error> {
    let unbound =
        client.all::<Pod>().list_trimmed(ListParams::default().fields("spec.nodeName="), trim_pod).await?;
    Ok(unbound.into_iter().filter(is_unschedulable).filter_map(|pod| pod.metadata.uid).collect())
}

pub async fn record_event(
    client: &Client,
    object: &ObjectReference,
    reason: &str,
    note: &str,
) -> Result<(), Error> {
    let event = Event {
        type_: EventType::Normal,
        reason: reason.to_owned(),
        action: "Autoscaling".to_owned(),
        note: Some(note.chars().filter(char::is_ascii).take(MAX_NOTE_CHARS).collect()),
        secondary: None,
    };
    Ok(Recorder::new(client.clone(), "castrum-watch".into()).publish(&event, object).await?)
}
