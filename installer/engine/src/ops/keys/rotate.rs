//! Lists and rotates the cluster's keys, and re-encrypts the keyring.

use castrum_model::keys::RotationStage;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_state::keyring::{Administrators, KeyInfo, Keyring, KeyringError, Unlock};
use castrum_state::store::Project;

use crate::access::preview::{Preview, preview};
use crate::backup::stages::bucket::update_keyring;
use crate::change::approve::approve;
use crate::change::checked_plan;
use crate::change::execute::ApplyResult;
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::intent::{Goal, Intent};
use crate::change::operation::Operation;

/// The keys of a cluster, and which of them the nodes use.
pub struct KeyList {
    /// The cluster, with its public keys and what the nodes report.
    pub preview: Preview,
    pub keyring: Keyring,
    /// The certificate authorities that are still trusted.
    pub authorities: Vec<KeyInfo>,
    /// The people to whom the keyring is encrypted.
    pub administrators: Administrators,
}

pub async fn list_keys(context: &Context, frontend: &dyn Frontend) -> Result<KeyList, Error> {
    let record = context.existing_record()?;
    let preview = preview(context, frontend, Some(record.clone())).await?;
    let file = context.project.keyring(&record.pins.cluster_id)?;
    let keyring = file.open()?;
    let authorities = keyring.key_infos().map_err(KeyringError::from)?;
    Ok(KeyList { preview, keyring, authorities, administrators: file.administrators()? })
}

/// Rotates the CA and the signing, SSH and join keys on a running cluster. Refuses if machines would change.
pub async fn rotate_keys(context: &Context, frontend: &dyn Frontend) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "keys rotate")?;
    let cluster = context.existing_record()?.pins.cluster_id;
    let stage = if context.project.has_keyring()? {
        context.trust(&cluster)?.keys()?.stage
    } else {
        RotationStage::Steady
    };
    if stage != RotationStage::Steady {
        let text = format!("a key rotation is already in progress (stage `{stage}`)");
        let blueprint = context.project.blueprint_path().display();
        return Err(Error::refused(text)
            .hint(format!("run `castrum apply {blueprint}` to finish it"))
            .hint(format!("run `castrum keys list -f {blueprint}` to see its progress")));
    }
    let checked = checked_plan(&operation, Intent { goal: Goal::RotateKeys, ..Intent::default() }).await?;
    refuse_without_keys(&context.project)?;

    let Preview { desired, observed, .. } = &checked.plan().preview;
    let unreachable: Vec<_> =
        desired.nodes.keys().filter(|name| observed.heartbeat(name).is_none()).cloned().collect();
    let request = Confirmation::RotateKeys { nodes: desired.nodes.len(), unreachable: &unreachable };
    let approved = checked.approve(frontend, request)?;

    context.trust(&cluster)?.begin_rotation()?;
    Box::pin(approved.execute(&operation)).await
}

/// Encrypts the keyring, and its copy in the backup store, with a new passphrase or key file. No node is contacted.
pub async fn reseal_keyring(context: &Context, frontend: &dyn Frontend) -> Result<(), Error> {
    if !context.blueprint.administrators.is_empty() {
        return Err(Error::refused("with `administrators`, the keyring has no passphrase or key file")
            .hint("to replace a person's key, change their entry and run `castrum apply`"));
    }

    let _operation = Operation::begin(context, frontend, "keys reseal")?;
    let record = context.existing_record()?;
    refuse_without_keys(&context.project)?;

    let mut keyring = context.project.keyring(&record.pins.cluster_id)?;
    keyring.open()?;
    let next = Unlock::next_from_env(&record.pins.cluster_id, &|name| std::env::var_os(name))?;
    approve(frontend, Confirmation::Reseal(&next))?;
    keyring.reseal(next)?;
    update_keyring(context, frontend, Some(&keyring)).await;
    Ok(())
}

fn refuse_without_keys(project: &Project) -> Result<(), Error> {
    if project.has_keyring()? {
        return Ok(());
    }
    Err(Error::other("the cluster has no keys yet").hint("run `castrum apply` to create them"))
}
