//! Describes the data that workloads lose when a node's machine is removed.

use std::collections::BTreeSet;

use castrum_config::blueprint::Blueprint;
use castrum_config::stack::Stack;
use castrum_model::names::{GroupName, ResourcePath, Role};

use super::Desired;

/// The `workloadData` of the stack's components.
#[derive(Debug)]
pub struct WorkloadData {
    /// Each description, with the declared groups whose nodes do not hold that data.
    kinds: Vec<(String, BTreeSet<GroupName>)>,
}

impl WorkloadData {
    pub(super) fn new(blueprint: &Blueprint, stack: &Stack) -> Self {
        let kinds = stack.components.values().filter_map(|component| {
            let description = component.workload_data.clone()?;
            let exempt = blueprint.groups.iter().filter(|(_, group)| {
                // An agent that is no longer schedulable may still hold data.
                let has_workloads = group.role == Role::Agent || group.is_schedulable();
                !has_workloads || !component.runs_on(group.kind())
            });
            Some((description, exempt.map(|(name, _)| name.clone()).collect()))
        });
        Self { kinds: kinds.collect() }
    }
}

impl Desired {
    /// The warning for removing the resource at `path`, if it is a machine that may hold workload data. A node whose
    /// group is no longer declared, or whose role changes, is assumed to hold data.
    pub fn data_loss(&self, path: &ResourcePath) -> Option<String> {
        let name = path.node()?;
        let (group, _) = name.as_str().rsplit_once('-')?;
        let node = self.nodes.get(&name);
        let changes_role = node.is_some_and(|node| node.role != node.next_role);
        let kinds = self.workload_data.kinds.iter();
        let held = kinds.filter(|(_, exempt)| changes_role || !exempt.contains(group));
        let lost: Vec<&str> = held.map(|(description, _)| description.as_str()).collect();
        let has_disks = node.is_some_and(|node| !node.disks.is_empty());
        let exception = if has_disks { ", unless the provider keeps the data disks" } else { "" };
        (!lost.is_empty()).then(|| format!("loses {}{exception}", lost.join(" and ")))
    }
}
