//! Renders a component's backup and membership scripts for one node.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_model::manifest::{Blob, ComponentManifest, MemberOperation, RestoreManifest};
use castrum_model::membership::MemberLists;
use castrum_model::names::ComponentName;

use super::{ClusterContext, NodeContext, RenderError, Rendered, Renderer, Session, TemplateExpander};
use crate::stack::{BackupScripts, ScriptKind};

impl Renderer {
    /// Returns the backup scripts of `name`, if it has any.
    pub fn backup(&self, name: &ComponentName) -> Option<&BackupScripts> {
        self.components.get(name)?.component.backup.as_ref()
    }

    /// A script of `name` for one node; `None` if the component has none.
    pub fn script(
        &self,
        name: &ComponentName,
        kind: ScriptKind,
        node: &NodeContext<'_>,
        cluster: &ClusterContext<'_>,
    ) -> Result<Option<String>, RenderError> {
        let Some(scripts) = self.backup(name) else { return Ok(None) };
        let context = self.context(name, node, cluster);
        let expander = TemplateExpander { templates: &self.templates, component: name, context: &context };
        expander.file(scripts.template(kind)).map(Some)
    }
}

impl Session<'_> {
    /// Renders the pending member operations that `member_lists` assign to `node`.
    pub fn member_operations(
        &self,
        member_lists: &MemberLists,
        node: &NodeContext<'_>,
    ) -> Result<BTreeMap<ComponentName, MemberOperation>, RenderError> {
        Ok(self.renderer.member_operations(member_lists, node, self.cluster)?.into_iter().collect())
    }

    /// Returns `rendered` with an instruction to restore the component's data on `node` from `snapshot`.
    pub fn with_restore(
        &self,
        rendered: &Rendered,
        node: &NodeContext<'_>,
        id: &str,
        snapshot: &Blob,
    ) -> Result<Rendered, RenderError> {
        let name = &rendered.manifest.name;
        let script = self.renderer.script(name, ScriptKind::Restore, node, self.cluster)?;
        let Some(script) = script else { return Ok(rendered.clone()) };
        let restore = RestoreManifest { id: id.to_owned(), snapshot: snapshot.clone(), script };
        let manifest =
            ComponentManifest { restore: Some(restore), ..(*rendered.manifest).clone() }.with_digest();
        let digest = manifest.digest.clone();
        Ok(Rendered { manifest: Arc::new(manifest), digest })
    }
}
