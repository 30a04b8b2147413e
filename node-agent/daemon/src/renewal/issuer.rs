//! On a master, signs renewed certificates with its copy of the seeds.

use std::fs;

use castrum_model::manifest::Manifest;
use castrum_model::secrets::SEEDS_FILE;
use castrum_model::wire::{Certificates, RenewalRequest};
use castrum_pki::x509::pem_to_der;
use castrum_pki::{Authority, PkiError, Seeds};
use zeroize::Zeroizing;

use crate::clock::wall_clock;
use crate::host::files::list_dir;
use crate::paths::Paths;

/// Why a master does not renew a certificate.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    #[error("this master has no CA yet, because it runs no component with `credentials`")]
    NoSeeds,
    #[error("the node's newest manifest has no certificate `{0}` for this component; run `castrum apply`")]
    Undeclared(String),
    #[error(transparent)]
    Pki(#[from] PkiError),
}

/// All names and usages come from `manifest`. An old certificate gives only its key and the generation of its CA,
/// so that a renewal neither advances nor reverts a key rotation.
pub(crate) fn issue(
    paths: &Paths,
    manifest: &Manifest,
    request: &RenewalRequest,
) -> Result<Certificates, IssueError> {
    let seeds = read_seeds(paths).ok_or(IssueError::NoSeeds)?;
    let secrets = manifest.component(&request.component).and_then(|component| component.secrets.as_ref());

    // The node compares the time of issue with its own clock. It has no say in the expiry.
    let issued = request.at.0 / 1000;
    let not_after = wall_clock().0 / 1000 + manifest.certificate_lifetime();

    let mut renewed = Certificates::new();
    for (name, old) in &request.certificates {
        let declared = secrets.and_then(|secrets| secrets.certificates.get(name));
        let declared = declared.ok_or_else(|| IssueError::Undeclared(name.clone()))?;

        let old = pem_to_der(old);
        let mut authorities = seeds.trusted().map(|seed| Authority::derive(seed, &declared.authority));
        let found = authorities.find_map(|authority| Some((authority.certified_key(&old)?, authority)));
        let (key, authority) = found.ok_or(PkiError::UnknownIssuer)?;

        let certificate = authority.certify(&key, declared, issued, not_after)?;
        renewed.insert(name.clone(), certificate.pem);
    }
    Ok(renewed)
}

/// Each config tree with secret files has a copy of the seeds.
fn read_seeds(paths: &Paths) -> Option<Seeds> {
    let trees = list_dir(&paths.config()).ok()?;
    let copies = trees.iter().filter_map(|tree| fs::read_to_string(tree.join(SEEDS_FILE)).ok());
    Seeds::most_recent(copies.filter_map(|json| Seeds::parse(&Zeroizing::new(json))).collect())
}
