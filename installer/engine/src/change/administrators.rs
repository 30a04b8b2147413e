//! Plans and applies changes of the blueprint's `administrators`, the people to whom the keyring is encrypted.

use std::collections::BTreeSet;

use castrum_config::blueprint::Blueprint;
use castrum_model::keys::RotationStage;
use castrum_model::names::ReleaseName;
use castrum_planner::diff::{Fields, ObjectAction, ObjectChange, compare};
use castrum_planner::record::ClusterRecord;
use castrum_planner::software::{ReleaseAction, SoftwarePlan};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::software_validation::generated_names;
use castrum_state::keyring::{AdministratorKey, Administrators, KeyringFile, PersonalKeys};
use castrum_state::store::Project;

use super::report::PlanReport;
use crate::access::preview::Preview;
use crate::finding::PlanFinding;
use crate::software::Software;

/// A difference between two lists of administrators.
pub(crate) struct AdministratorChange {
    before: Administrators,
    after: Administrators,
}

impl AdministratorChange {
    /// `None` if the lists are equal.
    pub(crate) fn between(before: Administrators, after: Administrators) -> Option<Self> {
        (before != after).then_some(Self { before, after })
    }

    fn removed(&self) -> Administrators {
        self.before.removed_in(&self.after)
    }

    pub(crate) fn rotates_keys(&self) -> bool {
        !self.removed().is_empty()
    }

    /// Adds the change to a plan, and returns its consequences. `kept_passwords` are the [`passwords_in_use`].
    pub(crate) fn add_to(
        &self,
        report: &mut PlanReport,
        kept_passwords: &BTreeSet<String>,
    ) -> Vec<PlanFinding> {
        let values = |administrators: &Administrators| -> Fields {
            administrators.iter().map(|(name, key)| (name.to_owned(), key.fingerprint().into())).collect()
        };
        report.changes_administrators = true;
        report.infrastructure.push(ObjectChange {
            object: "administrators".to_owned(),
            action: ObjectAction::Update,
            fields: compare(&values(&self.before), &values(&self.after), |_, _| false),
        });

        let mut findings = Vec::new();
        if self.before.is_empty() {
            findings.push(PlanFinding::FirstAdministrators);
        }
        if self.rotates_keys() {
            let names = self.removed().names();
            findings
                .push(PlanFinding::RemovedAdministrators { names, kept_passwords: kept_passwords.clone() });
        }
        findings
    }

    /// Refuses a removal of all administrators, and one that would leave the person with access.
    pub(crate) fn refuse_unsafe_removal(
        &self,
        blueprint: &Blueprint,
        stage: RotationStage,
    ) -> Result<(), Error> {
        if self.after.is_empty() {
            let text = format!(
                "the keyring is encrypted to {}, but the blueprint has no `administrators`",
                self.before.names()
            );
            return Err(Error::refused(text).hint(
                "list at least yourself, or run `castrum keys reseal` to return to a key file or a passphrase",
            ));
        }

        let removed = self.removed();
        if removed.is_empty() {
            return Ok(());
        }
        if stage != RotationStage::Steady {
            let text = format!("a key rotation is in progress, whose new keys {} can read", removed.names());
            return Err(Error::refused(text)
                .hint("finish it with `castrum apply` and the previous `administrators`, then remove them"));
        }

        for line in &blueprint.access.authorized_keys {
            if let Some(name) = AdministratorKey::parse(line).ok().and_then(|key| removed.name_of(&key)) {
                let text =
                    format!("the key of {name} could still log in to the masters, and read the new keys");
                return Err(Error::refused(text).hint("remove it from `access.authorizedKeys` too"));
            }
        }
        Ok(())
    }
}

/// The blueprint's administrators.
pub(crate) fn declared(blueprint: &Blueprint) -> Result<Administrators, Error> {
    Administrators::parse(&blueprint.administrators)
        .map_err(|invalid| Error::from_error(ErrorClass::InvalidBlueprint, &invalid[0]))
}

/// The names of the generated passwords that a removal must not change, because a release may have stored them with its data.
///
/// A release that `record` pins counts even if `plan` installs it, because a backup may bring its data back.
pub(crate) fn passwords_in_use(
    blueprint: &Blueprint,
    software: &Software,
    record: Option<&ClusterRecord>,
    plan: &SoftwarePlan,
) -> BTreeSet<String> {
    let is_new = |name: &ReleaseName| {
        let is_pinned = record.is_some_and(|record| record.pins.software.charts.contains_key(name));
        !is_pinned
            && plan
                .changes
                .iter()
                .any(|change| change.name == *name && change.action == ReleaseAction::Install)
    };
    let existing = software.charts.iter().filter(|(name, _)| !is_new(name));
    existing.flat_map(|(name, chart)| generated_names(name, &blueprint.software[name], chart)).collect()
}

/// Compares the blueprint's administrators with the keyring's, and refuses a change that could lock all of them out.
pub(crate) fn plan_change(
    blueprint: &Blueprint,
    project: &Project,
    preview: &Preview,
) -> Result<Option<AdministratorChange>, Error> {
    let declared = declared(blueprint)?;
    if !project.has_keyring()? {
        refuse_lockout(preview, &declared)?;
        return Ok(None);
    }

    let keyring = project.keyring(&preview.desired.cluster)?;
    let Some(change) = AdministratorChange::between(keyring.administrators()?, declared) else {
        return Ok(None);
    };

    // The blueprint is then probably outdated too, and would add the removed person again.
    if let Some(key) = keyring.key_missing_in_lock_file()? {
        let text = "the blueprint has other administrators than the keyring, and the lock file is from before a removal";
        return Err(Error::new(ErrorClass::Stale, text)
            .hint("pull the newest blueprint and lock file")
            .hint(format!(
                "if the blueprint is current, put the line `keyring_key: {key}` into the lock file"
            )));
    }
    refuse_lockout(preview, &change.after)?;
    change.refuse_unsafe_removal(blueprint, preview.desired.keys.stage)?;
    Ok(Some(change))
}

/// One listed key must be proven to work. Besides, the person who runs a removal learns the new keys.
fn refuse_lockout(preview: &Preview, administrators: &Administrators) -> Result<(), Error> {
    if administrators.is_empty() {
        return Ok(());
    }

    let personal = PersonalKeys::from_env(&preview.desired.cluster, &|name| std::env::var_os(name));
    personal.name_in(administrators).map(drop).map_err(|error| {
        Error::refused(format!("with these `administrators`, you could not open the keyring: {error}"))
            .hint("list your own public key, and set CASTRUM_ADMIN_KEY_FILE unless its private key has a default path")
            .hint("to remove yourself, ask another administrator to run `castrum apply`")
    })
}

/// The keyring file, for a run that may create it or change its administrators.
pub(crate) fn writable_keyring(context: &Context, record: &ClusterRecord) -> Result<KeyringFile, Error> {
    let declared = declared(&context.blueprint)?;
    // The lock file must be there to pin the keyring's key.
    if !declared.is_empty() && !context.project.lock_path().exists() {
        context.project.write_lock_file(&context.existing_record()?.pins)?;
    }
    Ok(context.project.keyring(&record.pins.cluster_id)?.with_initial_administrators(declared))
}
