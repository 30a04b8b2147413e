//! Detects changes of the secrets that a blueprint gives to components.

use castrum_model::names::Digest;
use castrum_planner::lock::Pins;
use castrum_provider::SecretRef;

use super::context::Context;
use crate::error::{Error, ErrorClass};

/// Reads every secret, and pins a fingerprint of it that only the keyring can reproduce. Without a keyring, it only checks
/// that the secrets can be read.
pub(crate) fn pin_secrets(context: &Context, pins: &mut Pins) -> Result<(), Error> {
    pins.secrets.clear();
    let credentials = context
        .stack
        .components
        .iter()
        .filter_map(|(name, component)| Some((name, component.credentials.as_ref()?)));
    let references = credentials.flat_map(|(name, credentials)| {
        credentials
            .secret_references(&context.stack.settings(name.as_str(), &context.blueprint.stack))
            .into_values()
    });

    let mut keyring = None;
    for reference in references {
        let source = SecretRef::try_from(reference.clone())
            .map_err(|error| Error::new(ErrorClass::InvalidBlueprint, error.to_string()))?;
        let secret = source
            .resolve(&context.base_dir)
            .map_err(|failure| Error { class: ErrorClass::Preflight, ..failure.into() })?;

        if keyring.is_none() && context.has_keyring()? {
            keyring = Some(context.keyring(&pins.cluster_id)?.open()?);
        }
        if let Some(keyring) = &keyring {
            let keyed = keyring.seeds().password(&format!("fingerprint of {}", secret.expose()));
            pins.secrets.insert(reference, Digest::of(keyed.as_bytes()));
        }
    }
    Ok(())
}
