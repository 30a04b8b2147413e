//! Lists and rotates the cluster's keys, and re-encrypts the keyring.

use castrum_model::keys::{Keys, Stage};
use castrum_model::names::NodeName;
use castrum_planner::change::Change;
use castrum_planner::lock::Lock;

use super::apply::{ApplyResult, Request, converge};
use super::context::Context;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend};
use super::operation::Operation;
use super::preview::{Preview, preview};
use super::safeguards::{preflight, refuse_without_keyring};
use crate::keyring::{KeyFact, Keyring, KeyringError, Unlock};

/// The keys of a cluster, and which of them the nodes use.
pub struct KeyList {
    /// The cluster, with its public keys and what the nodes report.
    pub preview: Preview,
    /// The keyring.
    pub keyring: Keyring,
    /// The certificate authorities that are still trusted.
    pub facts: Vec<KeyFact>,
}

/// Lists the keys of the cluster.
pub async fn list_keys(context: &Context, frontend: &dyn Frontend) -> Result<KeyList, Error> {
    let lock = context.existing_lock()?;
    let preview = preview(context, frontend, Some(lock.clone())).await?;
    let keyring = context.trust(&lock.pins.cluster_id)?.keyring()?;
    let facts = keyring.key_facts().map_err(KeyringError::from)?;
    Ok(KeyList { preview, keyring, facts })
}

/// Replaces all keys while the cluster keeps running.
pub async fn rotate_keys(context: &Context, frontend: &dyn Frontend) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "keys rotate")?;
    let lock = context.existing_lock()?;
    let seen = preview(context, frontend, Some(lock.clone())).await?;
    refuse_without_keyring(context, &seen.observed)?;
    refuse_without_keys(context)?;
    let trust = context.trust(&lock.pins.cluster_id)?;
    let stage = seen.desired.keys.stage;
    if stage != Stage::Steady {
        let text = format!("a rotation of the keys is under way already, in the stage `{}`", stage.as_str());
        let blueprint = context.project.blueprint_path().display();
        return Err(Error::new(ErrorClass::Refused, text)
            .hint(format!("`castrum apply {blueprint}` takes it to its end"))
            .hint(format!("`castrum keys -f {blueprint}` shows how far it is")));
    }
    seen.refuse_other_machines("keys rotate")?;
    seen.refuse_more_or_fewer("keys rotate")?;
    let is_reachable =
        |node: &NodeName| seen.observed.nodes.get(node).is_some_and(|seen| seen.heard.is_some());
    let unreachable: Vec<_> = seen.desired.nodes.keys().filter(|node| !is_reachable(node)).cloned().collect();
    let nodes = seen.desired.nodes.len();
    let changes = prove(context, &lock, seen, trust.keys_once_rotating()?).await?;
    frontend.confirm(Confirmation::RotateKeys { nodes, unreachable: &unreachable, changes: &changes })?;
    trust.begin_rotation()?;
    converge(&operation, Request { approved: true, ..Request::default() }).await
}

/// Refuses what could not be carried out with the keys of a rotation: one that has begun cannot be taken back, and every run would go
/// on with it. Gives what is otherwise than it was applied, and comes with it.
async fn prove(context: &Context, lock: &Lock, seen: Preview, rotating: Keys) -> Result<Vec<Change>, Error> {
    seen.masters(Some(lock))?;
    seen.refuse_without_masters(Some(lock))?;
    let desired = seen.desired.clone().with_keys(rotating);
    let seen = Preview { desired, ..seen };
    let plan = seen.plan(context, Some(lock))?;
    plan.check()?;
    context.refuse_fixed_settings(Some(lock), &seen)?;
    preflight(&seen).await?;
    Ok(plan.changes)
}

/// Encrypts the keyring and future backups with a new passphrase or key file. No node is contacted.
pub fn reseal_keyring(context: &Context, frontend: &dyn Frontend) -> Result<(), Error> {
    let _operation = Operation::begin(context, frontend, "keys reseal")?;
    let lock = context.existing_lock()?;
    refuse_without_keys(context)?;
    if !lock.state.restores().is_empty() {
        return Err(Error::new(
            ErrorClass::Refused,
            "a restore is under way, of a backup that is sealed as the keyring is now",
        )
        .hint(format!(
            "`castrum apply {}` takes it to its end",
            context.project.blueprint_path().display()
        )));
    }
    let mut keyring = context.keyring(&lock.pins.cluster_id)?;
    keyring.open()?;
    let next = Unlock::next_from_env(&lock.pins.cluster_id, &|name| std::env::var_os(name))?;
    frontend.confirm(Confirmation::Reseal(&next))?;
    keyring.reseal(next)?;
    Ok(())
}

fn refuse_without_keys(context: &Context) -> Result<(), Error> {
    if context.has_keyring()? {
        return Ok(());
    }
    Err(Error::new(ErrorClass::Other, "there are no keys yet").hint("`castrum apply` makes them"))
}
