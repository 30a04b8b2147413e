//! Rotating certificates, CAs and SSH keys.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use castrum_agent::api::Limits;
use castrum_agent::identity::Identity;
use castrum_agent::identity::rotation::{install_credentials, installed_credentials, renew_command};
use castrum_agent::paths::Paths;
use castrum_model::keys::Credentials;
use castrum_model::names::{Digest, Role};
use castrum_model::trust::CLI_DNS;
use rcgen::KeyPair;
use rustls::ClientConfig;

use crate::recovery::{files, get_self_status};
use crate::world::{Node, TestCluster};

const NAME: &str = "masters-1";

fn credentials(certificate: Option<String>, worlds: &[&TestCluster]) -> Credentials {
    let authorities = worlds.iter().map(|world| world.ca_pem().to_owned()).collect();
    let verify_keys = worlds.iter().map(|world| world.verify_key()).collect();
    let former = Vec::new();
    let logins = Vec::new();
    let digest = Digest::of(b"");
    Credentials { certificate, authorities, former_cas: former, verify_keys, login_keys: logins, digest }
        .with_digest()
}

fn key_of(root: &Path) -> KeyPair {
    KeyPair::from_pem(&fs::read_to_string(Paths::new(root).pki().join("node.key")).unwrap()).unwrap()
}

async fn agent(world: &TestCluster, root: &Path) -> Node {
    let identity = Identity::load(root).unwrap();
    let tls = identity.tls().unwrap().unwrap();
    Node::start(identity, tls, world.address(1), Limits::default()).await
}

/// Whether `agent` accepts a CLI client that has a certificate from `by` and trusts the CA of `trusting`.
async fn accepts_client(by: &TestCluster, trusting: &TestCluster, agent: &Node) -> bool {
    let (pem, key) = by.pem(&[CLI_DNS.to_owned()]);
    let client: Arc<ClientConfig> = trusting.client_with_certificate(&pem, &key);
    get_self_status(&client, agent).await.is_ok_and(|status| status == 200)
}

#[tokio::test]
async fn ca_rotation_trusts_the_old_then_both_then_only_the_new_ca() {
    let old = TestCluster::new(1);
    let new = TestCluster::new(1);
    let (identity, _) = old.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let verifies =
        |world: &TestCluster| Identity::load(&root).unwrap().verify(&world.manifest(NAME, 7, None)).is_ok();
    assert!(verifies(&old) && !verifies(&new));

    install_credentials(&root, &credentials(None, &[&old, &new])).unwrap();
    assert!(verifies(&old) && verifies(&new), "manifests signed with either key are accepted");
    let node = agent(&old, &root).await;
    assert!(
        accepts_client(&old, &old, &node).await && accepts_client(&new, &old, &node).await,
        "certificates of both CAs are accepted"
    );
    drop(node);
    let read = |name: &str| fs::read_to_string(Paths::new(&root).pki().join(name)).unwrap();
    assert_eq!(read("ca.crt"), [old.ca_pem(), new.ca_pem()].concat());

    let reissued = new.certify(&key_of(&root), NAME, Role::Master, old.address(1));
    install_credentials(&root, &credentials(Some(reissued.clone()), &[&new, &old])).unwrap();
    assert_eq!(read("node.crt"), reissued);
    let node = agent(&old, &root).await;
    assert!(accepts_client(&old, &new, &node).await && accepts_client(&new, &new, &node).await);
    drop(node);

    let last = credentials(Some(reissued), &[&new]);
    install_credentials(&root, &last).unwrap();
    assert_eq!(installed_credentials(&Paths::new(&root)).unwrap(), Some(last.digest));
    assert!(verifies(&new) && !verifies(&old), "a manifest by the old key is refused");
    let node = agent(&old, &root).await;
    assert!(accepts_client(&new, &new, &node).await);
    assert!(!accepts_client(&old, &new, &node).await, "a certificate of the old CA is refused");
    assert_eq!(read("ca.crt"), new.ca_pem());
}

#[test]
fn ssh_key_rotation_replaces_only_the_clusters_keys() {
    let own = TestCluster::new(1);
    let (identity, _) = own.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let owner = fs::metadata(&root).unwrap();
    let accounts = format!("castrum:x:{}:{}::/home/castrum:/bin/bash\n", owner.uid(), owner.gid());
    fs::create_dir_all(root.join("etc")).unwrap();
    fs::write(root.join("etc/passwd"), accounts).unwrap();
    let dir = root.join("home/castrum/.ssh");
    let line = |key: &str| format!("ssh-ed25519 {key} castrum-{}", own.cluster);
    let file = dir.join("authorized_keys");
    let install_logins = |logins: &[&str]| {
        let logins = logins.iter().map(|key| line(key)).collect();
        install_credentials(
            &root,
            &Credentials { login_keys: logins, ..credentials(None, &[&own]) }.with_digest(),
        )
        .unwrap();
    };
    install_logins(&["NEW"]);
    assert!(!file.exists(), "no key is added to a machine that has none of this cluster");
    fs::create_dir_all(&dir).unwrap();
    fs::write(&file, format!("{}\nssh-ed25519 ME me@home\n", line("OLD"))).unwrap();
    for logins in [&[][..], &["OLD", "NEW"], &["NEW"]] {
        install_logins(logins);
        let ours = if logins.is_empty() { &["OLD"] } else { logins };
        let mut actual: Vec<String> = fs::read_to_string(&file).unwrap().lines().map(str::to_owned).collect();
        let mut expected: Vec<String> = ours.iter().map(|key| line(key)).collect();
        expected.push("ssh-ed25519 ME me@home".to_owned());
        actual.sort_unstable();
        expected.sort_unstable();
        assert_eq!(actual, expected);
    }
    let metadata = fs::metadata(&file).unwrap();
    assert_eq!((metadata.uid(), metadata.permissions().mode() & 0o777), (owner.uid(), 0o600));
}

#[tokio::test]
async fn invalid_credentials_change_no_files() {
    let own = TestCluster::new(1);
    let other = TestCluster::new(1);
    let (identity, _) = own.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let key = key_of(&root);
    let address = own.address(1);
    let certificate = |world: &TestCluster, name: &str, role| world.certify(&key, name, role, address);
    let right = certificate(&own, NAME, Role::Master);
    let stolen = own.certify(
        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        NAME,
        Role::Master,
        address,
    );
    let expired = own.certify_until(&key, NAME, Role::Master, 2020, 2021);
    let wrong = [
        ("from an unlisted CA", credentials(Some(certificate(&other, NAME, Role::Master)), &[&own])),
        ("from a CA that is no longer trusted", credentials(None, &[&other])),
        ("for another node", credentials(Some(certificate(&own, "masters-2", Role::Master)), &[&own])),
        ("for another role", credentials(Some(certificate(&own, NAME, Role::Agent)), &[&own])),
        ("for another key", credentials(Some(stolen.clone()), &[&own])),
        ("that has expired", credentials(Some(expired.clone()), &[&own])),
        ("that is not PEM", credentials(Some("nonsense".to_owned()), &[&own])),
    ];
    let before = files(&root);
    for (case, credentials) in wrong {
        install_credentials(&root, &credentials).expect_err(case);
        assert_eq!(files(&root), before, "a certificate {case} changed files");
    }
    for wrong in [&stolen, &expired] {
        renew_command(&root, &mut wrong.as_bytes()).expect_err("the certificate is invalid for this node");
        assert_eq!(files(&root), before);
    }
    renew_command(&root, &mut right.as_bytes()).unwrap();
    assert_eq!(fs::read_to_string(Paths::new(&root).pki().join("node.crt")).unwrap(), right);
}

#[tokio::test]
async fn rotation_gives_a_reenrolled_agent_and_its_components_the_same_certificate() {
    let lost = TestCluster::new(1);
    let own = TestCluster::new(1);
    let (identity, _) = lost.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    crate::recovery::reenroll(&lost, &own, &root);
    let pki = Paths::new(&root).pki();
    let read = |name: &str| fs::read_to_string(pki.join(name)).unwrap();
    let pair = read("agent.pem");
    let key = KeyPair::from_pem(&pair[pair.find("-----BEGIN PRIVATE").unwrap()..]).unwrap();
    let certificate = own.certify(&key, NAME, Role::Master, own.address(1));
    let mut both = credentials(Some(certificate.clone()), &[&own]);
    both.former_cas = vec![lost.ca_pem().to_owned()];
    // Simulate a power loss between writing the key and writing the certificate.
    fs::write(pki.join("node.key"), key.serialize_pem()).unwrap();
    let node = agent(&own, &root).await;
    assert!(accepts_client(&own, &own, &node).await, "the agent must still start");
    drop(node);
    install_credentials(&root, &both.with_digest()).unwrap();
    assert!(!pki.join("agent.pem").exists());
    assert_eq!((read("node.crt"), read("node.key")), (certificate, key.serialize_pem()));
    assert_eq!(
        read("ca.crt"),
        [own.ca_pem(), lost.ca_pem()].concat(),
        "components on other nodes still present certificates of the old CA"
    );
    let node = agent(&own, &root).await;
    assert!(accepts_client(&own, &own, &node).await && !accepts_client(&lost, &own, &node).await);
}

#[test]
fn a_rotation_after_recovery_keeps_the_issuer_of_the_node_certificate_first() {
    let lost = TestCluster::new(1);
    let recovered = TestCluster::new(1);
    let next = TestCluster::new(1);
    let (identity, _) = lost.enrolled(NAME, Role::Master, 1);
    let trusted = identity.paths().pki().join("ca.crt");
    fs::write(&trusted, lost.ca_pem()).unwrap();
    crate::recovery::reenroll(&lost, &recovered, &identity.root);
    let former = vec![lost.ca_pem().to_owned()];
    install_credentials(
        &identity.root,
        &Credentials { former_cas: former, ..credentials(None, &[&recovered, &next]) }.with_digest(),
    )
    .unwrap();
    let expected = [lost.ca_pem(), recovered.ca_pem(), next.ca_pem()].concat();
    assert_eq!(fs::read_to_string(trusted).unwrap(), expected);
}
