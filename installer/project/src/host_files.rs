//! Reads the files that a blueprint's `host` sections name.

use std::path::Path;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::Document;
use castrum_config::host::HostConfig;
use castrum_input::Limit;
use castrum_input::limits::HOST_FILES;
use castrum_model::trust::Validity;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::error::Error;
use crate::problems::invalid_reference;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Replaces the paths in the host settings of each group with the contents of the files.
pub(crate) fn read_host_files(
    document: &Document,
    blueprint: &mut Blueprint,
    dir: &Path,
) -> Result<(), Error> {
    for (name, group) in &mut blueprint.groups {
        read_files(&mut group.host, dir).map_err(|cause| {
            let message = format!("the host settings of group `{name}` are not valid: {cause}");
            let hint = "correct `host` in the group or in its site".to_owned();
            invalid_reference(document, &["groups", name.as_str()], message, Some(hint))
        })?;
    }

    if let Some(https) = &mut blueprint.https {
        read_certificates(&mut https.ca_certificates, dir).map_err(|cause| {
            let hint = "name a PEM file in the blueprint's directory".to_owned();
            invalid_reference(document, &["https", "caFile"], cause, Some(hint))
        })?;
    }
    Ok(())
}

/// Replaces the paths in `entries` with the certificates in those files.
fn read_certificates(entries: &mut Vec<String>, dir: &Path) -> Result<(), String> {
    for path in std::mem::take(entries) {
        let found = certificates(
            &read_text(dir, &path)
                .map_err(|cause| format!("{cause}; certificates must have the PEM format"))?,
        );
        if found.is_empty() {
            return Err(format!("`{path}` contains no PEM certificate"));
        }
        if !found.iter().all(|pem| is_certificate(pem)) {
            return Err(format!("`{path}` contains a damaged certificate"));
        }
        entries.extend(found);
    }
    Ok(())
}

fn read_files(host: &mut HostConfig, dir: &Path) -> Result<(), String> {
    for file in &mut host.files {
        if let Some(source) = file.source.take() {
            file.content = Some(read_text(dir, &source)?);
        }
    }
    read_certificates(&mut host.ca_certificates, dir)?;
    let contents = host.files.iter().filter_map(|file| file.content.as_ref()).chain(&host.ca_certificates);
    if contents.map(String::len).sum::<usize>() as u64 > HOST_FILES.bytes {
        return Err(format!("the files and certificates exceed {HOST_FILES} in total"));
    }
    Ok(())
}

/// Reads the text file `name`, which must be inside `dir`. Errors call the file `subject`.
pub(crate) fn text_inside(dir: &Path, name: &str, subject: &str, limit: Limit) -> Result<String, String> {
    let read_error = |error: std::io::Error| format!("cannot read {subject}: {error}");
    let path = dir.join(name).canonicalize().map_err(read_error)?;
    if !path.starts_with(dir.canonicalize().map_err(read_error)?) {
        return Err(format!("{subject} is outside the blueprint's directory"));
    }
    if !path.is_file() {
        return Err(format!("`{name}` must be a regular file"));
    }
    limit.read_text(&path).map_err(read_error)
}

fn read_text(dir: &Path, name: &str) -> Result<String, String> {
    text_inside(dir, name, &format!("`{name}`"), HOST_FILES)
}

fn is_certificate(pem: &str) -> bool {
    CertificateDer::from_pem_slice(pem.as_bytes()).is_ok_and(|der| Validity::from_der(&der).is_some())
}

/// Returns each certificate of a PEM file. Anything else in the file, such as a private key, is left out.
fn certificates(pem: &str) -> Vec<String> {
    let bodies = pem.split(PEM_BEGIN).skip(1).filter_map(|rest| Some(rest.split_once(PEM_END)?.0));
    bodies.map(|body| format!("{PEM_BEGIN}\n{}\n{PEM_END}\n", body.trim().replace('\r', ""))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certificates_are_taken_from_a_pem_file() {
        let block = |body: &str| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n");
        assert_eq!(
            certificates(&format!("{}a key\n{}", block("AA"), block("BB"))),
            [block("AA"), block("BB")]
        );
    }

    #[test]
    fn truncated_certificate_is_detected() {
        let pem = rcgen::generate_simple_self_signed([]).expect("a certificate").cert.pem();
        let truncated: Vec<_> = pem.lines().take(3).chain([PEM_END]).collect();
        assert!(is_certificate(&pem) && !is_certificate(&truncated.join("\n")));
    }
}
