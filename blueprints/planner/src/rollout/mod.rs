//! Rolls out components: renders each node's next manifest and publishes it when the schedule allows.
//!
//! Restores, membership changes, replacements and decommissions are planned from here too, because they share that schedule.

pub(crate) mod artifacts;
pub(crate) mod availability;
mod components;
mod decommission;
pub(crate) mod keys;
pub(crate) mod manifests;
mod publish;
mod replacement;
mod schedule;

use std::collections::BTreeMap;

use castrum_config::render::{ClusterContext, NodeContext, RenderError, Rendered};
use castrum_model::manifest::MemberOrder;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role};

use crate::cluster::members;
use crate::cluster::nodes::{self, AgentChange, Held, Prospect, Prospects, Standing, Standings};
use crate::cluster::readiness::{Depot, Survey};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::membership::bootstrap;
use crate::safety::preflight;
use crate::safety::progress::Hope;
use crate::{membership, restore};
use components::{await_health, open};
use manifests::{Content, Own, RenderCache, context, masters};
use publish::{is_late, publish, take_back};
use schedule::turns;

pub(crate) fn plan<'a>(
    draft: &mut Draft<'a>,
    standings: &Standings<'a>,
    depot: Depot,
    leave: &[&'a ResourcePath],
    cache: &mut RenderCache,
) -> Result<(), RenderError> {
    let desired = draft.desired;
    let masters = masters(desired, standings);
    let expected = standings.values().filter(|s| s.node.role == Role::Master).count();
    if masters.len() < expected && !members::are_pinned(desired)
        || bootstrap::replace_founders(draft, standings)
    {
        return Ok(());
    }
    let counted = standings.iter().filter(|(name, s)| members::is_counted(desired, name, s.node));
    let contexts: Vec<NodeContext<'_>> = counted.filter_map(|(name, s)| context(desired, name, s)).collect();
    let survey = Survey::of(draft, standings, depot);
    cache.turn_to(desired, &masters, &contexts, &survey.restores);
    let cluster = ClusterContext::new(&contexts).with_charters(desired.state.members());
    let mut session = desired.renderer.session(&cluster);
    let hope = Hope::of(draft, standings, &survey);
    bootstrap::found(draft, standings, &survey);
    restore::follow_founders(draft, standings);
    restore::follow_founders_within(draft, standings);
    let mut heard_nodes = Vec::new();
    let mut prospects = Prospects::new();
    for (name, standing) in standings.iter().filter(|(name, s)| !replacement::is_outside(desired, name, s)) {
        let Some(node) = context(desired, name, standing).filter(|_| standing.address.is_some()) else {
            continue;
        };
        let Some(heard) = standing.heard else {
            if is_late(desired, standing) {
                let content = cache.content(desired, &mut session, &node, &[], Own::default())?;
                take_back(draft, standing, &content.manifest);
            } else if let Some(open) = nodes::open_when_last_heard(draft, standing) {
                let own = own(draft, standing, session.orders(desired.state.members(), &node)?);
                let content = cache.content(desired, &mut session, &node, &open, own)?;
                prospects.insert(name, prospect(desired, &survey, name, standing, &open, &content));
            }
            continue;
        };
        let held = Held { name, standing, heard };
        let open = open(draft, &survey, &hope, &held);
        let own = own(draft, standing, session.orders(desired.state.members(), &node)?);
        let content = cache.content(desired, &mut session, &node, &open, own)?;
        prospects.insert(name, prospect(desired, &survey, name, standing, &open, &content));
        heard_nodes.push((held, open, content));
    }
    restore::plan(draft, standings, &hope, &survey.restores, &prospects);
    let members_change = membership::plan(draft, standings, &hope, &survey);
    replacement::plan(draft, standings, &hope, &prospects);
    decommission::plan(draft, standings, &hope, leave);
    decommission::take_back(draft, standings);
    let turns = turns(draft, standings, &hope, &prospects, members_change);
    for (held, open, content) in &heard_nodes {
        publish(draft, held, content, &prospects[held.name], &turns, &survey);
        await_health(draft, held, open, prospects[held.name].failed.is_some());
        availability::await_it(draft, held);
        if prospects[held.name].given {
            keys::await_it(draft, held);
        }
    }
    keys::turn(draft, standings, &hope, &prospects);
    Ok(())
}

fn own(draft: &Draft<'_>, standing: &Standing<'_>, orders: BTreeMap<ComponentName, MemberOrder>) -> Own {
    let last = standing.seen.and_then(|seen| seen.heard.as_ref());
    let incarnation = last.map(|heard| heard.status.incarnation.clone());
    Own { excused: preflight::excused(draft, standing), incarnation, orders }
}

fn prospect<'a>(
    desired: &'a Desired,
    survey: &Survey<'_>,
    name: &NodeName,
    standing: &Standing<'a>,
    open: &[&'a ComponentName],
    content: &Content,
) -> Prospect<'a> {
    let status = standing.heard.map(|heard| &heard.status);
    let differs = |(_, rendered): &(&&ComponentName, &Rendered)| {
        let known = status.and_then(|status| status.components.get(&rendered.manifest.name));
        known.is_some_and(|known| known.applied != rendered.digest)
    };
    let differing = open.iter().zip(&content.components).filter(differs).map(|(name, _)| *name).collect();
    let fell_back = nodes::fell_back(desired, name, standing);
    let is_wanted = |(name, digest): (&ComponentName, &Digest)| {
        content.components.iter().any(|wanted| wanted.manifest.name == *name && wanted.digest == *digest)
    };
    let failed = fell_back.filter(|fall| fall.at_fault().any(is_wanted));
    let once_more = fell_back.is_none() && nodes::is_tried_again(desired, name, standing);
    let given = nodes::held_content(standing) == Some(&content.digest) && !once_more;
    let whole = open.len() == desired.carried[&standing.node.role].len();
    let agent = match standing.heard.filter(|heard| nodes::runs_other_agent(desired, heard)) {
        None => AgentChange::None,
        Some(_) if survey.blobs.contains(&desired.agent.digest) => AgentChange::Due,
        Some(_) => AgentChange::NotInDepot,
    };
    Prospect { content: content.digest.clone(), differing, agent, given, whole, failed }
}
