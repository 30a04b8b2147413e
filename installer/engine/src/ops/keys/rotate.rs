//! Lists and rotates the cluster's keys, and re-encrypts the keyring.

use castrum_model::keys::RotationStage;
use castrum_model::names::NodeName;
use castrum_state::keyring::{KeyInfo, Keyring, KeyringError, Unlock};

use crate::access::preview::{Preview, preview};
use crate::access::site_preflight::preflight;
use crate::change::execute::{ApplyResult, Request, converge};
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::operation::Operation;
use crate::change::safeguards::refuse_without_keyring;
use crate::error::Error;
use crate::project::context::Context;

/// The keys of a cluster, and which of them the nodes use.
pub struct KeyList {
    /// The cluster, with its public keys and what the nodes report.
    pub preview: Preview,
    pub keyring: Keyring,
    /// The certificate authorities that are still trusted.
    pub authorities: Vec<KeyInfo>,
}

pub async fn list_keys(context: &Context, frontend: &dyn Frontend) -> Result<KeyList, Error> {
    let lock = context.existing_lock()?;
    let preview = preview(context, frontend, Some(lock.clone())).await?;
    let keyring = context.trust(&lock.pins.cluster_id)?.keyring()?;
    let authorities = keyring.key_infos().map_err(KeyringError::from)?;
    Ok(KeyList { preview, keyring, authorities })
}

/// Rotates the CA and the signing, SSH and join keys on a running cluster. Refuses if machines would change.
pub async fn rotate_keys(context: &Context, frontend: &dyn Frontend) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "keys rotate")?;
    let lock = context.existing_lock()?;
    let mut current = preview(context, frontend, Some(lock.clone())).await?;
    refuse_without_keyring(context, &current.observed)?;
    refuse_without_keys(context)?;
    let trust = context.trust(&lock.pins.cluster_id)?;
    let stage = current.desired.keys.stage;
    if stage != RotationStage::Steady {
        let text = format!("a key rotation is already in progress (stage `{}`)", stage.as_str());
        let blueprint = context.project.blueprint_path().display();
        return Err(Error::refused(text)
            .hint(format!("run `castrum apply {blueprint}` to finish it"))
            .hint(format!("run `castrum keys -f {blueprint}` to see its progress")));
    }
    current.refuse_machine_replacements("keys rotate")?;
    current.refuse_scaling("keys rotate")?;
    current.masters(Some(&lock))?;
    current.refuse_without_masters(Some(&lock))?;
    let (declared, observed) = (&current.desired.nodes, &current.observed.nodes);
    let is_unreachable = |name: &&NodeName| observed.get(*name).is_none_or(|node| node.heartbeat.is_none());
    let unreachable: Vec<_> = declared.keys().filter(is_unreachable).cloned().collect();
    let nodes = declared.len();
    // Check the plan with throwaway new keys first, because a rotation that has begun cannot be undone.
    current.desired = current.desired.with_keys(trust.preview_rotation()?);
    let plan = current.plan(context, Some(&lock))?;
    plan.check()?;
    context.refuse_fixed_settings(Some(&lock), &current)?;
    preflight(&current).await?;
    drop(current);
    frontend.confirm(Confirmation::RotateKeys {
        nodes,
        unreachable: &unreachable,
        changes: &plan.changes,
    })?;
    trust.begin_rotation()?;
    converge(&operation, Request { approved: true, skip_software: true, ..Request::default() }).await
}

/// Encrypts the keyring and future backups with a new passphrase or key file. No node is contacted.
pub fn reseal_keyring(context: &Context, frontend: &dyn Frontend) -> Result<(), Error> {
    let _operation = Operation::begin(context, frontend, "keys reseal")?;
    let lock = context.existing_lock()?;
    refuse_without_keys(context)?;
    if !lock.state.restores().is_empty() {
        let blueprint = context.project.blueprint_path().display();
        let text = "a restore is in progress, and its backup is encrypted with the current key";
        return Err(
            Error::refused(text).hint(format!("run `castrum apply {blueprint}` to finish the restore first"))
        );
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
    Err(Error::other("the cluster has no keys yet").hint("run `castrum apply` to create them"))
}
