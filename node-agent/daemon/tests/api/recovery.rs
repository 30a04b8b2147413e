//! Switching an agent to a new keyring while its components keep their certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use castrum_agent::http::{HttpError, HttpRequestOptions, request};
use castrum_agent::identity::{Identity, join};
use castrum_agent::paths::Paths;
use castrum_agent::recovery::reenroll_command;
use castrum_agent::state_file::StateFile;
use castrum_model::boot::{BootConfig, REENROLL_DIR, ResignedManifests};
use castrum_model::manifest::Manifest;
use castrum_model::names::{Role, Timestamp};
use rustls::ClientConfig;

use crate::world::{Node, TEST_TIMEOUT, TestCluster};

const NAME: &str = "masters-1";

/// Prepares the new identity and its certificate, as the CLI does over SSH.
fn prepare(lost: &TestCluster, next: &TestCluster, root: &Path) {
    let stage = root.join(REENROLL_DIR.trim_start_matches('/'));
    let dir = stage.join("var/lib/castrum");
    fs::create_dir_all(&dir).unwrap();
    let boot_json = fs::read(next.fresh(NAME, Role::Master, 1).join("var/lib/castrum/boot.json")).unwrap();
    let mut boot: BootConfig = serde_json::from_slice(&boot_json).unwrap();
    boot.former_cas = vec![lost.ca_pem().to_owned()];
    fs::write(dir.join("boot.json"), boot.to_text()).unwrap();
    fs::write(dir.join("token"), next.token(NAME, 1).expose().as_bytes()).unwrap();
    let identity = Identity::load(&stage).unwrap();
    let join_request = join::prepare(&identity).unwrap();
    let certificate = next.certify_request(&join_request, NAME, Role::Master, next.address(1));
    join::accept(&identity, &certificate).unwrap();
}

fn switch_identity(root: &Path, handover: &ResignedManifests) -> Result<(), String> {
    let text = serde_json::to_vec(handover).unwrap();
    reenroll_command(root, &mut text.as_slice()).map_err(|error| castrum_agent::error::chain(&error))
}

/// Re-enrolls a node that has no manifest, as `castrum state recover` does.
pub fn reenroll(lost: &TestCluster, next: &TestCluster, root: &Path) {
    prepare(lost, next, root);
    switch_identity(root, &ResignedManifests::default()).unwrap();
}

/// Reads all state files of the agent, except the prepared identity.
pub fn files(root: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    for entry in walk(&root.join("var/lib/castrum")) {
        if !entry.starts_with(root.join(REENROLL_DIR.trim_start_matches('/'))) {
            found.push((entry.clone(), fs::read(entry).unwrap()));
        }
    }
    found.sort();
    found
}

fn walk(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect()
}

pub async fn get_self_status(client: &Arc<ClientConfig>, node: &Node) -> Result<u16, HttpError> {
    let url = format!("https://{}/v1/self", node.address);
    let quick = HttpRequestOptions { body: None, timeout: TEST_TIMEOUT, max_bytes: 1000 };
    request(Some(client), &url, quick).await.map(|response| response.status)
}

#[tokio::test]
async fn reenrollment_changes_files_only_if_all_manifests_are_validly_re_signed() {
    let lost = TestCluster::new(1);
    let next = TestCluster::new(1);
    let (identity, _) = lost.enrolled(NAME, Role::Master, 1);
    let root = identity.root.clone();
    let paths = Paths::new(&root);
    fs::write(paths.pki().join("ca.crt"), lost.ca_pem()).unwrap();
    let stored = lost.manifest(NAME, 5, None);
    StateFile::open(&paths.state_file(), &identity).unwrap().accept(stored.clone(), Timestamp(0)).unwrap();
    let re_signed = |change: fn(&mut Manifest)| {
        let mut manifest: Manifest = serde_json::from_str(&stored.manifest).unwrap();
        change(&mut manifest);
        Some(next.sign_manifest(&manifest))
    };
    let handover =
        ResignedManifests { current: re_signed(|_| {}), relayed: vec![next.manifest("agents-1", 3, None)] };
    prepare(&lost, &next, &root);
    let before = files(&root);
    let wrong = [
        ResignedManifests { current: None, ..handover.clone() },
        ResignedManifests { current: Some(stored.clone()), ..handover.clone() },
        ResignedManifests { current: re_signed(|manifest| manifest.generation = 4), ..handover.clone() },
        ResignedManifests { current: re_signed(|manifest| manifest.generation = 6), ..handover.clone() },
        ResignedManifests { current: re_signed(|manifest| manifest.masters.clear()), ..handover.clone() },
        ResignedManifests { relayed: vec![lost.manifest("agents-1", 3, None)], ..handover.clone() },
    ];
    for wrong in wrong {
        switch_identity(&root, &wrong).expect_err("the input is not a re-signed copy of the node's manifest");
        assert_eq!(files(&root), before, "a failed re-enrollment changed files");
    }
    switch_identity(&root, &handover).unwrap();
    assert!(
        !root.join(REENROLL_DIR.trim_start_matches('/')).exists(),
        "the staging directory was not removed"
    );
    let identity = Identity::load(&root).unwrap();
    let machine = StateFile::open(&paths.state_file(), &identity).unwrap();
    assert_eq!(machine.manifest().unwrap().generation, 5);
    assert!(paths.manifests().join("agents-1.json").exists());
    let trusted = fs::read_to_string(paths.pki().join("ca.crt")).unwrap();
    assert_eq!(
        trusted,
        [lost.ca_pem(), next.ca_pem()].concat(),
        "components trust both CAs, with the old one first"
    );
    let unchanged =
        |name: &str| before.contains(&(paths.pki().join(name), fs::read(paths.pki().join(name)).unwrap()));
    assert!(unchanged("node.crt") && unchanged("node.key"), "components keep their certificate and key");
}

#[tokio::test]
async fn reenrolled_agent_trusts_only_the_new_ca_but_still_reaches_its_components() {
    let lost = TestCluster::new(1);
    let next = TestCluster::new(1);
    let component = lost.master(1).await;
    let root = component.ctx.identity.root.clone();
    prepare(&lost, &next, &root);
    switch_identity(&root, &ResignedManifests::default()).unwrap();
    let identity = Identity::load(&root).unwrap();
    let tls = identity.tls().unwrap().unwrap();
    let agent =
        Node::start(identity, tls.clone(), next.address(1), castrum_agent::api::Limits::default()).await;
    assert_eq!(get_self_status(&next.installer(), &agent).await.unwrap(), 200);
    // Someone who has the lost keyring may trust the new CA, but the agent must reject that client's certificate.
    let (pem, key) = lost.pem(&[castrum_model::trust::CLI_DNS.to_owned()]);
    assert!(
        get_self_status(&next.client_with_certificate(&pem, &key), &agent).await.is_err(),
        "a certificate of the lost keyring was accepted"
    );
    get_self_status(&tls.components, &component)
        .await
        .expect("a component with the old certificate is still trusted");
    assert!(
        get_self_status(&tls.client, &component).await.is_err(),
        "an agent with the old certificate was trusted"
    );
}
