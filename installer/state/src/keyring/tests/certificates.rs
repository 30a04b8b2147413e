//! Checks issued certificates with a real verifier.

use std::time::Duration;

use castrum_model::trust::CLI_DNS;
use rcgen::{BasicConstraints, IsCa, Issuer, PKCS_ECDSA_P384_SHA384, PKCS_ED25519, SanType};
use ring::signature::{ED25519, UnparsedPublicKey};
use rustls_pki_types::{ServerName, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::*;
use crate::keyring::certificate::NodeKey;

/// Verifies `der` for `subject` at time `at` against the keyring's CA.
fn check(
    keyring: &Keyring,
    der: &[u8],
    subject: &str,
    usage: KeyUsage,
    at: u64,
) -> Result<(), webpki::Error> {
    check_chain(keyring, der, &[], usage, at)?;
    let der = CertificateDer::from(der);
    let subject = ServerName::try_from(subject).expect("a subject");
    EndEntityCert::try_from(&der)?.verify_is_valid_for_subject_name(&subject)
}

/// Whether `der` chains to one of these PEM CA certificates.
pub(super) fn trusts(authorities: &[String], der: &[u8], at: u64) -> bool {
    let ders: Vec<_> = authorities.iter().map(|pem| CertificateDer::from(x509::pem_to_der(pem))).collect();
    let der = CertificateDer::from(der);
    let anchors: Vec<_> =
        ders.iter().map(|ca| webpki::anchor_from_trusted_cert(ca).expect("an anchor")).collect();
    let time = UnixTime::since_unix_epoch(Duration::from_secs(at));
    let algorithms = [webpki::ring::ECDSA_P256_SHA256];
    let certificate = EndEntityCert::try_from(&der).expect("a certificate");
    certificate
        .verify_for_usage(&algorithms, &anchors, &[], time, KeyUsage::client_auth(), None, None)
        .is_ok()
}

fn check_chain(
    keyring: &Keyring,
    der: &[u8],
    between: &[&[u8]],
    usage: KeyUsage,
    at: u64,
) -> Result<(), webpki::Error> {
    let ca = keyring.ca_der();
    let der = CertificateDer::from(der);
    let between: Vec<_> = between.iter().map(|der| CertificateDer::from(*der)).collect();
    let anchor = webpki::anchor_from_trusted_cert(&ca)?;
    let algorithms = [webpki::ring::ECDSA_P256_SHA256, webpki::ring::ED25519];
    let time = UnixTime::since_unix_epoch(Duration::from_secs(at));
    EndEntityCert::try_from(&der)?.verify_for_usage(
        &algorithms,
        &[anchor],
        &between,
        time,
        usage,
        None,
        None,
    )?;
    Ok(())
}

fn issue(keyring: &Keyring, csr: &[u8], now: u64) -> IssuedCertificate {
    let key = NodeKey::from_der(csr).expect("a key");
    keyring.issue_leaf(&key, &identity("masters-1"), 365 * DAY, now).expect("a certificate")
}

#[test]
fn node_certificate_is_valid_only_for_its_own_names() {
    let keyring = keyring();
    let issued = issue(&keyring, &JoiningNode::new().csr(), NOW);
    let server = KeyUsage::server_auth();
    let client = KeyUsage::client_auth();
    for subject in [
        "masters-1.node.castrum.internal",
        "master.role.castrum.internal",
        "masters-1",
        "localhost",
        "10.1.2.3",
        "127.0.0.1",
    ] {
        assert_eq!(check(&keyring, &issued.der, subject, server, NOW), Ok(()), "{subject}");
        assert_eq!(check(&keyring, &issued.der, subject, client, NOW), Ok(()), "{subject}");
    }
    for subject in [
        "masters-2.node.castrum.internal",
        "agent.role.castrum.internal",
        CLI_DNS,
        "10.1.2.4",
        "castrum.internal",
    ] {
        assert!(check(&keyring, &issued.der, subject, client, NOW).is_err(), "{subject}");
    }
}

#[test]
fn agent_certificates_are_not_valid_as_clients_or_for_a_master_name() {
    let keyring = keyring();
    for role in [Role::Agent, Role::PublicAgent] {
        let key = NodeKey::from_der(&JoiningNode::new().csr()).expect("a key");
        let identity = NodeIdentity { role, ..identity("agents-1") };
        let issued = keyring.issue_leaf(&key, &identity, 365 * DAY, NOW).expect("a certificate");
        let check = |subject, usage| check(&keyring, &issued.der, subject, usage, NOW);
        assert_eq!(check("agents-1", KeyUsage::server_auth()), Ok(()));
        assert!(check("agents-1", KeyUsage::client_auth()).is_err(), "{role}");
        for master in ["masters-1.node.castrum.internal", "master.role.castrum.internal"] {
            assert!(check(master, KeyUsage::server_auth()).is_err(), "{role} as {master}");
        }
    }
}

#[test]
fn admin_certificates_do_not_chain_to_the_cluster_ca() {
    let keyring = keyring();
    let issued = keyring.issue_admin(CLI_DNS, 600, NOW).expect("an identity").certificate;
    assert_eq!(issued.not_after, NOW + 600);
    let checked = check_chain(&keyring, &issued.der, &[], KeyUsage::client_auth(), NOW);
    assert_eq!(checked, Err(webpki::Error::UnknownIssuer));
}

#[test]
fn names_and_ca_flag_in_a_csr_are_ignored() {
    let keyring = keyring();
    let mut greedy = CertificateParams::default();
    greedy.subject_alt_names = [CLI_DNS, "masters-2.node.castrum.internal", "agent.role.castrum.internal"]
        .map(|name| SanType::DnsName(name.try_into().expect("a name")))
        .to_vec();
    greedy.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    greedy.distinguished_name.push(rcgen::DnType::CommonName, CLI_DNS);
    let node = JoiningNode::new();
    let issued = issue(&keyring, &node.csr_for(&greedy), NOW);
    let client = KeyUsage::client_auth();
    assert_eq!(check(&keyring, &issued.der, "masters-1", client, NOW), Ok(()));
    for san in [CLI_DNS, "masters-2.node.castrum.internal", "agent.role.castrum.internal"] {
        assert!(check(&keyring, &issued.der, san, client, NOW).is_err(), "{san}");
    }
    // The node cannot use its certificate as an intermediate CA either.
    let node_as_ca = Issuer::from_params(&greedy, &node.key);
    let mut forged = CertificateParams::default();
    forged.subject_alt_names = greedy.subject_alt_names.clone();
    let forged = forged.signed_by(&JoiningNode::new().key, &node_as_ca).expect("a certificate");
    assert!(check_chain(&keyring, forged.der(), &[&issued.der], client, NOW).is_err());
}

#[test]
fn node_certificate_is_valid_for_a_year_and_backdated() {
    let keyring = keyring();
    let issued = issue(&keyring, &JoiningNode::new().csr(), NOW);
    let at = |time| check(&keyring, &issued.der, "masters-1", KeyUsage::server_auth(), time);
    // Backdating covers a clock that is minutes slow, but not one that is more than a day slow.
    assert_eq!(at(NOW - 9 * 60), Ok(()));
    assert!(at(NOW - 25 * 60 * 60).is_err());
    assert_eq!(at(NOW + 364 * DAY), Ok(()));
    assert!(at(NOW + 366 * DAY).is_err());
    assert_eq!(issued.not_after, NOW + 365 * DAY);
}

#[test]
fn ca_has_path_length_zero() {
    // webpki ignores the constraints of a trust anchor (OpenSSL does not), so match the DER bytes:
    // basicConstraints (2.5.29.19), critical, CA, path length 0.
    let limit = [6, 3, 0x55, 0x1d, 19, 1, 1, 0xff, 4, 8, 0x30, 6, 1, 1, 0xff, 2, 1, 0];
    assert!(keyring().ca_der().windows(limit.len()).any(|window| window == limit));
}

#[test]
fn certificate_from_another_cluster_is_rejected() {
    let ours = keyring();
    let theirs = keyring();
    let issued = issue(&theirs, &JoiningNode::new().csr(), NOW);
    assert!(check(&ours, &issued.der, "masters-1", KeyUsage::client_auth(), NOW).is_err());
}

#[test]
fn cli_client_certificate_is_valid_for_a_day() {
    let keyring = keyring();
    let installer = keyring.issue_installer(NOW).expect("an identity");
    let der = &installer.certificate.der;
    let client = |at| check(&keyring, der, CLI_DNS, KeyUsage::client_auth(), at);
    assert_eq!((client(NOW), client(NOW + 23 * HOUR)), (Ok(()), Ok(())));
    assert!(client(NOW + 25 * HOUR).is_err());
    assert!(check(&keyring, der, CLI_DNS, KeyUsage::server_auth(), NOW).is_err());
    assert!(check(&keyring, der, "masters-1", KeyUsage::client_auth(), NOW).is_err());

    let provider = castrum_common::tls::provider();
    let chain = || vec![CertificateDer::from(installer.certificate.der.clone())];
    let loaded = rustls::sign::CertifiedKey::from_der(chain(), private_key(&installer), &provider);
    assert!(loaded.is_ok(), "the key belongs to the certificate");
    let other = keyring.issue_installer(NOW).expect("an identity");
    assert!(rustls::sign::CertifiedKey::from_der(chain(), private_key(&other), &provider).is_err());
    let read_back = KeyPair::from_pem(&installer.private_key_pem()).expect("a key");
    assert_eq!(read_back.serialized_der(), private_key(&installer).secret_der());
}

#[test]
fn each_certificate_gets_a_different_serial_number() {
    let keyring = keyring();
    let csr = JoiningNode::new().csr();
    let serials: BTreeSet<String> = (0..20).map(|_| issue(&keyring, &csr, NOW).serial).collect();
    assert_eq!(serials.len(), 20);
    assert!(serials.iter().all(|serial| serial.len() == 32));
}

#[test]
fn pem_of_a_certificate_decodes_to_its_der() {
    let keyring = keyring();
    let issued = issue(&keyring, &JoiningNode::new().csr(), NOW);
    for (pem, der) in [(&issued.pem, &issued.der), (&keyring.ca_pem(), &keyring.ca_der().to_vec())] {
        let read_back = <CertificateDer as rustls_pki_types::pem::PemObject>::from_pem_slice(pem.as_bytes());
        assert_eq!(&read_back.expect("pem").to_vec(), der);
    }
}

#[test]
fn csr_with_invalid_signature_is_rejected() {
    let good = JoiningNode::new().csr();
    assert!(NodeKey::from_der(&good).is_ok());
    let mut corrupted = good.clone();
    *corrupted.last_mut().expect("bytes") ^= 1;
    assert!(matches!(NodeKey::from_der(&corrupted), Err(IssueError::Request(_))));
    // A request that contains another party's public key.
    let mine = JoiningNode::new();
    let theirs = JoiningNode::new();
    let stolen = swap(&mine.csr(), mine.key.public_key_raw(), theirs.key.public_key_raw());
    assert!(matches!(NodeKey::from_der(&stolen), Err(IssueError::Request(_))));
    for garbage in [&b""[..], b"nonsense", &good[..good.len() / 2]] {
        assert!(matches!(NodeKey::from_der(garbage), Err(IssueError::Request(_))));
    }
    let huge = vec![0x30; 20 * 1024];
    assert!(matches!(NodeKey::from_der(&huge), Err(IssueError::RequestTooLarge(20480))));
}

fn swap(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let at = bytes.windows(old.len()).position(|window| window == old).expect("the key is in the request");
    [&bytes[..at], new, &bytes[at + old.len()..]].concat()
}

#[test]
fn only_p256_and_ed25519_keys_are_accepted() {
    let node_with = |algorithm| JoiningNode { key: KeyPair::generate_for(algorithm).expect("a key") };
    assert!(NodeKey::from_der(&node_with(&PKCS_ED25519).csr()).is_ok());
    assert!(matches!(
        NodeKey::from_der(&node_with(&PKCS_ECDSA_P384_SHA384).csr()),
        Err(IssueError::RequestKey)
    ));
}

#[test]
fn no_certificate_outlives_the_ca() {
    let keyring = keyring();
    let end = keyring.contents.ca_not_after;
    assert!((NOW + 3650 * DAY..NOW + 3660 * DAY).contains(&end));
    let late = issue(&keyring, &JoiningNode::new().csr(), end - DAY);
    assert_eq!(late.not_after, end);
    assert!(matches!(keyring.issue_installer(end), Err(IssueError::Pki(PkiError::AuthorityExpired))));
}

#[test]
fn a_clock_that_is_wrong_by_decades_is_refused() {
    for now in [0, NOW - 20 * 365 * DAY, u64::MAX] {
        assert!(
            matches!(Keyring::generate(cluster(), now), Err(IssueError::Pki(PkiError::Clock(at))) if at == now)
        );
    }
    assert!(matches!(keyring().issue_installer(5), Err(IssueError::Pki(PkiError::Clock(5)))));
}

#[test]
fn signature_is_bound_to_kind_content_and_cluster() {
    let (keyring, other) = (keyring(), keyring());
    let signature = keyring.sign("manifest", b"generation 1");
    let verifies = |key: &VerifyingKey, kind, bytes| {
        UnparsedPublicKey::new(&ED25519, key.as_bytes())
            .verify(&signing_input(kind, bytes), signature.as_bytes())
            .is_ok()
    };
    let key = keyring.verifying_key();
    assert!(verifies(&key, "manifest", b"generation 1"));
    assert!(!verifies(&key, "manifest", b"generation 2"));
    assert!(!verifies(&key, "index", b"generation 1"));
    assert!(!verifies(&other.verifying_key(), "manifest", b"generation 1"));
}

#[test]
fn exported_ssh_private_key_matches_the_public_key() {
    let keyring = keyring();
    let line = keyring.ssh_public_line().expect("a line");
    assert!(line.starts_with("ssh-ed25519 AAAA") && line.ends_with(" castrum-0123456789ab"), "{line}");
    let text = keyring.ssh_key_openssh().expect("a key");
    let read_back = russh::keys::decode_secret_key(&text, None).expect("a key");
    assert_eq!(read_back.public_key().to_openssh().expect("a line"), line);
    assert_ne!(line, super::keyring().ssh_public_line().expect("a line"));
}
