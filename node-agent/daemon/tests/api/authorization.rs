//! Requests that the API must reject: no certificate, the wrong certificate, or invalid content.

use std::assert_matches;

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::trust::{node_dns, role_dns};
use castrum_model::wire::WireError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::world::{TestCluster, TestRequest, dial, send, with_deadline};

#[tokio::test]
async fn anonymous_callers_get_401_from_protected_routes_but_can_download_the_agent() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let secret = Digest::of(b"secret");
    master.ctx.artifact_store.put(&secret, &mut b"secret".as_slice()).unwrap();
    master.ctx.artifact_store.put(&world.agent, &mut b"the agent".as_slice()).unwrap();
    let anonymous = world.client(&[]);
    let calls = [
        ("GET", format!("/v1/blob/{secret}")),
        ("GET", format!("/v1/blob/{secret}?follow=true")),
        ("PUT", format!("/v1/upstream/{secret}/agents-7")),
        ("GET", format!("/v1/holders/{secret}")),
        ("GET", "/v1/manifest/agents-7?after=0".to_owned()),
        ("PUT", "/v1/status".to_owned()),
        ("PUT", "/v1/availability/pool/agents-7".to_owned()),
        ("PUT", "/v1/leave/agents-7".to_owned()),
        ("GET", "/v1/watch?after=0".to_owned()),
        ("PUT", "/v1/manifests".to_owned()),
        ("PUT", "/v1/joins".to_owned()),
        ("PUT", "/v1/state".to_owned()),
        ("GET", "/v1/state".to_owned()),
        ("GET", "/v1/self".to_owned()),
        ("GET", "/v1/host-keys".to_owned()),
        ("GET", "/v1/nodes".to_owned()),
        ("POST", "/v1/probe".to_owned()),
    ];
    for (method, path) in &calls {
        let (status, _) =
            send(&anonymous, master.address, TestRequest { method, path, body: "[]".into() }).await;
        assert_eq!(status, 401, "{method} {path}");
    }
    let (status, body) = world.get(&anonymous, &master, &format!("/v1/blob/{}", world.agent)).await;
    assert_eq!((status, body.as_ref()), (200, b"the agent".as_slice()));
}

#[tokio::test]
async fn errors_from_the_router_and_its_extractors_are_json() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    for (method, path, expected) in [
        ("GET", "/v1/nothing", 404),
        ("DELETE", "/v1/self", 404),
        ("GET", "/v1/watch?after=x", 400),
        ("GET", "/v1/blob/..%2Fboot.json", 400),
        ("GET", "/v1/manifest/..%2Fstate", 400),
    ] {
        let (status, body) =
            send(&world.installer(), master.address, TestRequest { method, path, body: "".into() }).await;
        assert_eq!(status, expected, "{method} {path}");
        let body: WireError = serde_json::from_slice(&body).unwrap();
        assert!(!body.error.is_empty(), "{method} {path}");
    }
}

#[tokio::test]
async fn a_caller_is_refused_before_its_body_is_read() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    for path in ["/v1/manifests", "/v1/status", "/v1/availability/pool/agents-7"] {
        let mut stream = dial(&world.client(&[]), world.address(7), master.address).await;
        let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 9\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        with_deadline("a response", stream.read_exact(&mut response)).await.unwrap();
        assert_eq!(&response, b"HTTP/1.1 401", "{path}");
    }
}

#[tokio::test]
async fn node_can_access_only_its_own_status_and_manifest() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let status = |node: &str| serde_json::to_vec(&world.status(node, 1, &[])).unwrap().into();
    let put = |body| TestRequest { method: "PUT", path: "/v1/status", body };
    assert_eq!(send(&node, master.address, put(status("agents-7"))).await.0, 204);
    assert_eq!(send(&node, master.address, put(status("agents-8"))).await.0, 403, "another node's status");
    assert_eq!(
        world.get(&node, &master, "/v1/manifest/agents-8?after=0").await.0,
        403,
        "another node's manifest"
    );
    assert_eq!(world.get(&node, &master, "/v1/manifest/agents-7?after=0&wait=0").await.0, 204);
    for path in ["/v1/watch?after=0", "/v1/self", "/v1/host-keys", "/v1/state"] {
        assert_eq!(world.get(&node, &master, path).await.0, 403, "{path}");
    }
    for path in ["/v1/manifests", "/v1/joins", "/v1/state", "/v1/leave/agents-8"] {
        let (status, _) =
            send(&node, master.address, TestRequest { method: "PUT", path, body: "[]".into() }).await;
        assert_eq!(status, 403, "{path}");
    }
}

#[tokio::test]
async fn node_can_change_only_its_own_availability_through_a_master() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let agent = world.agent(9).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let put = |path: &'static str, body: &'static str| TestRequest { method: "PUT", path, body: body.into() };
    let own = "/v1/availability/pool/agents-7";
    assert_eq!(send(&node, master.address, put(own, "\"drained\"")).await.0, 200);
    for (path, body, status) in [
        ("/v1/availability/pool/agents-8", "\"drained\"", 403),
        ("/v1/availability/pool/masters-1", "\"drained\"", 403),
        ("/v1/availability/nothing/agents-7", "\"drained\"", 503),
        (own, "\"bogus\"", 400),
        (own, "", 400),
    ] {
        assert_eq!(send(&node, master.address, put(path, body)).await.0, status, "{path} {body}");
    }
    assert_eq!(
        send(&node, agent.address, put(own, "\"drained\"")).await.0,
        404,
        "only masters set availability"
    );
    assert_eq!(send(&world.installer(), master.address, put(own, "\"active\"")).await.0, 403);
    let set = master.peers.set.lock().unwrap().clone();
    assert_eq!(set, [("agents-7".parse().unwrap(), castrum_model::availability::Availability::Drained)]);
}

#[tokio::test]
async fn only_the_cli_may_decommission_a_node() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let agent = world.agent(9).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let put = |path: &'static str, body: &'static str| TestRequest { method: "PUT", path, body: body.into() };
    let leave = "/v1/leave/agents-7";
    let installer = world.installer();
    let (status, body) = send(&installer, master.address, put(leave, "\"drain\"")).await;
    assert_eq!((status, body.as_ref()), (200, br#"{"members":1,"workload":2}"#.as_slice()));
    for (client, path, body, status) in [
        (&node, leave, "\"drain\"", 403),
        (&installer, leave, "\"bogus\"", 400),
        (&installer, "/v1/leave/no_name", "\"drain\"", 400),
    ] {
        assert_eq!(send(client, master.address, put(path, body)).await.0, status, "{path} {body}");
    }
    let (status, _) = send(&installer, agent.address, put(leave, "\"force\"")).await;
    assert_eq!(status, 404, "only masters handle this request");
    let name: NodeName = "agents-7".parse().unwrap();
    assert_eq!(*master.peers.decommissioned.lock().unwrap(), [(name, DecommissionStep::Drain)]);
}

#[tokio::test]
async fn a_non_master_cannot_download_a_backup_snapshot_that_another_node_restores() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let snapshot = castrum_model::manifest::Blob { digest: Digest::of(b"data"), size: 4 };
    master.ctx.artifact_store.put(&snapshot.digest, &mut b"data".as_slice()).unwrap();
    let download = async |node: &str, role| {
        let client = world.client(&[node_dns(&node.parse().unwrap()), role_dns(role)]);
        world.get(&client, &master, &format!("/v1/blob/{}", snapshot.digest)).await.0
    };
    assert!(world.publish(&master, &[world.restoring("agents-7", 1, &snapshot)]).await.is_empty());
    assert_eq!(download("masters-2", Role::Master).await, 200);
    assert_eq!(download("agents-7", Role::Agent).await, 200);
    assert_eq!(download("agents-8", Role::Agent).await, 403);
    assert!(world.publish(&master, &[world.manifest("agents-7", 2, None)]).await.is_empty());
    assert_eq!(download("agents-8", Role::Agent).await, 403, "the restore has ended");
}

#[tokio::test]
async fn the_api_rejects_expired_foreign_and_self_signed_agent_certificates() {
    let world = TestCluster::new(1);
    let other = TestCluster::new(1);
    let master = world.master(1).await;
    let names = [node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)];
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let expired = world.certify_until(&key, "agents-7", Role::Agent, 2020, 2021);
    let self_signed = rcgen::CertificateParams::new(names.to_vec()).unwrap().self_signed(&key).unwrap().pem();
    for pair in [(expired, key.serialize_pem()), (self_signed, key.serialize_pem()), other.pem(&names)] {
        let response =
            crate::recovery::get_self_status(&world.client_with_certificate(&pair.0, &pair.1), &master).await;
        assert!(response.is_err(), "{response:?} for {}", pair.0);
    }
    assert_eq!(crate::recovery::get_self_status(&world.client(&names), &master).await.unwrap(), 403);
}

#[tokio::test]
async fn certificate_of_another_cluster_is_rejected() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let theirs = TestCluster::new(1);
    let (_, foreign) = theirs.enrolled("masters-1", Role::Master, 1);
    let url = format!("https://{}/v1/self", master.address);
    let quick = castrum_agent::http::HttpRequestOptions {
        body: None,
        timeout: crate::world::TEST_TIMEOUT,
        max_bytes: 1000,
    };
    let error = castrum_agent::http::request(Some(&foreign.client), &url, quick).await.unwrap_err();
    assert_matches!(error, castrum_agent::http::HttpError::Tls { .. });
}

#[tokio::test]
async fn relay_refuses_an_older_conflicting_or_wrongly_signed_manifest() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let good = world.manifest("agents-7", 5, None);
    assert!(world.publish(&master, std::slice::from_ref(&good)).await.is_empty());
    assert!(
        world.publish(&master, std::slice::from_ref(&good)).await.is_empty(),
        "publishing the same manifest again changes nothing"
    );
    let blob = castrum_model::manifest::Blob { digest: Digest::of(b"x"), size: 1 };
    let mut forged = world.manifest("agents-7", 6, None);
    forged.manifest = forged.manifest.replace("\"generation\":6", "\"generation\":7");
    let mut relabelled = world.manifest("agents-7", 6, None);
    relabelled.generation = 9;
    let mut renamed = world.manifest("agents-7", 6, None);
    renamed.node = "agents-8".parse().unwrap();
    let refused = [
        (world.manifest("agents-7", 4, None), "older"),
        (world.manifest("agents-7", 5, Some(blob)), "other content"),
        (forged, "is not signed with this cluster's key"),
        (relabelled, "`generation` differs from the signed value"),
        (renamed, "`node` differs from the signed value"),
        (TestCluster::new(1).manifest("agents-7", 6, None), "is not signed with this cluster's key"),
    ];
    for (signed, reason) in refused {
        let rejections = world.publish(&master, &[signed]).await;
        assert!(
            rejections.values().any(|rejections| rejections.contains(reason)),
            "{reason}: {rejections:?}"
        );
    }
    let stored = world.watch(&master, 0).await.published;
    assert_eq!(stored.len(), 1);
    assert_eq!(stored.values().next().unwrap().generation, 5);
}

#[tokio::test]
async fn status_from_a_replaced_machine_is_rejected() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let report = async |incarnation: &str, sequence| {
        let mut status = world.status("agents-7", sequence, &[]);
        status.incarnation = incarnation.to_owned();
        let body = serde_json::to_vec(&status).unwrap().into();
        send(&node, master.address, TestRequest { method: "PUT", path: "/v1/status", body }).await.0
    };
    assert_eq!(report("2", 10).await, 204);
    assert_eq!(report("1", 11).await, 409);
    assert_eq!(report("2", 9).await, 204, "an out-of-order status is accepted but not stored");
    let stored = world.watch(&master, 0).await.statuses;
    let of_node = stored.iter().find(|stored| stored.status.node.as_str() == "agents-7").unwrap();
    assert_eq!((of_node.status.incarnation.as_str(), of_node.status.sequence), ("2", 10));
}
