//! What nodes are to run, whoever's turn it is: who is given nothing by a plan may have all that it shall, or wait.

use std::collections::BTreeMap;

use castrum_config::render::{ClusterContext, NodeContext, RenderError};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName};

use super::components::{context, masters};
use super::contents::{Own, RenderCache};
use super::draft::Draft;
use super::restores::Ready;
use super::{charters, nodes};
use crate::desired::Desired;
use crate::observed::Observed;

/// What the nodes of which `which` holds are to run of that which they run by their last word. Who never spoke or has no address is
/// left out.
pub(crate) fn intended(
    desired: &Desired,
    observed: &Observed,
    which: impl Fn(&NodeName) -> bool,
) -> Result<BTreeMap<NodeName, Manifest>, RenderError> {
    let desired = &*desired.as_seen(observed);
    let standings = nodes::plan(&mut Draft::new(desired, observed, observed.taken_at));
    let counted = standings.iter().filter(|(name, s)| charters::is_counted(desired, name, s.node));
    let contexts: Vec<NodeContext<'_>> = counted.filter_map(|(name, s)| context(desired, name, s)).collect();
    let mut cache = RenderCache::default();
    cache.turn_to(desired, &masters(desired, &standings), (&contexts, &Ready::default()));
    let cluster = ClusterContext::new(&contexts).with_charters(&desired.charters);
    let mut session = desired.renderer.session(&cluster);
    let mut all = BTreeMap::new();
    for (name, standing) in standings.iter().filter(|(name, _)| which(name)) {
        let last = standing.seen.and_then(|seen| seen.heard.as_ref());
        let Some((node, last)) = context(desired, name, standing).zip(last) else { continue };
        let carried = desired.carried[&standing.node.role].iter();
        let runs: Vec<&ComponentName> =
            carried.filter(|name| last.status.components.contains_key(*name)).collect();
        let content = cache.content(desired, &mut session, &node, (&runs, Own::default()))?;
        all.insert((*name).clone(), content.manifest.clone());
    }
    Ok(all)
}
