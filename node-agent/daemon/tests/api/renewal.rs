//! The renewal of an agent's certificates by a master, and the revocation of its key. OpenSSL judges the results.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use castrum_agent::api;
use castrum_agent::error::chain;
use castrum_agent::renewal::Renewer;
use castrum_agent_core::NodeState;
use castrum_agent_core::renewal::Urgency;
use castrum_model::manifest::{ComponentManifest, SignedManifest};
use castrum_model::names::{Digest, Timestamp};
use castrum_model::secrets::{CertificateRequest, CertificateUsage, SecretFiles};
use castrum_model::wire::RenewalRequest;
use castrum_pki::{Authority, Seeds};
use rcgen::{KeyPair, PublicKeyData as _};

use crate::world::{Node, TestCluster, TestRequest, empty_component, send, with_deadline};

const YEAR: u64 = 365 * 86_400;

/// A master, and an agent whose component has a certificate that expired a year ago.
struct Fixture {
    cluster: TestCluster,
    master: Node,
    agent: Node,
    seeds: Seeds,
    signed: SignedManifest,
    secrets: PathBuf,
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn subject(common_name: &str) -> CertificateRequest {
    CertificateRequest {
        authority: "api".to_owned(),
        common_name: common_name.to_owned(),
        organizations: ["nodes".to_owned()].into(),
        usages: [CertificateUsage::Client].into(),
        names: BTreeSet::new(),
        long_lived: false,
    }
}

fn component(common_name: &str) -> ComponentManifest {
    let certificates = [("client".to_owned(), subject(common_name))].into();
    ComponentManifest {
        secrets: Some(SecretFiles { certificates, ..SecretFiles::default() }),
        ..empty_component()
    }
}

impl Fixture {
    async fn new() -> Self {
        let cluster = TestCluster::new(2);
        let master = cluster.master(1).await;
        let agent = cluster.agent(11).await;
        let paths = agent.ctx.identity.paths();

        let signed = cluster.manifest_of("agents-11", 1, Some(component("declared")));
        let state = NodeState { manifest: Some(signed.clone()), ..NodeState::default() };
        fs::write(paths.state_file(), serde_json::to_vec(&state).unwrap()).unwrap();

        let seeds = Seeds::generate(now() - 2 * YEAR).unwrap();
        let authority = Authority::derive(seeds.active(), "api");
        let expired = authority.issue(&subject("stolen"), now() - 2 * YEAR, now() - YEAR).unwrap();

        let secrets = paths.active().join("thing/secrets");
        fs::create_dir_all(&secrets).unwrap();
        fs::write(secrets.join("ca.crt"), authority.certificate().unwrap()).unwrap();
        fs::write(secrets.join("client.key"), expired.private_key_pem()).unwrap();
        fs::write(secrets.join("client.crt"), expired.certificate.pem).unwrap();

        let fixture = Self { cluster, master, agent, seeds, signed, secrets };
        fixture.store_seeds();
        fixture
    }

    fn store_seeds(&self) {
        let tree = self.master.ctx.identity.paths().config().join("thing-1");
        fs::create_dir_all(&tree).unwrap();
        fs::write(tree.join("seeds.json"), serde_json::to_vec(&self.seeds).unwrap()).unwrap();
    }

    async fn renew(&self) -> Result<Urgency, String> {
        let manifest = self.agent.ctx.identity.verify(&self.signed).unwrap();
        let renewed =
            Renewer::new(&self.agent.ctx, &manifest).renew(&manifest.components[0], Urgency::Due).await;
        renewed.map_err(|error| chain(&error))
    }

    fn request(&self) -> RenewalRequest {
        let certificate = fs::read_to_string(self.secrets.join("client.crt")).unwrap();
        RenewalRequest {
            at: Timestamp(now() * 1000),
            component: "thing".parse().unwrap(),
            certificates: [("client".to_owned(), certificate)].into(),
            manifest: Some(self.signed.clone()),
        }
    }

    async fn post(&self, request: RenewalRequest) -> u16 {
        let body = serde_json::to_vec(&request).unwrap().into();
        let call = TestRequest { method: "POST", path: "/v1/certificates", body };
        send(&self.agent.tls.client, self.master.address, call).await.0
    }

    fn openssl(&self, line: &str) -> Option<String> {
        let ran = Command::new("openssl").args(line.split(' ')).current_dir(&self.secrets).output().unwrap();
        ran.status.success().then(|| String::from_utf8(ran.stdout).unwrap())
    }

    fn is_valid(&self) -> bool {
        self.openssl("verify -CAfile ca.crt -purpose sslclient client.crt").is_some()
    }
}

#[tokio::test]
async fn expired_certificate_keeps_its_key_and_gets_the_names_of_the_manifest() {
    let fixture = Fixture::new().await;
    assert!(!fixture.is_valid());

    assert_eq!(fixture.renew().await, Ok(Urgency::Overdue));

    assert!(fixture.is_valid());
    assert!(fixture.openssl("x509 -in client.pem -noout -subject").unwrap().contains("declared"));
    let key = fixture.openssl("pkey -in client.key -pubout").unwrap();
    assert_eq!(fixture.openssl("x509 -in client.crt -noout -pubkey").unwrap(), key);
    assert_eq!(fixture.openssl("pkey -in client.pem -pubout").unwrap(), key);
    assert_eq!(fixture.renew().await, Ok(Urgency::NotDue));
}

#[tokio::test]
async fn master_uses_only_the_newest_signed_manifest_of_the_caller() {
    let fixture = Fixture::new().await;
    let offering = |signed| RenewalRequest { manifest: Some(signed), ..fixture.request() };
    assert_eq!(fixture.post(fixture.request()).await, 200);

    let foreign = fixture.cluster.manifest_of("agents-12", 1, Some(component("other")));
    assert_eq!(fixture.post(offering(foreign)).await, 403);

    let manifest = fixture.signed.manifest.replace("declared", "admin");
    assert_eq!(fixture.post(offering(SignedManifest { manifest, ..fixture.signed.clone() })).await, 403);

    fixture.cluster.publish(&fixture.master, &[fixture.cluster.manifest("agents-11", 2, None)]).await;
    assert_eq!(fixture.post(fixture.request()).await, 403);
    assert_eq!(fixture.post(offering(SignedManifest { generation: 3, ..fixture.signed.clone() })).await, 403);
}

#[tokio::test]
async fn master_refuses_a_node_with_another_time() {
    let fixture = Fixture::new().await;

    for at in [now() - 7200, now() + 7200] {
        assert_eq!(fixture.post(RenewalRequest { at: Timestamp(at * 1000), ..fixture.request() }).await, 409);
    }
}

#[tokio::test]
async fn renewal_stays_with_the_old_ca_until_a_rotation_retires_it() {
    let mut fixture = Fixture::new().await;
    fixture.seeds.add(now()).unwrap();
    fixture.seeds.activate_newest();
    fixture.store_seeds();

    fixture.renew().await.unwrap();
    assert!(fixture.is_valid());

    fixture.seeds.retire_older();
    fixture.store_seeds();
    assert_eq!(fixture.post(fixture.request()).await, 403);
}

#[tokio::test]
async fn component_cannot_read_another_file_through_a_link() {
    let fixture = Fixture::new().await;
    let key = fixture.secrets.join("client.key");
    fs::remove_file(&key).unwrap();
    std::os::unix::fs::symlink(fixture.agent.ctx.identity.paths().pki().join("node.key"), key).unwrap();

    assert!(fixture.renew().await.unwrap_err().contains("client.key"));
    assert!(!fixture.secrets.join("client.pem").exists());
}

#[tokio::test]
async fn revoked_key_is_refused_also_by_a_master_that_was_down() {
    let fixture = Fixture::new().await;
    let Fixture { cluster, master, agent, .. } = &fixture;
    let key = fs::read_to_string(agent.ctx.identity.paths().pki().join("node.key")).unwrap();
    let key = Digest::of(&KeyPair::from_pem(&key).unwrap().subject_public_key_info());
    let revoke = || TestRequest {
        method: "PUT",
        path: "/v1/revocations",
        body: serde_json::to_vec(&[&key]).unwrap().into(),
    };

    assert_eq!(send(&agent.tls.client, master.address, revoke()).await.0, 403);
    assert_eq!(fixture.post(fixture.request()).await, 200);
    assert_eq!(send(&cluster.installer(), master.address, revoke()).await.0, 204);
    assert_eq!(fixture.post(fixture.request()).await, 403);

    let late = cluster.master(2).await;
    let status = async || cluster.get(&agent.tls.client, &late, "/v1/nodes").await.0;
    assert_eq!(status().await, 200);

    late.ctx
        .update_from_manifest(&late.ctx.identity.verify(&cluster.manifest("masters-2", 1, None)).unwrap());
    tokio::spawn(api::follow_revocations(Arc::clone(&late.ctx)));
    with_deadline("the revocation", async { while status().await != 403 {} }).await;
}
