//! Detects changes of the secrets that a blueprint gives to components.

use std::collections::BTreeMap;

use castrum_planner::lock::Pins;
use castrum_provider::SecretRef;

use super::context::Context;
use crate::error::{Error, ErrorClass};

/// Reads every secret, and pins a fingerprint of it that only the keyring can reproduce. Without a keyring, it only checks
/// that the secrets can be read.
pub(crate) fn pin_secrets(context: &Context, pins: &mut Pins) -> Result<(), Error> {
    let (platform, project) = (context.platform(), &context.project);
    pins.secrets.clear();
    let references = platform.stack.components.keys().map(|name| {
        let settings = platform.stack.settings(name.as_str(), &platform.blueprint.stack);
        platform.stack.secret_references(name, &settings)
    });

    let mut keyring = None;
    for reference in references.flat_map(BTreeMap::into_values) {
        let source = SecretRef::try_from(reference.clone())
            .map_err(|error| Error::new(ErrorClass::InvalidBlueprint, error.to_string()))?;
        let secret = context
            .secrets
            .read(&source)
            .map_err(|failure| Error { class: ErrorClass::Preflight, ..failure.into() })?;

        if keyring.is_none() && project.has_keyring()? {
            keyring = Some(project.keyring(&pins.cluster_id)?.open()?);
        }
        if let Some(keyring) = &keyring {
            pins.secrets.insert(reference, keyring.seeds().fingerprint(secret.expose()));
        }
    }
    Ok(())
}
