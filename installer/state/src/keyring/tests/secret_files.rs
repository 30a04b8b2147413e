//! The stack's CAs and shared secrets, across a rotation and a recovery.

use castrum_model::keys::RotationStage;
use castrum_model::secrets::{CertificateRequest, CertificateUsage, SecretFiles, SecretType};
use rustls_pki_types::UnixTime;
use rustls_pki_types::pem::PemObject as _;

use super::*;
use crate::keyring::secret_files::Sealer;

type Files = BTreeMap<String, Zeroizing<String>>;

fn files(keyring: &Keyring, role: Role) -> Files {
    let client = CertificateRequest {
        authority: "api".to_owned(),
        common_name: "alice".to_owned(),
        organizations: ["first-group", "second-group", "third-group"].map(str::to_owned).into(),
        usages: [CertificateUsage::Client].into(),
        names: BTreeSet::new(),
        long_lived: false,
    };
    let wanted = SecretFiles {
        signers: [].into(),
        trust: ["api", "etcd"].map(str::to_owned).into(),
        secrets: [
            ("data".to_owned(), SecretType::EncryptionKey),
            ("token".to_owned(), SecretType::SigningKey),
        ]
        .into(),
        certificates: [("client".to_owned(), client)].into(),
        ..SecretFiles::default()
    };
    Sealer::new(keyring, &castrum_provider::SecretReader::Local(".".into()), NOW)
        .files(&wanted, role, NOW + DAY)
        .expect("files")
}

fn client_certificate(files: &Files) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(files["secrets/client.crt"].as_bytes()).expect("a certificate")
}

/// Whether a server that trusts `authority` in its files accepts the client's certificate at the time `at`.
fn accepts(server: &Files, authority: &str, client: &Files, at: u64) -> bool {
    let bundle = CertificateDer::pem_slice_iter(server[&format!("secrets/{authority}-ca.crt")].as_bytes());
    let bundle: Vec<_> = bundle.map(|der| der.expect("PEM")).collect();
    let anchors: Vec<_> =
        bundle.iter().map(|der| webpki::anchor_from_trusted_cert(der).expect("a CA")).collect();
    let der = client_certificate(client);
    let at = UnixTime::since_unix_epoch(std::time::Duration::from_secs(at));
    let algorithms = castrum_common::tls::provider().signature_verification_algorithms.all;
    let certificate = webpki::EndEntityCert::try_from(&der).expect("a certificate");
    certificate
        .verify_for_usage(algorithms, &anchors, &[], at, webpki::KeyUsage::client_auth(), None, None)
        .is_ok()
}

#[test]
fn certificate_has_all_organizations_and_is_valid_only_for_its_authority_and_lifetime() {
    let files = files(&keyring(), Role::Agent);
    assert!(accepts(&files, "api", &files, NOW));
    assert!(!accepts(&files, "etcd", &files, NOW));
    assert!(!accepts(&files, "api", &files, NOW + DAY + 1));
    let text = String::from_utf8_lossy(&client_certificate(&files)).into_owned();
    assert!(["alice", "first-group", "second-group", "third-group"].iter().all(|name| text.contains(name)));
}

#[test]
fn adjacent_rotation_stages_interoperate_and_old_encryption_keys_remain() {
    let mut keyring = keyring();
    let mut stages = vec![files(&keyring, Role::Agent)];
    keyring.begin_rotation(NOW).expect("a rotation");
    for stage in [RotationStage::Overlap, RotationStage::Reissue] {
        stages.push(files(&keyring, Role::Agent));
        keyring.advance_rotation(stage, []).expect("the next stage");
    }
    stages.push(files(&keyring, Role::Agent));
    let keys = |files: &Files| files["secrets/data.keys"].lines().map(str::to_owned).collect::<Vec<_>>();
    for (one, other) in (1..stages.len()).flat_map(|next| [(next - 1, next), (next, next - 1)]) {
        assert!(accepts(&stages[one], "api", &stages[other], NOW), "stage {one} rejects stage {other}");
        assert!(
            keys(&stages[one]).contains(&keys(&stages[other])[0]),
            "stage {one} cannot read stage {other}"
        );
    }
    let before = &stages[0];
    let after = &stages[3];
    assert!(!accepts(after, "api", before, NOW));
    assert!(!after["secrets/token.pub"].contains(before["secrets/token.pub"].as_str()));
    assert_eq!(keys(after)[1..], keys(before));
}

#[test]
fn only_masters_get_the_seeds_which_reproduce_the_same_bytes_in_a_new_keyring() {
    let mut lost = keyring();
    let mut recovered = keyring();
    assert!(!files(&lost, Role::PublicAgent).contains_key("seeds.json"));
    let outdated = files(&lost, Role::Master);
    lost.begin_rotation(NOW).expect("a rotation");
    let current = files(&lost, Role::Master);
    let copies = [&current, &outdated].map(|files| Seeds::parse(&files["seeds.json"]).expect("seeds"));
    recovered.contents.seeds = Seeds::most_recent(copies.into()).expect("seeds");
    let again = files(&recovered, Role::Master);
    for path in ["secrets/api-ca.crt", "secrets/data.keys", "secrets/token.key", "secrets/token.pub"] {
        assert_eq!(again[path], current[path], "{path}");
    }
}

/// Another key for the same seed would invalidate the service account tokens of every cluster.
#[test]
fn rsa_key_of_a_seed_is_valid_for_openssl_and_never_changes() {
    let mut keyring = keyring();
    let seeds =
        format!(r#"{{"all":[{{"secret":"{}=","created":0}}],"active":0,"retired":0}}"#, "A".repeat(43));
    keyring.contents.seeds = Seeds::parse(&seeds).expect("seeds");
    let secrets = [("token".to_owned(), SecretType::RsaSigningKey)].into();
    let wanted = SecretFiles { secrets, ..SecretFiles::default() };
    let files = Sealer::new(&keyring, &castrum_provider::SecretReader::Local(".".into()), NOW)
        .files(&wanted, Role::Agent, NOW)
        .expect("files");

    let key = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&key, &files["secrets/token.key"]).expect("written");
    let mut openssl = std::process::Command::new("openssl");
    let checked = openssl.args(["rsa", "-check", "-text", "-pubout", "-in"]).arg(key.path()).output();
    let report = String::from_utf8(checked.expect("openssl runs").stdout).expect("UTF-8");

    let public = files["secrets/token.pub"].as_str();
    assert!(["2048 bit", "RSA key ok", public].iter().all(|text| report.contains(text)));
    assert_eq!(castrum_model::names::Digest::of(public.as_bytes()).short(), "c4102e4ea8fb");
}
