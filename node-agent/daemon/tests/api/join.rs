//! Joining the cluster: only a node with a valid token receives a certificate.

use std::fs;
use std::time::Duration;

use castrum_agent::identity::{Identity, join};
use castrum_model::names::{Digest, Role};
use castrum_model::trust::JoinRequest;
use castrum_model::wire::{JoinDecision, JoinResponse};
use rcgen::{CertificateSigningRequestParams, PublicKey};
use rustls_pki_types::CertificateSigningRequestDer;

use crate::world::{Node, TestCluster, TestRequest, send, with_deadline};

fn key_of(request: &JoinRequest) -> PublicKey {
    let der = CertificateSigningRequestDer::from(request.statement.csr.as_slice());
    CertificateSigningRequestParams::from_der(&der).unwrap().public_key
}

async fn decide(world: &TestCluster, master: &Node, request: &JoinRequest, answer: JoinResponse) {
    let csr = Digest::of(&request.statement.csr);
    let decision = JoinDecision { node: request.statement.node.clone(), csr, response: answer };
    let body = serde_json::to_vec(&[decision]).unwrap().into();
    let call = TestRequest { method: "PUT", path: "/v1/joins", body };
    assert_eq!(send(&world.installer(), master.address, call).await.0, 204);
}

async fn next_join_request(world: &TestCluster, master: &Node) -> JoinRequest {
    let mut after = 0;
    with_deadline("a join request", async {
        loop {
            let changes = world.watch(master, after).await;
            after = changes.cursor;
            if let Some(request) = changes.joins.into_iter().next() {
                return request;
            }
        }
    })
    .await
}

#[tokio::test]
async fn node_with_a_valid_token_joins_through_a_master() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let root = world.fresh("agents-7", Role::Agent, 1);
    fs::create_dir_all(root.join("etc/ssh")).unwrap();
    fs::write(root.join("etc/ssh/ssh_host_ed25519_key.pub"), "ssh-ed25519 AAAA root@somewhere\n").unwrap();
    let identity = Identity::load(&root).unwrap();
    let node = identity.clone();
    let joining = tokio::spawn(async move { join::wait_for_certificate(&node).await });

    let request = next_join_request(&world, &master).await;
    assert_eq!(request.statement.node.as_str(), "agents-7");
    assert!(request.statement.host_keys.contains("ssh-ed25519 AAAA"));
    request.verify(&world.token("agents-7", 1)).expect("the request verifies with the node's token");
    request.verify(&world.token("agents-8", 1)).expect_err("the request does not verify with another token");
    let token = world.token("agents-7", 1).expose();
    assert!(!serde_json::to_string(&request).unwrap().contains(token.as_str()), "the token is never sent");

    let certificate = world.certify_request(&request, "agents-7", Role::Agent, world.address(7));
    decide(&world, &master, &request, JoinResponse::Approved { certificate }).await;
    let tls = with_deadline("admitted", joining).await.unwrap().unwrap();
    assert!(!root.join("var/lib/castrum/token").exists(), "the token is deleted");
    let mode = fs::metadata(root.join("var/lib/castrum/pki/node.key")).unwrap().permissions();
    assert_eq!(std::os::unix::fs::PermissionsExt::mode(&mode) & 0o777, 0o600);
    let (status, _) = world.get(&tls.client, &master, "/v1/manifest/agents-7?after=0&wait=0").await;
    assert_eq!(status, 204, "the joined node is accepted as a cluster member");
}

#[tokio::test]
async fn a_certificate_for_another_node_role_key_or_cluster_is_not_accepted() {
    let world = TestCluster::new(1);
    let root = world.fresh("agents-7", Role::Agent, 1);
    let identity = Identity::load(&root).unwrap();
    let request = join::prepare(&identity).unwrap();
    let key = key_of(&request);
    let address = world.address(7);
    let other_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let wrong = [
        world.certify(&key, "agents-8", Role::Agent, address),
        world.certify(&key, "agents-7", Role::Master, address),
        world.certify(&other_key, "agents-7", Role::Agent, address),
        TestCluster::new(1).certify(&key, "agents-7", Role::Agent, address),
        "no certificate".to_owned(),
    ];
    for pem in wrong {
        assert!(join::accept(&identity, &pem).is_err(), "{pem}");
        assert!(!root.join("var/lib/castrum/pki/node.crt").exists());
        assert!(root.join("var/lib/castrum/token").exists());
    }
    join::accept(&identity, &world.certify(&key, "agents-7", Role::Agent, address)).unwrap();
}

#[tokio::test]
async fn certificate_installed_over_ssh_ends_the_agents_own_join_attempts() {
    let world = TestCluster::new(1);
    let root = world.fresh("masters-1", Role::Master, 1);
    let identity = Identity::load(&root).unwrap();
    // The master's own relay is not running yet, and there is no other master.
    let node = identity.clone();
    let joining = tokio::spawn(async move { join::wait_for_certificate(&node).await });
    let prepare = || {
        let mut out = Vec::new();
        join::prepare_command(&root, &mut out).unwrap();
        serde_json::from_slice::<JoinRequest>(&out).unwrap()
    };
    let first = prepare();
    let second = prepare();
    assert_eq!(first.statement.csr, second.statement.csr);
    assert_ne!(first.statement.nonce, second.statement.nonce);
    second.verify(&world.token("masters-1", 1)).unwrap();
    let pem = world.certify_request(&second, "masters-1", Role::Master, world.address(1));
    join::accept_command(&root, &mut pem.as_bytes()).unwrap();
    with_deadline("the loop ends", joining).await.unwrap().unwrap();
}

#[tokio::test]
async fn rejected_join_request_is_pending_again_when_it_is_repeated() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let identity = Identity::load(&world.fresh("agents-7", Role::Agent, 1)).unwrap();
    let request = join::prepare(&identity).unwrap();
    let body = serde_json::to_vec(&request).unwrap();
    let call = || TestRequest { method: "POST", path: "/v1/join", body: body.clone().into() };
    let anonymous = world.client(&[]);
    let refused = JoinResponse::Refused { reason: "it is not in the blueprint".to_owned() };
    let (answer, ()) = tokio::join!(send(&anonymous, master.address, call()), async {
        let request = next_join_request(&world, &master).await;
        decide(&world, &master, &request, refused.clone()).await;
    });
    assert_eq!(serde_json::from_slice::<JoinResponse>(&answer.1).unwrap(), refused);
    assert!(world.watch(&master, 0).await.joins.is_empty());
    let again = tokio::time::timeout(Duration::from_secs(2), send(&anonymous, master.address, call())).await;
    assert!(again.is_err(), "the repeated request is pending");
    assert_eq!(world.watch(&master, 0).await.joins.len(), 1);
}

#[tokio::test]
async fn impostor_with_another_key_does_not_receive_the_certificate() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let honest = join::prepare(&Identity::load(&world.fresh("agents-7", Role::Agent, 1)).unwrap()).unwrap();
    let liar = join::prepare(&Identity::load(&world.fresh("agents-7", Role::Agent, 2)).unwrap()).unwrap();
    let pem = world.certify_request(&honest, "agents-7", Role::Agent, world.address(7));
    // The decision may arrive before the request, if the node has failed over to this master.
    decide(&world, &master, &honest, JoinResponse::Approved { certificate: pem.clone() }).await;
    let anonymous = world.client(&[]);
    let call = |request: &JoinRequest| serde_json::to_vec(request).unwrap().into();
    let join_with =
        |body| send(&anonymous, master.address, TestRequest { method: "POST", path: "/v1/join", body });
    let (status, body) = join_with(call(&honest)).await;
    assert_eq!(status, 200);
    let admitted = JoinResponse::Approved { certificate: pem };
    assert_eq!(serde_json::from_slice::<JoinResponse>(&body).unwrap(), admitted);
    assert!(
        tokio::time::timeout(Duration::from_millis(300), join_with(call(&liar))).await.is_err(),
        "the impostor's request stays pending"
    );
}
