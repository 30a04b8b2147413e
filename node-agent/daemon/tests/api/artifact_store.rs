//! Downloading blobs from masters and peers, including busy and dishonest ones.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use castrum_agent::api::{Context, Limits};
use castrum_agent::artifact_store::{ArtifactStore, FetchError};
use castrum_model::manifest::{Blob, Peer};
use castrum_model::names::{Digest, Role};
use castrum_model::trust::{node_dns, role_dns};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsAcceptor;

use crate::world::{
    FakePeerService, Node, TestCluster, TestRequest, bind, dial, send_from, with_deadline,
    write_unverified_blob,
};

fn bytes() -> Vec<u8> {
    (0..300_000_u32).flat_map(u32::to_be_bytes).collect()
}

fn blob(bytes: &[u8]) -> Blob {
    Blob { digest: Digest::of(bytes), size: bytes.len() as u64 }
}

/// Reports to `master`, from the node's own address, that the node `name` has a blob.
async fn claim(world: &TestCluster, master: &Node, name: &str, last: u8, digest: &Digest) {
    let names = [node_dns(&name.parse().unwrap()), role_dns(Role::Agent)];
    let body =
        serde_json::to_vec(&world.status(name, 1_000_000, std::slice::from_ref(digest))).unwrap().into();
    let call = TestRequest { method: "PUT", path: "/v1/status", body };
    let result = send_from(&world.client(&names), world.address(last), master.address, call).await;
    assert_eq!(result.0, 204);
}

fn stored_file_count(node: &Node) -> usize {
    std::fs::read_dir(node.ctx.identity.root.join("var/lib/castrum/artifacts")).unwrap().count()
}

/// Starts a fake node `name` that sends `response` to every request and closes the connection. Returns the
/// request counter.
async fn raw_peer(
    world: &TestCluster,
    name: &str,
    last: u8,
    response: Vec<u8>,
) -> (Arc<AtomicUsize>, tokio::task::JoinHandle<()>) {
    let (_, tls) = world.enrolled(name, Role::Agent, last);
    let listener = bind((world.address(last), world.port).into()).await;
    let requests = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requests);
    let task = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = TlsAcceptor::from(Arc::clone(&tls.server)).accept(stream).await.unwrap();
            drop(stream.read(&mut [0; 1024]).await);
            count.fetch_add(1, Ordering::SeqCst);
            drop(stream.write_all(&response).await);
            drop(stream.shutdown().await);
        }
    });
    (requests, task)
}

#[tokio::test]
async fn concurrent_fetches_store_one_copy_of_the_blob() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let bytes = bytes();
    let blob = blob(&bytes);
    master.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    let node = world.agent(7).await;
    let store = &node.ctx.artifact_store;
    let waiters: Vec<_> = (0..10)
        .map(|_| {
            let store = Arc::clone(store);
            let blob = blob.clone();
            tokio::spawn(async move { store.fetch(&blob).await })
        })
        .collect();
    for waiter in waiters {
        let path = with_deadline("the blob", waiter).await.unwrap().unwrap();
        assert_eq!(std::fs::read(path).unwrap(), bytes);
    }
    assert_eq!(store.digests().len(), 1);
    assert_eq!(stored_file_count(&node), 1);
}

#[tokio::test]
async fn concurrent_fetches_share_one_request() {
    let world = TestCluster::new(1);
    let bytes = bytes();
    let blob = blob(&bytes);
    let mut response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", bytes.len()).into_bytes();
    response.extend_from_slice(&bytes);
    // The fake peer takes the master's address.
    let (requests, task) = raw_peer(&world, "masters-1", 1, response).await;
    let (identity, tls) = world.enrolled("agents-7", Role::Agent, 7);
    let status = tokio::sync::watch::channel(world.status("agents-7", 1, &[]));
    let ctx = Context::new(identity, tls, Arc::new(FakePeerService::default()), status.1, Limits::default())
        .unwrap();
    let fetches = futures_util::future::join_all((0..10).map(|_| ctx.artifact_store.fetch(&blob)));
    for fetched in with_deadline("all have it", fetches).await {
        assert!(fetched.is_ok(), "{fetched:?}");
    }
    assert_eq!(requests.load(Ordering::SeqCst), 2, "one request for the upstream, and one for the blob");
    task.abort();
}

#[tokio::test]
async fn blob_is_fetched_from_a_peer_if_no_master_has_it() {
    let world = TestCluster::new(2);
    let first = world.master(1).await;
    let second = world.master(2).await;
    let bytes = bytes();
    let blob = blob(&bytes);
    first.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    let holder = world.agent(8).await;
    with_deadline("the holder has it", holder.ctx.artifact_store.fetch(&blob)).await.unwrap();
    claim(&world, &second, "agents-8", 8, &blob.digest).await;
    first.kill().await;
    let node = world.agent(7).await;
    let path = with_deadline("from the peer", node.ctx.artifact_store.fetch(&blob)).await.unwrap();
    assert_eq!(std::fs::read(path).unwrap(), bytes);
}

#[tokio::test]
async fn sources_with_wrong_data_are_skipped() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let bytes = bytes();
    let blob = blob(&bytes);
    let liar = world.agent(8).await;
    let mut wrong = bytes.clone();
    wrong[77_777] ^= 1;
    write_unverified_blob(&liar.ctx.identity.root, &blob.digest, &wrong);
    let long = world.agent(9).await;
    write_unverified_blob(&long.ctx.identity.root, &blob.digest, &[bytes.as_slice(), b"more"].concat());
    let mut half = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", bytes.len()).into_bytes();
    half.extend_from_slice(&bytes[..bytes.len() / 2]);
    let (truncated, first_task) = raw_peer(&world, "agents-10", 10, half).await;
    let mut endless = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n".to_vec();
    for chunk in bytes.chunks(50_000).chain([bytes[..50_000].as_ref()]) {
        endless.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
        endless.extend_from_slice(chunk);
        endless.extend_from_slice(b"\r\n");
    }
    let (oversized, second_task) = raw_peer(&world, "agents-11", 11, endless).await;
    for (name, last) in [("agents-8", 8), ("agents-9", 9), ("agents-10", 10), ("agents-11", 11)] {
        claim(&world, &master, name, last, &blob.digest).await;
    }
    let node = world.agent(7).await;
    let error = with_deadline("the fetch fails", node.ctx.artifact_store.fetch(&blob)).await.unwrap_err();
    let FetchError::NoSource { tried, .. } = error.as_ref() else { panic!("{error}") };
    let expected = [
        "masters-1: blob not found",
        "agents-8: the received data has SHA-256",
        "agents-9: the blob has the wrong size",
    ];
    for expected in expected.into_iter().chain(["agents-10: ", "agents-11: "]) {
        assert!(tried.contains(expected), "{expected} in {tried}");
    }
    assert_eq!((truncated.load(Ordering::SeqCst), oversized.load(Ordering::SeqCst)), (1, 1));
    assert_eq!(stored_file_count(&node), 0);

    let honest = world.agent(12).await;
    honest.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    claim(&world, &master, "agents-12", 12, &blob.digest).await;
    let path = with_deadline("from the honest one", node.ctx.artifact_store.fetch(&blob)).await.unwrap();
    assert_eq!(std::fs::read(path).unwrap(), bytes);
    first_task.abort();
    second_task.abort();
}

/// Asks `master`, from the node's own address, for the name of the node that `agents-LAST` should download from.
async fn upstream(world: &TestCluster, master: &Node, last: u8, digest: &Digest) -> Option<String> {
    let node = format!("agents-{last}").parse().unwrap();
    let client = world.client(&[node_dns(&node), role_dns(Role::Agent)]);
    let path = format!("/v1/upstream/{digest}/{node}");
    let call = TestRequest { method: "PUT", path: &path, body: "null".into() };
    let (status, body) = send_from(&client, world.address(last), master.address, call).await;
    assert_eq!(status, 200);
    serde_json::from_slice::<Option<Peer>>(&body).unwrap().map(|peer| peer.name.to_string())
}

/// Makes `agents-7` and `agents-8` the first nodes in the blob's download tree, so `agents-9` gets `agents-7`.
async fn start_download_tree(world: &TestCluster, master: &Node, blob: &Blob) {
    let manifests = [7, 8, 9].map(|last| world.manifest(&format!("agents-{last}"), 1, Some(blob.clone())));
    assert!(world.publish(master, &manifests).await.is_empty());
    for last in [7, 8] {
        assert_eq!(upstream(world, master, last, &blob.digest).await, None);
    }
}

#[tokio::test]
async fn third_node_downloads_from_the_first_instead_of_the_master() {
    let world = TestCluster::new(1);
    let bytes = bytes();
    let master = world.master(1).await;
    let first = world.agent(7).await;
    let blob = blob(&bytes);
    // The master lacks the blob and knows no holder, so only the upstream can provide it.
    first.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    start_download_tree(&world, &master, &blob).await;
    let third = world.agent(9).await;
    let path = with_deadline("from the upstream", third.ctx.artifact_store.fetch(&blob)).await.unwrap();
    assert_eq!(std::fs::read(path).unwrap(), bytes);
}

#[tokio::test]
async fn blob_is_fetched_from_a_master_if_the_upstream_is_down() {
    let world = TestCluster::new(1);
    let bytes = bytes();
    let master = world.master(1).await;
    let blob = blob(&bytes);
    master.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    start_download_tree(&world, &master, &blob).await;
    let third = world.agent(9).await;
    with_deadline("from the master", third.ctx.artifact_store.fetch(&blob)).await.unwrap();
    assert_eq!(upstream(&world, &master, 9, &blob.digest).await.as_deref(), Some("agents-7"));
}

#[tokio::test]
async fn snapshots_and_blobs_outside_the_manifest_get_no_upstream() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let snapshot = blob(b"data");
    for last in 7..=9 {
        let manifest = world.restoring(&format!("agents-{last}"), 1, &snapshot);
        assert!(world.publish(&master, &[manifest]).await.is_empty());
        for digest in [&snapshot.digest, &Digest::of(b"other")] {
            assert_eq!(upstream(&world, &master, last, digest).await, None);
        }
    }
}

#[tokio::test]
async fn running_download_is_forwarded_only_to_followers() {
    let world = TestCluster::new(1);
    let bytes = bytes();
    let master = world.master(1).await;
    let blob = blob(&bytes);
    // The only holder sends half of the blob, and the rest on demand.
    let (_, tls) = world.enrolled("agents-8", Role::Agent, 8);
    let listener = bind((world.address(8), world.port).into()).await;
    claim(&world, &master, "agents-8", 8, &blob.digest).await;
    let node = world.agent(7).await;
    let store = Arc::clone(&node.ctx.artifact_store);
    let wanted = blob.clone();
    let fetching = tokio::spawn(async move { store.fetch(&wanted).await });
    let (stream, _) = with_deadline("the download", listener.accept()).await.unwrap();
    let mut source = TlsAcceptor::from(tls.server).accept(stream).await.unwrap();
    drop(source.read(&mut [0; 1024]).await);
    let (first_half, second_half) = bytes.split_at(bytes.len() / 2);
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", bytes.len());
    source.write_all(&[head.as_bytes(), first_half].concat()).await.unwrap();
    source.flush().await.unwrap();

    let path = format!("/v1/blob/{}", blob.digest);
    assert_eq!(world.get(&world.installer(), &node, &path).await.0, 404);
    let mut follower = dial(&world.installer(), std::net::Ipv4Addr::LOCALHOST.into(), node.address).await;
    follower
        .write_all(format!("GET {path}?follow=true HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut response = Vec::new();
    let mut receive = async |part: &[u8]| {
        while !response.ends_with(part) {
            assert_ne!(follower.read_buf(&mut response).await.unwrap(), 0, "the response ended early");
        }
    };
    with_deadline("the first half", receive(first_half)).await;
    assert!(!fetching.is_finished());
    source.write_all(second_half).await.unwrap();
    source.flush().await.unwrap();
    with_deadline("the whole blob", receive(&bytes)).await;
    with_deadline("the download", fetching).await.unwrap().unwrap();
}

#[tokio::test]
async fn busy_master_is_retried() {
    let world = TestCluster::new(1);
    let limits = Limits { blobs: 1, ..Limits::default() };
    let master = world.master_with(1, limits).await;
    let (blob, stalled) = stall_a_download(&world, &master).await;
    let node = world.agent(7).await;
    let store = Arc::clone(&node.ctx.artifact_store);
    let fetching = tokio::spawn(async move { store.fetch(&blob).await });
    tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    assert!(!fetching.is_finished());
    drop(stalled);
    with_deadline("the download", fetching).await.unwrap().unwrap();
}

/// Stores a blob on `master` and requests it without reading it. The returned connection occupies one download slot.
async fn stall_a_download(world: &TestCluster, master: &Node) -> (Blob, impl Sized + use<>) {
    // More than the socket buffers of both ends hold.
    let bytes = vec![7; 64 << 20];
    let blob = blob(&bytes);
    master.ctx.artifact_store.put(&blob.digest, &mut bytes.as_slice()).unwrap();
    let mut idle = dial(&world.installer(), std::net::Ipv4Addr::LOCALHOST.into(), master.address).await;
    let head = format!("GET /v1/blob/{} HTTP/1.1\r\nhost: x\r\n\r\n", blob.digest);
    idle.write_all(head.as_bytes()).await.unwrap();
    let mut response = [0; 12];
    idle.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 200");
    (blob, idle)
}

#[tokio::test]
async fn client_that_stops_reading_a_download_loses_its_slot() {
    let world = TestCluster::new(1);
    let unread = std::time::Duration::from_millis(500);
    let limits = Limits { blobs: 1, stall_timeout: unread, ..Limits::default() };
    let master = world.master_with(1, limits).await;
    let (blob, _stalled) = stall_a_download(&world, &master).await;
    let node = world.agent(7).await;
    with_deadline("the download", node.ctx.artifact_store.fetch(&blob)).await.unwrap();
}

#[tokio::test]
async fn anonymous_downloads_do_not_starve_authenticated_callers() {
    let world = TestCluster::new(1);
    let limits = Limits { anonymous_blobs: 0, ..Limits::default() };
    let master = world.master_with(1, limits).await;
    master.ctx.artifact_store.put(&world.agent, &mut b"the agent".as_slice()).unwrap();
    let path = format!("/v1/blob/{}", world.agent);
    assert_eq!(world.get(&world.client(&[]), &master, &path).await.0, 503);
    assert_eq!(world.get(&world.installer(), &master, &path).await.0, 200);
}

#[test]
fn artifact_store_is_readable_only_by_its_owner() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("var/lib/castrum/artifacts");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path =
        ArtifactStore::open(root.path()).unwrap().put(&Digest::of(b"x"), &mut b"x".as_slice()).unwrap();
    let mode = |path: &std::path::Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&dir), mode(&path)), (0o700, 0o600));
}

#[tokio::test]
async fn dual_stack_listener_records_the_ipv4_address_of_a_holder() {
    let world = TestCluster::new(1);
    let mut master = world.master(1).await;
    // Use a dual-stack socket, as a real node does.
    let listener = tokio::net::TcpListener::bind("[::]:0").await.unwrap();
    master.address.set_port(listener.local_addr().unwrap().port());
    let serving = tokio::spawn(castrum_agent::api::serve(Arc::clone(&master.ctx), listener));
    let digest = Digest::of(b"x");
    claim(&world, &master, "agents-7", 7, &digest).await;
    let (_, body) = world.get(&world.installer(), &master, &format!("/v1/holders/{digest}")).await;
    let holders: Vec<Peer> = serde_json::from_slice(&body).unwrap();
    assert_eq!(holders.len(), 1);
    assert_eq!(holders[0].address, world.address(7));
    serving.abort();
}
