//! `keys`: which there are and who uses them, new ones in their place, and another seal for them.

use castrum_engine::clock::SystemClock;
use castrum_engine::keyring::{KeyringError, Unlock};
use castrum_model::keys::{Keys, Stage};
use castrum_model::names::NodeName;
use castrum_planner::change::Change;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_provider::Clock as _;
use ring::rand::SystemRandom;

use super::args::{self, Format, Global, KeysCommand, KeysReseal, KeysRotate};
use super::change::{refuse_breaches, refuse_forbidden};
use super::context::Context;
use super::fault::{Fault, code};
use super::hold::guard;
use super::output::{self, print, print_json};
use super::run::{
    Deed, Preview, ask, carry_out, has_keyring, preflight, preview, refuse_without_keyring, run_id,
};
use crate::view::change_view::beside_text;
use crate::view::keys_view::{KeysView, keys_json, keys_text};

/// `castrum keys`.
pub(super) async fn keys(args: &args::Keys, global: &Global) -> Result<u8, Fault> {
    match &args.command {
        None => list(&args.blueprint.file, global).await,
        Some(KeysCommand::Rotate(args)) => rotate(args, global).await,
        Some(KeysCommand::Reseal(args)) => reseal(args),
    }
}

async fn list(file: &std::path::Path, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(file)?;
    let lock = context.existing_lock()?;
    let seen = preview(&context, Some(lock.clone())).await?;
    let trust = context.trust(&lock.cluster)?;
    let keyring = trust.keyring().map_err(|error| unusable(&error))?;
    let facts = keyring.key_facts().map_err(|error| unusable(&error.into()))?;
    let (keys, observed) = (&seen.desired.keys, &seen.observed);
    let view = KeysView { keys, facts: &facts, begun: keyring.rotation_begun(), keyring: &keyring, observed };
    match global.output {
        Format::Table => print(&keys_text(&view, &output::opts(global, seen.clock.now()))),
        format => print_json(&keys_json(&view, seen.clock.now()), format),
    }
    Ok(code::DONE)
}

async fn rotate(args: &KeysRotate, global: &Global) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    output::note(&context.warnings);
    let run = run_id();
    let _guard = guard(&context.project, &run, "keys rotate")?;
    let lock = context.existing_lock()?;
    let seen = preview(&context, Some(lock.clone())).await?;
    refuse_without_keyring(&context, &seen.observed)?;
    refuse_without_keys(&context)?;
    let trust = context.trust(&lock.cluster)?;
    let stage = seen.desired.keys.stage;
    if stage != Stage::Steady {
        let text = format!("a rotation of the keys is under way already, in the stage `{}`", stage.as_str());
        let blueprint = args.blueprint.file.display();
        return Err(Fault::new(code::REFUSED, text)
            .hint(format!("`castrum apply {blueprint}` takes it to its end"))
            .hint(format!("`castrum keys -f {blueprint}` shows how far it is")));
    }
    seen.refuse_other_machines("keys rotate")?;
    seen.refuse_more_or_fewer("keys rotate")?;
    let told = told(&seen);
    let rotating = trust.keys_once_rotating().map_err(|error| unusable(&error))?;
    let changes = prove(&context, &lock, seen, rotating).await?;
    output::note(&told);
    output::note(&beside_text(&changes, &output::note_opts(global, SystemClock.now())));
    if !args.yes {
        ask("Rotate the keys? Only `yes` is taken for a yes: ", "yes")?;
    }
    trust.begin_rotation().map_err(|error| unusable(&error))?;
    carry_out(&context, Deed::new("keys rotate", &run, true), global).await
}

/// What it means, for whoever is asked.
fn told(seen: &Preview) -> String {
    let nodes = seen.desired.nodes.len();
    format!(
        "New keys take the place of all that there are (the CA, those for manifests and join tokens, and the one that logs in),\n\
         on {nodes} nodes, in three changes: all come to trust both, all get certificates of the new CA, all cease to trust the\n\
         old ones. What reads keys only when it starts is restarted in each of them, masters one at a time.\n{}",
        away(&seen.observed, seen.desired.nodes.keys())
    )
}

/// Refuses what could not be carried out with the keys of a rotation: one that has begun cannot be taken back, and every run would go
/// on with it. Gives what is otherwise than it was applied, and comes with it.
async fn prove(context: &Context, lock: &Lock, seen: Preview, rotating: Keys) -> Result<Vec<Change>, Fault> {
    seen.masters(Some(lock))?;
    seen.refuse_without_masters(Some(lock))?;
    let desired = seen.desired.clone().with_keys(rotating);
    let seen = Preview { desired, ..seen };
    let forecast = seen.forecast()?;
    let changes = context.changes(Some(lock), &seen.makeups, &seen.holdings(&forecast));
    refuse_forbidden(&changes)?;
    refuse_breaches(&seen.proof((&forecast, &changes)))?;
    context.refuse_fixed_settings(Some(lock), &seen)?;
    preflight(&seen).await?;
    Ok(changes)
}

/// No node is asked or changed for it.
fn reseal(args: &KeysReseal) -> Result<u8, Fault> {
    let context = Context::load(&args.blueprint.file)?;
    let _guard = guard(&context.project, &run_id(), "keys reseal")?;
    let lock = context.existing_lock()?;
    refuse_without_keys(&context)?;
    if !lock.restores.is_empty() {
        return Err(Fault::new(
            code::REFUSED,
            "a restore is under way, of a backup that is sealed as the keyring is now",
        )
        .hint(format!("`castrum apply {}` takes it to its end", args.blueprint.file.display())));
    }
    let mut keyring = context.keyring(&lock.cluster)?;
    keyring.open().map_err(|error| unusable(&error))?;
    let next = Unlock::next_from_env(&lock.cluster, &|name| std::env::var_os(name));
    let next = next.map_err(|error| unusable(&error))?;
    let with = match &next {
        Unlock::Passphrase(_) => {
            "the new passphrase, which CASTRUM_KEYRING_PASSPHRASE has to say then".to_owned()
        }
        Unlock::KeyFile(path) => {
            format!("a new key in `{}`, and no passphrase is to be set then", path.display())
        }
    };
    output::note(&format!(
        "The keyring and later backups are sealed with {with}.\n\
         Earlier backups, and copies of the keyring, stay as they are: they need what opens them now.\n"
    ));
    if !args.yes {
        ask("Seal the keyring anew? Only `yes` is taken for a yes: ", "yes")?;
    }
    keyring.reseal(next, &SystemRandom::new()).map_err(|error| unusable(&error))?;
    output::note("sealed anew\n");
    Ok(code::DONE)
}

fn refuse_without_keys(context: &Context) -> Result<(), Fault> {
    if has_keyring(context)? {
        return Ok(());
    }
    Err(Fault::new(code::ERROR, "there are no keys yet").hint("`castrum apply` makes them"))
}

/// Those that are not heard now, and would hold it up.
fn away<'n>(observed: &Observed, nodes: impl Iterator<Item = &'n NodeName>) -> String {
    let heard = |node: &&NodeName| observed.nodes.get(*node).is_some_and(|seen| seen.heard.is_some());
    let away: Vec<&str> = nodes.filter(|node| !heard(node)).map(NodeName::as_str).collect();
    if away.is_empty() {
        return String::new();
    }
    format!("note: not heard now, and waited for after the first change: {}\n", away.join(", "))
}

fn unusable(error: &KeyringError) -> Fault {
    Fault::of(code::ERROR, error).hint(error.remedy())
}
