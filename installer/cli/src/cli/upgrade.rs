//! `upgrade` and `rollback`: what is pinned is changed on purpose, and the ordinary loop carries it out.
//!
//! Everything is resolved, fetched and bundled before anybody is asked, so that what is shown is what will be done, and what
//! cannot be had is known before anything is touched.

use std::collections::BTreeSet;

use castrum_artifacts::Apt;
use castrum_engine::clock::SystemClock;
use castrum_engine::events::Events;
use castrum_engine::pin::{pin, pin_newest_images, resolve_anew, sources};
use castrum_model::names::{ComponentName, SiteName};
use castrum_planner::change::{BackError, Change, Makeup, replace_others, taken_back};
use castrum_planner::lock::Lock;

use super::args::{Format, Global, Rollback, Upgrade};
use super::change::{refuse_breaches, refuse_forbidden};
use super::context::{Context, assumed_lock, cache};
use super::fault::{Fault, code, pin_fault};
use super::hold::guard;
use super::output::{self, print, print_json};
use super::run::{Deed, Preview, carry_out, preview, run_id};
use crate::view::change_view::{Changes, Moved, upgrade_json, upgrade_text};

/// `castrum upgrade`.
pub(super) async fn upgrade(args: &Upgrade, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = if args.only.check { None } else { Some(guard(&context.project, &run, "upgrade")?) };
    let lock = context.existing_lock()?;
    let chosen = chosen(&context, &args.components)?;
    let (mut next, events) = (lock.clone(), told(&run, global));
    if args.images {
        let sites = context.sites(&lock).await?;
        let anew = pin_newest_images(&sites, &mut next).await.map_err(|error| pin_fault(&error))?;
        context.accept_image_settings(&mut next);
        replace_machines(&context, &mut next, &anew).await?;
    } else if !context.is_simulated() {
        let (cache, apt) = (cache()?, Apt::default());
        let anew = resolve_anew(context.made_of(), &mut next, (&chosen, &apt), (&cache, &events)).await;
        anew.map_err(|error| pin_fault(&error))?;
    }
    let moved = Moved::between(&lock, &next);
    if args.only.check {
        return check((&context, next), &moved, args.only.detailed_exitcode, global).await;
    }
    if moved.is_empty() && next.sites == lock.sites {
        output::note("Nothing is newer than what is pinned.\n");
        if is_everywhere(&context, &lock) {
            return Ok(code::DONE);
        }
        output::note("Not every node has that yet:\n");
        return carry_out(&context, Deed::new("upgrade", &run, args.yes), global).await;
    }
    if !context.is_simulated() {
        fill(&context, &mut next, &events).await?;
    }
    let deed = Deed { next: Some(next), ..Deed::new("upgrade", &run, args.yes) };
    carry_out(&context, deed, global).await
}

/// Whether an upgrade that was interrupted has nothing left to bring to nodes.
fn is_everywhere(context: &Context, lock: &Lock) -> bool {
    let wanted = context.makeups(&assumed_lock(context, Some(lock.clone())));
    let same =
        |one: &Makeup, wanted: &Makeup| (&one.bundle, &one.versions) == (&wanted.bundle, &wanted.versions);
    let mut applied = lock.applied.iter().filter_map(|(name, applied)| Some((applied, wanted.get(name)?)));
    lock.replacing.is_empty() && applied.all(|(applied, wanted)| applied.iter().all(|one| same(one, wanted)))
}

/// `castrum rollback`.
pub(super) async fn rollback(args: &Rollback, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = guard(&context.project, &run, "rollback")?;
    let mut next = context.existing_lock()?;
    if args.images {
        let back = next.take_back_images();
        if back.is_empty() {
            return Err(unable(&BackError::Nothing));
        }
        context.accept_image_settings(&mut next);
        replace_machines(&context, &mut next, &back).await?;
    } else {
        let chosen = chosen(&context, &args.components)?;
        let sources = sources(context.made_of()).map_err(|error| pin_fault(&error))?;
        taken_back(&mut next, &chosen, &sources).map_err(|error| unable(&error))?;
    }
    if !context.is_simulated() {
        fill(&context, &mut next, &told(&run, global)).await?;
    }
    let deed = Deed { next: Some(next), ..Deed::new("rollback", &run, args.yes) };
    carry_out(&context, deed, global).await
}

/// Writes down which machines of `sites` are to be replaced: all that were made otherwise than is pinned by now.
async fn replace_machines(
    context: &Context,
    next: &mut Lock,
    sites: &BTreeSet<SiteName>,
) -> Result<(), Fault> {
    if sites.is_empty() {
        return Ok(());
    }
    let Preview { desired, observed, .. } = preview(context, Some(next.clone())).await?;
    if let Some(blind) = observed.blind.iter().find(|blind| sites.contains(&blind.site)) {
        let text = format!("the machines of the site `{}` cannot be seen: {}", blind.site, blind.reason);
        return Err(Fault::new(code::INFRASTRUCTURE, text).hint("run it again once it answers"));
    }
    let nodes = desired.nodes.iter().filter(|(_, node)| sites.contains(&node.machine.site));
    replace_others(next, (&desired, &observed), nodes.map(|(name, _)| name));
    Ok(())
}

fn unable(error: &BackError) -> Fault {
    match error {
        BackError::Nothing => Fault::of(code::ERROR, error)
            .hint("a change of the blueprint is taken back in version control, and applied")
            .hint("a rollback that was interrupted goes on with `castrum apply`"),
        BackError::NotUpgraded { .. } => {
            Fault::of(code::USAGE, error).hint("name those that it changed, or none for all of them")
        }
        BackError::OtherSource { .. } => Fault::of(code::REFUSED, error).hint(
            "take the stack back in version control as well; or name the components that are as they were",
        ),
    }
}

/// The components that are named; none: all.
fn chosen(context: &Context, named: &[String]) -> Result<BTreeSet<ComponentName>, Fault> {
    let known = |name: &String| {
        let found = context.stack.components.keys().find(|component| component.as_str() == name);
        found.cloned().ok_or_else(|| {
            let all: Vec<&str> = context.stack.components.keys().map(ComponentName::as_str).collect();
            Fault::new(code::USAGE, format!("the stack has no component `{name}`"))
                .hint(format!("it has {}", all.join(", ")))
        })
    };
    named.iter().map(known).collect()
}

/// Shows what an upgrade would do; nothing is fetched, and nothing is changed.
async fn check(
    (context, next): (&Context, Lock),
    moved: &Moved,
    detailed: bool,
    global: &Global,
) -> Result<u8, Fault> {
    let before = context.existing_lock()?;
    let preview = preview(context, Some(assumed_lock(context, Some(next)))).await?;
    let forecast = preview.forecast()?;
    let changes = context.changes(Some(&before), &preview.makeups, &preview.holdings(&forecast));
    let proof = preview.proof((&forecast, &changes));
    let changes: Vec<Change> = changes.into_iter().filter(|change| moved.of(&change.component)).collect();
    let told = Changes { components: &changes, machines: &[] };
    match global.output {
        Format::Table => {
            print(&upgrade_text(moved, (told, &proof), &output::opts(global, preview.clock.now())));
        }
        format => print_json(&upgrade_json(moved, (told, &proof)), format),
    }
    refuse_forbidden(&changes)?;
    refuse_breaches(&proof)?;
    Ok(if detailed && !moved.is_empty() { code::DIFFERENCES } else { code::DONE })
}

/// Brings everything that is pinned into the cache.
async fn fill(context: &Context, next: &mut Lock, events: &Events) -> Result<(), Fault> {
    pin(context.made_of(), next, &cache()?, events).await.map_err(|error| pin_fault(&error))
}

/// What is told to people while things are resolved and fetched. It is no run yet: programs and the journal hear nothing.
fn told(run: &str, global: &Global) -> Events {
    let clock = std::sync::Arc::new(SystemClock);
    let people = (global.output == Format::Table).then(|| output::plain_screen(global));
    Events::new(run, clock, people.into_iter().collect())
}
