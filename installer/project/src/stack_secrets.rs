//! Detects changes of the secrets that a blueprint gives to components.

use castrum_config::watch::KEYRING_IDENTITY_VARIABLE;
use castrum_planner::record::Pins;
use castrum_provider::SecretRef;

use crate::context::Context;
use crate::error::{Error, ErrorClass};
use crate::platform::PlatformSpec;

/// Reads every secret, and pins a fingerprint of it that only the keyring can reproduce. Without a keyring, it only checks
/// that the secrets can be read.
pub fn pin_secrets(context: &Context, pins: &mut Pins) -> Result<(), Error> {
    let PlatformSpec { stack, blueprint, .. } = context.platform();
    let references = stack.components.keys().flat_map(|name| {
        let settings = stack.settings(name.as_str(), &blueprint.stack);
        stack.secret_references(name, &settings).into_values()
    });
    let references: Vec<_> = references.collect();

    let (keyring, secrets) = if !references.is_empty() && context.project.has_keyring()? {
        let (keyring, secrets) =
            context.project.keyring(&pins.cluster_id)?.open_with_secrets(&context.secrets)?;
        (Some(keyring), secrets)
    } else {
        (None, context.secrets.clone().with(SecretRef::Env(KEYRING_IDENTITY_VARIABLE.to_owned()), ""))
    };

    pins.secrets.clear();
    for reference in references {
        let source = SecretRef::try_from(reference.clone())
            .map_err(|error| Error::new(ErrorClass::InvalidBlueprint, error.to_string()))?;
        let secret = secrets
            .read(&source)
            .map_err(|failure| Error { class: ErrorClass::Preflight, ..failure.into() })?;
        if let Some(keyring) = &keyring {
            pins.secrets.insert(reference, keyring.seeds().fingerprint(secret.expose()));
        }
    }
    Ok(())
}
