//! Stops adding nodes for a pod that the last one did not help.
//!
//! An admission webhook or a `LimitRange` can make a new node fuller than predicted. The group would grow and shrink forever.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use super::decision::decide;
use super::pods::is_unschedulable;
use super::types::{Decision, Group, Objects};

const RETRY_MS: u64 = 6 * 3_600_000;

/// What earlier decisions did for the pods that are still pending, by their UIDs.
#[derive(Debug, Default)]
pub struct Attempts {
    added_nodes: BTreeMap<String, NodeName>,
    futile_since: BTreeMap<String, Timestamp>,
}

impl Attempts {
    pub fn record(&mut self, decision: &Decision<'_>) {
        for (node, pods) in &decision.additions {
            let uids = pods.iter().filter_map(|pod| pod.metadata.uid.clone());
            self.added_nodes.extend(uids.map(|uid| (uid, (*node).clone())));
        }
    }

    /// Takes the pods out of `objects` that are still pending although the node that was added for them is unneeded.
    pub fn take_futile_pods(&mut self, objects: &mut Objects, groups: &[Group], now: Timestamp) -> Vec<Pod> {
        let pending: BTreeSet<_> = objects.pods.iter().filter_map(pending_uid).collect();
        self.added_nodes.retain(|uid, _| pending.contains(uid));
        self.futile_since.retain(|uid, since| pending.contains(uid) && now.since(*since) < RETRY_MS);

        if !self.added_nodes.is_empty() {
            let unneeded = decide(objects, groups, now).unneeded;
            let futile = self.added_nodes.extract_if(.., |_, node| unneeded.contains(node));
            self.futile_since.extend(futile.map(|(uid, _)| (uid, now)));
        }

        let is_futile =
            |pod: &mut Pod| pending_uid(pod).is_some_and(|uid| self.futile_since.contains_key(uid));
        objects.pods.extract_if(.., is_futile).collect()
    }
}

fn pending_uid(pod: &Pod) -> Option<&String> {
    pod.metadata.uid.as_ref().filter(|_| is_unschedulable(pod))
}
