//! Tests the CLI's master client against the real master API server, directly and through a tunnel.

#![expect(clippy::unwrap_used, reason = "a test that cannot be set up has failed")]

#[path = "../../../node-agent/daemon/tests/api/world.rs"]
#[expect(dead_code, unused_imports, reason = "the tests of the API itself need the rest")]
mod world;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{assert_matches, io};

use async_trait::async_trait;
use castrum_agent::api::Limits;
use castrum_agent::identity::{Identity, join};
use castrum_model::names::{Digest, Role};
use castrum_model::trust::{CLI_DNS, node_dns, role_dns};
use castrum_model::wire::{JoinDecision, JoinResponse};
use castrum_reconcile::client::{Dial, DirectDialer, MasterApiError, MasterClient, Stream};
use castrum_state::keyring::tls::{ClientTls, TlsError};

use world::{TestCluster, with_deadline};

fn tls(world: &TestCluster, names: &[&str]) -> ClientTls {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let (certificate, key) = world.pem(&names);
    ClientTls::from_pem(&certificate, &key, world.ca_pem()).unwrap()
}

fn client(world: &TestCluster, number: u8) -> MasterClient {
    client_as(world, number, &[CLI_DNS])
}

fn client_as(world: &TestCluster, number: u8, names: &[&str]) -> MasterClient {
    let at = SocketAddr::new(world.address(number), world.port);
    MasterClient::new(
        format!("masters-{number}").parse().unwrap(),
        Arc::new(DirectDialer(at)),
        tls(world, names),
    )
}

#[tokio::test]
async fn client_publishes_manifests_watches_and_queries_status() {
    let world = TestCluster::new(1);
    let mut master = world.master(1).await;
    let client = client(&world, 1);
    assert_eq!(client.self_status().await.unwrap().node.as_str(), "masters-1");
    assert!(client.host_keys().await.unwrap().is_empty(), "a machine without SSH has none");
    let ssh = master.ctx.identity.root.join("etc/ssh");
    std::fs::create_dir_all(&ssh).unwrap();
    std::fs::write(ssh.join("ssh_host_ed25519_key.pub"), "ssh-ed25519 AAAA root@somewhere\n").unwrap();
    assert_eq!(client.host_keys().await.unwrap().into_iter().collect::<Vec<_>>(), ["ssh-ed25519 AAAA"]);
    let manifests = [world.manifest("masters-1", 2, None), world.manifest("agents-7", 1, None)];
    assert!(client.publish(&manifests).await.unwrap().refused.is_empty());
    let older = client.publish(&[world.manifest("masters-1", 1, None)]).await.unwrap();
    assert!(older.refused.values().next().unwrap().contains("older"));
    with_deadline("its manifest", master.manifest.wait_for(Option::is_some)).await.unwrap();
    let seen = client.watch(0).await.unwrap();
    assert_eq!(seen.published.len(), 2);
    let (next, ()) = tokio::join!(client.watch(seen.cursor), async {
        master.update_status(|status| status.generation = 2);
    });
    let next = next.unwrap();
    assert!(next.cursor > seen.cursor && next.published.is_empty());
    assert_eq!(next.statuses[0].status.generation, 2);
}

#[tokio::test]
async fn client_approves_a_join_request() {
    let world = TestCluster::new(1);
    let _master = world.master(1).await;
    let client = client(&world, 1);
    let identity = Identity::load(&world.fresh("agents-7", Role::Agent, 1)).unwrap();
    let node = identity.clone();
    let joining = tokio::spawn(async move { join::wait_for_certificate(&node).await });
    let mut after = 0;
    let request = with_deadline("a request", async {
        loop {
            let seen = client.watch(after).await.unwrap();
            after = seen.cursor;
            if let Some(request) = seen.joins.into_iter().next() {
                return request;
            }
        }
    })
    .await;
    let certificate = world.certify_request(&request, "agents-7", Role::Agent, world.address(7));
    let answer = JoinResponse::Approved { certificate };
    let csr = Digest::of(&request.statement.csr);
    client
        .decide_joins(&[JoinDecision { node: request.statement.node, csr, response: answer }])
        .await
        .unwrap();
    with_deadline("admitted", joining).await.unwrap().unwrap();
}

#[tokio::test]
async fn master_connection_errors_are_classified() {
    let world = TestCluster::new(3);
    let refused = client(&world, 1).self_status().await.unwrap_err();
    assert_matches!(refused, MasterApiError::Unreachable { .. });

    let _master = world.master(1).await;
    let node = client_as(&world, 1, &[&node_dns(&"agents-7".parse().unwrap()), &role_dns(Role::Agent)]);
    let error = node.watch(0).await.unwrap_err();
    assert_matches!(error, MasterApiError::Refused { status: 403, .. });

    let theirs = TestCluster::new(1);
    let at = SocketAddr::new(world.address(1), world.port);
    let foreign_ca =
        MasterClient::new("masters-1".parse().unwrap(), Arc::new(DirectDialer(at)), tls(&theirs, &[CLI_DNS]));
    assert!(
        matches!(foreign_ca.watch(0).await.unwrap_err(), MasterApiError::Tls { .. }),
        "we do not trust them"
    );
    let (certificate, key) = theirs.pem(&[CLI_DNS.to_owned()]);
    let mixed = ClientTls::from_pem(&certificate, &key, world.ca_pem()).unwrap();
    let foreign_key = MasterClient::new("masters-1".parse().unwrap(), Arc::new(DirectDialer(at)), mixed);
    let error = foreign_key.watch(0).await.unwrap_err();
    assert!(matches!(error, MasterApiError::Tls { .. }), "they do not trust us: {error:?}");
    let misnamed =
        MasterClient::new("masters-2".parse().unwrap(), Arc::new(DirectDialer(at)), tls(&world, &[CLI_DNS]));
    assert!(
        matches!(misnamed.watch(0).await.unwrap_err(), MasterApiError::Tls { .. }),
        "another master answers"
    );
    assert!(matches!(ClientTls::from_pem("x", "y", "z").unwrap_err(), TlsError::Pem { .. }));
}

#[tokio::test]
async fn frozen_master_times_out_as_unreachable() {
    struct Frozen;
    #[async_trait]
    impl Dial for Frozen {
        async fn dial(&self) -> io::Result<Box<dyn Stream>> {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                std::future::pending::<()>().await;
                drop(theirs);
            });
            Ok(Box::new(ours))
        }
    }
    let world = TestCluster::new(1);
    let client = MasterClient::new("masters-1".parse().unwrap(), Arc::new(Frozen), tls(&world, &[CLI_DNS]))
        .with_connect_timeout(Duration::from_millis(200));
    let error = with_deadline("an end", client.watch(0)).await.unwrap_err();
    assert_matches!(error, MasterApiError::TimedOut { .. });
}

/// A connection through a relay that copies bytes, like an SSH channel.
struct Tunnel {
    to: SocketAddr,
    dialled: AtomicUsize,
}

#[async_trait]
impl Dial for Tunnel {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        self.dialled.fetch_add(1, Ordering::SeqCst);
        let mut there = tokio::net::TcpStream::connect(self.to).await?;
        let (ours, mut theirs) = tokio::io::duplex(8192);
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut theirs, &mut there).await });
        Ok(Box::new(ours))
    }
}

#[tokio::test]
async fn tunnel_connection_is_reused_and_redialled_after_closing() {
    let world = TestCluster::new(1);
    let master =
        world.master_with(1, Limits { header_timeout: Duration::from_secs(2), ..Limits::default() }).await;
    let tunnel = Arc::new(Tunnel { to: master.address, dialled: AtomicUsize::new(0) });
    let dial: Arc<dyn Dial> = tunnel.clone();
    let client = MasterClient::new("masters-1".parse().unwrap(), dial, tls(&world, &[CLI_DNS]));
    for _ in 0..5 {
        client.self_status().await.unwrap();
    }
    assert_eq!(tunnel.dialled.load(Ordering::SeqCst), 1, "one connection is enough");
    // The master closes idle connections.
    tokio::time::sleep(Duration::from_secs(4)).await;
    client.self_status().await.unwrap();
    assert_eq!(tunnel.dialled.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn many_manifests_are_published_in_batches() {
    let world = TestCluster::new(1);
    let _master = world.master(1).await;
    let many: Vec<_> =
        (1..=12).map(|number| world.large_manifest(&format!("agents-{number}"), 1, 1 << 20)).collect();
    let client = client(&world, 1);
    let answer = client.publish(&many).await.unwrap();
    assert!(answer.refused.is_empty(), "{:?}", answer.refused);
    assert_eq!(client.watch(0).await.unwrap().published.len(), 12);
}
