//! The scripts of a component as one node runs them.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_model::manifest::{Blob, ComponentManifest, MemberOrder, RestoreManifest};
use castrum_model::membership::Charters;
use castrum_model::names::ComponentName;

use super::{ClusterContext, Fill, NodeContext, RenderError, Rendered, Renderer, Session};
use crate::stack::{BackupScripts, ScriptKind};

impl Renderer {
    /// How the data of `name` is backed up, if it is.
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
        let fill = Fill { templates: &self.templates, component: name, context: &context };
        fill.file(scripts.template(kind)).map(Some)
    }
}

impl Session<'_> {
    /// What `node` is asked to do about members, as `charters` say.
    pub fn orders(
        &self,
        charters: &Charters,
        node: &NodeContext<'_>,
    ) -> Result<BTreeMap<ComponentName, MemberOrder>, RenderError> {
        Ok(self.renderer.orders(charters, node, self.cluster)?.into_iter().collect())
    }

    /// The same component, whose data is to be replaced on `node`.
    pub fn restoring(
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
        let manifest = ComponentManifest { restore: Some(restore), ..(*rendered.manifest).clone() }.sealed();
        let digest = manifest.digest.clone();
        Ok(Rendered { manifest: Arc::new(manifest), digest })
    }
}
