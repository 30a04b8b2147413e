//! `scale` and `node replace`: more, fewer and other machines. The ordinary loop carries it out.

use std::collections::BTreeMap;

use castrum_config::document::read;
use castrum_config::document::scale::{ScaleError, scaled};
use castrum_model::charter::{Charter, MemberChange};
use castrum_model::names::{NodeName, Role};
use castrum_planner::change::is_as_wanted;
use castrum_planner::desired::declared_nodes;
use castrum_planner::lock::Lock;
use serde_json::json;

use super::args::{Format, Global, Replace, Scale};
use super::context::Context;
use super::fault::{Fault, code};
use super::hold::guard;
use super::output::{self, print_json};
use super::run::{Deed, Edit, Preview, carry_out, preview, run_id};

/// `castrum scale`. The blueprint is written once somebody has agreed to what it leads to.
pub(super) async fn scale(args: &Scale, global: &Global) -> Result<u8, Fault> {
    let path = &args.blueprint.file;
    let before = Context::load(path)?;
    let counts: BTreeMap<String, u32> = args.groups.iter().cloned().collect();
    let bytes = before.project.read_blueprint().map_err(|error| Fault::of(code::BLUEPRINT, &error))?;
    let text = scaled(&read(&path.display().to_string(), &bytes), &counts).map_err(|error| unable(&error))?;
    let context = Context::of(path, text.as_bytes())?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = guard(&context.project, &run, "scale")?;
    let edit = (text.as_bytes() != bytes).then_some(Edit { from: &bytes, to: &text });
    let deed = Deed { edit, ..Deed::new("scale", &run, args.yes) };
    carry_out(&context, deed, global).await
}

fn unable(error: &ScaleError) -> Fault {
    let fault = Fault::of(code::USAGE, error);
    match error {
        ScaleError::NoGroup { hint, .. } => hint.iter().fold(fault, |fault, hint| fault.hint(hint.clone())),
        ScaleError::Listed { .. } => fault.hint("add to `machines`, or take from it, in the blueprint"),
    }
}

/// `castrum node replace`.
pub(super) async fn replace(args: &Replace, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    output::note(&context.warnings);
    let node: NodeName = args.node.parse().map_err(|error| Fault::of(code::USAGE, &error))?;
    let run = run_id();
    let _guard = guard(&context.project, &run, "node replace")?;
    let mut next = context.existing_lock()?;
    refuse((&context, &next), &node)?;
    if args.cancel {
        return cancel(&context, next, &node, global).await;
    }
    next.replace(&node);
    let deed = Deed { next: Some(next), ..Deed::new("node replace", &run, args.yes) };
    carry_out(&context, deed, global).await
}

/// Takes a replacement back, as long as nothing of it has begun.
async fn cancel(context: &Context, mut lock: Lock, node: &NodeName, global: &Global) -> Result<u8, Fault> {
    let Preview { desired, observed, .. } = preview(context, Some(lock.clone())).await?;
    let machine = &desired.nodes[node].machine;
    if let Some(blind) = observed.blind.iter().find(|blind| blind.site == machine.site) {
        let text = format!("the machine of {node} cannot be seen: {}", blind.reason);
        return Err(Fault::new(code::INFRASTRUCTURE, text).hint("run it again once its place answers"));
    }
    let refused = |text: String, hint: &str| Err(Fault::new(code::REFUSED, text).hint(hint));
    if !observed.resources.contains_key(machine) {
        let text = format!("the machine of {node} is gone already, or another is being made");
        return refused(text, "`castrum apply` goes on with it");
    }
    let pinned = lock.replacing.contains(node);
    if pinned && (lock.parting.contains(node) || has_begun(&lock, desired.nodes[node].role, node)) {
        return refused(format!("{node} has begun to leave"), "`castrum apply` goes on with its replacement");
    }
    if pinned && is_as_wanted(node, &desired, &observed) == Some(false) {
        let text = format!("the machine of {node} was made otherwise than is declared and pinned by now");
        return refused(text, "take the blueprint back, or `castrum rollback --images`");
    }
    lock.end_replacement(node);
    if pinned {
        context.project.write_lock(&lock)?;
    }
    match global.output {
        Format::Table if pinned => output::note(&format!("{node} keeps its machine.\n")),
        Format::Table => output::note(&format!("No replacement of {node} is pinned.\n")),
        format => print_json(&json!({ "format_version": 1, "node": node, "cancelled": pinned }), format),
    }
    Ok(code::DONE)
}

/// Whether a master is a member of something no more, or is being expelled.
fn has_begun(lock: &Lock, role: Role, node: &NodeName) -> bool {
    let leaves = |charter: &Charter| {
        let expelled = charter.change.as_ref().filter(|change| change.what == MemberChange::Expel);
        !charter.seats.contains_key(node) || expelled.is_some_and(|change| change.node == *node)
    };
    role == Role::Master && lock.charters.values().any(leaves)
}

/// Refuses who is not known.
fn refuse((context, lock): (&Context, &Lock), node: &NodeName) -> Result<(), Fault> {
    let nodes = declared_nodes(&context.blueprint, &lock.sites);
    if nodes.contains(node) {
        return Ok(());
    }
    let known: Vec<&str> = nodes.iter().take(12).map(NodeName::as_str).collect();
    Err(Fault::new(code::USAGE, format!("the blueprint declares no node `{node}`"))
        .hint(format!("its nodes are {}", known.join(", "))))
}
