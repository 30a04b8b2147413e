//! Rotating certificates, CAs and SSH keys.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use castrum_agent::api::Limits;
use castrum_agent::identity::Identity;
use castrum_agent::identity::rotation::{equip, equipped, renew_command};
use castrum_agent::paths::Paths;
use castrum_model::keys::Credentials;
use castrum_model::names::{Digest, Role};
use castrum_model::trust::INSTALLER_DNS;
use rcgen::KeyPair;
use rustls::ClientConfig;

use crate::recovery::{answers, files};
use crate::world::{Node, World};

const NAME: &str = "masters-1";

fn credentials(certificate: Option<String>, worlds: &[&World]) -> Credentials {
    let authorities = worlds.iter().map(|world| world.ca_pem().to_owned()).collect();
    let verify_keys = worlds.iter().map(|world| world.verify_key()).collect();
    let (former, logins, digest) = (Vec::new(), Vec::new(), Digest::of(b""));
    Credentials { certificate, authorities, former, verify_keys, logins, digest }.sealed()
}

fn key_of(root: &Path) -> KeyPair {
    KeyPair::from_pem(&fs::read_to_string(Paths::new(root).pki().join("node.key")).unwrap()).unwrap()
}

async fn agent(world: &World, root: &Path) -> Node {
    let identity = Identity::load(root).unwrap();
    let tls = identity.tls().unwrap().unwrap();
    Node::start(identity, tls, world.address(1), Limits::default()).await
}

/// Whether an installer that shows a certificate of `by`, and trusts everybody named, is heard.
async fn heard(by: &World, trusting: &World, agent: &Node) -> bool {
    let (pem, key) = by.pem(&[INSTALLER_DNS.to_owned()]);
    let client: Arc<ClientConfig> = trusting.client_showing(&pem, &key);
    answers(&client, agent).await.is_ok_and(|status| status == 200)
}

#[tokio::test]
async fn whom_a_node_trusts_goes_from_one_to_both_to_the_other_and_the_first_is_refused_then() {
    let (old, new) = (World::new(1), World::new(1));
    let (identity, _) = old.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let vouched =
        |world: &World| Identity::load(&root).unwrap().verify(&world.manifest(NAME, 7, None)).is_ok();
    assert!(vouched(&old) && !vouched(&new));

    equip(&root, &credentials(None, &[&old, &new])).unwrap();
    assert!(vouched(&old) && vouched(&new), "manifests of both are taken");
    let node = agent(&old, &root).await;
    assert!(heard(&old, &old, &node).await && heard(&new, &old, &node).await, "both are heard");
    drop(node);
    let read = |name: &str| fs::read_to_string(Paths::new(&root).pki().join(name)).unwrap();
    assert_eq!(read("ca.crt"), [old.ca_pem(), new.ca_pem()].concat());

    let reissued = new.certify(&key_of(&root), NAME, Role::Master, old.address(1));
    equip(&root, &credentials(Some(reissued.clone()), &[&new, &old])).unwrap();
    assert_eq!(read("node.crt"), reissued);
    let node = agent(&old, &root).await;
    assert!(heard(&old, &new, &node).await && heard(&new, &new, &node).await);
    drop(node);

    let last = credentials(Some(reissued), &[&new]);
    equip(&root, &last).unwrap();
    assert_eq!(equipped(&Paths::new(&root)).unwrap(), Some(last.digest));
    assert!(vouched(&new) && !vouched(&old), "a manifest by the old key is refused");
    let node = agent(&old, &root).await;
    assert!(heard(&new, &new, &node).await);
    assert!(!heard(&old, &new, &node).await, "a certificate of the old CA is refused");
    assert_eq!(read("ca.crt"), new.ca_pem());
}

#[test]
fn who_may_log_in_goes_from_one_key_to_both_to_the_other_and_all_else_in_the_file_stays() {
    let own = World::new(1);
    let (identity, _) = own.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let owner = fs::metadata(&root).unwrap();
    let accounts = format!("castrum:x:{}:{}::/home/castrum:/bin/bash\n", owner.uid(), owner.gid());
    fs::create_dir_all(root.join("etc")).unwrap();
    fs::write(root.join("etc/passwd"), accounts).unwrap();
    let (folder, line) =
        (root.join("home/castrum/.ssh"), |key: &str| format!("ssh-ed25519 {key} castrum-{}", own.cluster));
    let file = folder.join("authorized_keys");
    let equip = |logins: &[&str]| {
        let logins = logins.iter().map(|key| line(key)).collect();
        equip(&root, &Credentials { logins, ..credentials(None, &[&own]) }.sealed()).unwrap();
    };
    equip(&["NEW"]);
    assert!(!file.exists(), "a machine that lets nobody of ours in goes on so");
    fs::create_dir_all(&folder).unwrap();
    fs::write(&file, format!("{}\nssh-ed25519 ME me@home\n", line("OLD"))).unwrap();
    for logins in [&[][..], &["OLD", "NEW"], &["NEW"]] {
        equip(logins);
        let ours = if logins.is_empty() { &["OLD"] } else { logins };
        let mut said: Vec<String> = fs::read_to_string(&file).unwrap().lines().map(str::to_owned).collect();
        let mut wanted: Vec<String> = ours.iter().map(|key| line(key)).collect();
        wanted.push("ssh-ed25519 ME me@home".to_owned());
        said.sort_unstable();
        wanted.sort_unstable();
        assert_eq!(said, wanted);
    }
    let kept = fs::metadata(&file).unwrap();
    assert_eq!((kept.uid(), kept.permissions().mode() & 0o777), (owner.uid(), 0o600));
}

#[tokio::test]
async fn what_does_not_fit_the_node_changes_nothing() {
    let (own, other) = (World::new(1), World::new(1));
    let (identity, _) = own.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let key = key_of(&root);
    let address = own.address(1);
    let certificate = |world: &World, name: &str, role| world.certify(&key, name, role, address);
    let right = certificate(&own, NAME, Role::Master);
    let stolen = own.certify(&KeyPair::generate().unwrap(), NAME, Role::Master, address);
    let ended = own.certify_until(&key, NAME, Role::Master, 2020, 2021);
    let wrong = [
        ("of a CA that is not named", credentials(Some(certificate(&other, NAME, Role::Master)), &[&own])),
        ("of a CA that it does not trust any more", credentials(None, &[&other])),
        ("for another node", credentials(Some(certificate(&own, "masters-2", Role::Master)), &[&own])),
        ("for another role", credentials(Some(certificate(&own, NAME, Role::Agent)), &[&own])),
        ("for another key", credentials(Some(stolen.clone()), &[&own])),
        ("that has ended", credentials(Some(ended.clone()), &[&own])),
        ("that is none", credentials(Some("nonsense".to_owned()), &[&own])),
    ];
    let before = files(&root);
    for (what, credentials) in wrong {
        equip(&root, &credentials).expect_err(what);
        assert_eq!(files(&root), before, "a certificate {what}: something was changed");
    }
    for wrong in [&stolen, &ended] {
        renew_command(&root, &mut wrong.as_bytes()).expect_err("it does not fit");
        assert_eq!(files(&root), before);
    }
    renew_command(&root, &mut right.as_bytes()).unwrap();
    assert_eq!(fs::read_to_string(Paths::new(&root).pki().join("node.crt")).unwrap(), right);
}

#[tokio::test]
async fn an_agent_that_was_admitted_anew_and_its_components_come_to_show_the_same() {
    let (lost, own) = (World::new(1), World::new(1));
    let (identity, _) = lost.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    crate::recovery::admit_anew(&lost, &own, &root);
    let pki = Paths::new(&root).pki();
    let read = |name: &str| fs::read_to_string(pki.join(name)).unwrap();
    let pair = read("agent.pem");
    let key = KeyPair::from_pem(&pair[pair.find("-----BEGIN PRIVATE").unwrap()..]).unwrap();
    let certificate = own.certify(&key, NAME, Role::Master, own.address(1));
    let mut both = credentials(Some(certificate.clone()), &[&own]);
    both.former = vec![lost.ca_pem().to_owned()];
    // As it is where the power goes between the key and its certificate.
    fs::write(pki.join("node.key"), key.serialize_pem()).unwrap();
    let node = agent(&own, &root).await;
    assert!(heard(&own, &own, &node).await, "it does not start any more");
    drop(node);
    equip(&root, &both.sealed()).unwrap();
    assert!(!pki.join("agent.pem").exists());
    assert_eq!((read("node.crt"), read("node.key")), (certificate, key.serialize_pem()));
    assert_eq!(
        read("ca.crt"),
        [own.ca_pem(), lost.ca_pem()].concat(),
        "components of others show the former one"
    );
    let node = agent(&own, &root).await;
    assert!(heard(&own, &own, &node).await && !heard(&lost, &own, &node).await);
}

#[test]
fn an_agents_health_check_certificate_stays_trusted_across_key_rotation() {
    let (old, new) = (World::new(1), World::new(1));
    let (identity, _) = old.enrolled("agents-7", Role::Agent, 7);
    let (root, pki) = (&identity.root, identity.paths().pki());
    let read = |name: &str| fs::read_to_string(pki.join(name)).unwrap();
    equip(root, &credentials(None, &[&old, &new])).unwrap();
    let local = read("local.pem");
    assert_eq!(fs::metadata(pki.join("local.pem")).unwrap().mode() & 0o777, 0o600);
    let reissued = new.certify(&key_of(root), "agents-7", Role::Agent, old.address(7));
    equip(root, &credentials(Some(reissued), &[&new])).unwrap();
    let (certificate, _) = local.split_once("-----BEGIN PRIVATE").unwrap();
    assert_eq!(read("ca.crt"), [new.ca_pem(), certificate].concat());
    assert_eq!(read("local.pem"), local);
}

#[test]
fn a_rotation_after_recovery_keeps_the_issuer_of_the_node_certificate_first() {
    let (lost, recovered, next) = (World::new(1), World::new(1), World::new(1));
    let (identity, _) = lost.enrolled(NAME, Role::Master, 1);
    let trusted = identity.paths().pki().join("ca.crt");
    fs::write(&trusted, lost.ca_pem()).unwrap();
    crate::recovery::admit_anew(&lost, &recovered, &identity.root);
    let former = vec![lost.ca_pem().to_owned()];
    equip(&identity.root, &Credentials { former, ..credentials(None, &[&recovered, &next]) }.sealed())
        .unwrap();
    let expected = [lost.ca_pem(), recovered.ca_pem(), next.ca_pem()].concat();
    assert_eq!(fs::read_to_string(trusted).unwrap(), expected);
}
