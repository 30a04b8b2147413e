//! Renders a component's backup, membership and availability scripts for one node.

use std::collections::BTreeMap;

use castrum_model::availability::AvailabilityScripts;
use castrum_model::manifest::{Blob, ComponentManifest, MemberOperation, RestoreManifest};
use castrum_model::membership::{MemberLists, PendingMemberChange};
use castrum_model::names::ComponentName;
use itertools::Itertools;

use super::{ClusterContext, NodeContext, RenderError, Rendered, Renderer, Session, TemplateExpander};
use crate::stack::{BackupScripts, Component, MemberScripts, ScriptKind};

impl Renderer {
    /// Whether `name` declares scripts that change its members, so that the state file tracks its members.
    pub fn has_member_list(&self, name: &ComponentName) -> bool {
        self.member_scripts(name).is_some()
    }

    /// Whether a removed member can be added again without a new machine.
    pub fn can_rejoin(&self, name: &ComponentName) -> bool {
        self.member_scripts(name).is_some_and(|members| members.can_rejoin)
    }

    /// The components that have a member list, in boot order.
    pub fn components_with_member_list(&self) -> Vec<&ComponentName> {
        let names = self.components.keys().filter(|name| self.has_member_list(name));
        names.sorted_by_key(|name| (self.wave(name), *name)).collect()
    }

    fn member_scripts(&self, name: &ComponentName) -> Option<&MemberScripts> {
        self.component(name)?.members.as_ref()
    }

    pub fn backup(&self, name: &ComponentName) -> Option<&BackupScripts> {
        self.component(name)?.backup.as_ref()
    }

    /// Renders a backup script of the component `name` for one node; `None` if the component has no such script.
    pub fn script(
        &self,
        name: &ComponentName,
        kind: ScriptKind,
        node: &NodeContext<'_>,
        cluster: &ClusterContext<'_>,
    ) -> Result<Option<String>, RenderError> {
        let Some(template) = self.backup(name).and_then(|scripts| scripts.template(kind)) else {
            return Ok(None);
        };
        self.expander(name, node, cluster).file(template).map(Some)
    }
}

impl TemplateExpander<'_> {
    pub(super) fn availability(
        &self,
        component: &Component,
    ) -> Result<Option<AvailabilityScripts>, RenderError> {
        let Some(paths) = component.availability.clone() else { return Ok(None) };
        Ok(Some(AvailabilityScripts {
            set: self.file(&paths.set)?,
            remove: self.file(&paths.remove)?,
            ..paths
        }))
    }
}

impl Session<'_> {
    /// Renders the pending member operations that `member_lists` assign to `node`.
    pub fn member_operations(
        &self,
        member_lists: &MemberLists,
        node: &NodeContext<'_>,
    ) -> Result<BTreeMap<ComponentName, MemberOperation>, RenderError> {
        let mut operations = BTreeMap::new();
        for (name, list) in member_lists {
            let pending = list.change.as_ref().filter(|pending| pending.executor == *node.name);
            let Some(PendingMemberChange { kind, node: member, address, .. }) = pending.cloned() else {
                continue;
            };
            let Some(scripts) = self.renderer.member_scripts(name) else { continue };
            let script = self.renderer.expander(name, node, self.cluster).file(scripts.template(kind))?;
            let operation = MemberOperation { serial: list.serial, kind, node: member, address, script };
            operations.insert(name.clone(), operation);
        }
        Ok(operations)
    }

    /// Adds an instruction to restore the component's data from `snapshot`, if it has backup scripts.
    pub fn with_restore(
        &self,
        rendered: &Rendered,
        node: &NodeContext<'_>,
        id: &str,
        snapshot: &Blob,
    ) -> Result<Rendered, RenderError> {
        let name = &rendered.outline().name;
        let script = self.renderer.script(name, ScriptKind::Restore, node, self.cluster)?;
        let Some(script) = script else { return Ok(rendered.clone()) };
        let restore = RestoreManifest { id: id.to_owned(), snapshot: snapshot.clone(), script };
        Ok(Rendered::new(ComponentManifest { restore: Some(restore), ..(**rendered.manifest()).clone() }))
    }
}
