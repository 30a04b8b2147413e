//! Port probes between nodes.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use castrum_model::manifest::Peer;
use castrum_model::names::Role;
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::{Preflight, Reachability, Requirements, ServedPort};
use castrum_model::trust::{node_dns, role_dns};
use castrum_model::wire::{ProbeRequest, ProbeResponse};

use crate::world::{TestCluster, TestRequest, send, send_from};

fn served(number: u16, from: Role) -> ServedPort {
    let port = Port { number, protocol: Protocol::Tcp };
    ServedPort { port, component: "etcd".parse().unwrap(), from: [from].into() }
}

/// Returns a port that no other test uses: below the ephemeral range, and derived from the process ID.
fn unique_port(offset: u16) -> u16 {
    10_000 + u16::try_from(std::process::id() % 2_500).unwrap() * 8 + offset
}

#[tokio::test]
async fn probed_peer_tests_the_callers_ports_and_offers_its_own_for_testing() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let own = TcpListener::bind((world.address(7), 0)).unwrap();
    let open = own.local_addr().unwrap().port();
    let closed = unique_port(0);
    // Masters need not reach the third port, so it is not tested.
    let serves =
        vec![served(open, Role::Master), served(closed, Role::Master), served(unique_port(1), Role::Agent)];
    let body = serde_json::to_vec(&ProbeRequest { ports: serves, mtu: 1500 }).unwrap();
    let probe = || TestRequest { method: "POST", path: "/v1/probe", body: body.clone().into() };

    let (status, _) = send_from(&node, world.address(7), master.address, probe()).await;
    assert_eq!(status, 503, "the master has no preflight requirements yet");
    let theirs = served(unique_port(2), Role::Agent);
    let others = served(unique_port(3), Role::Master);
    let requirements = Requirements { ports: vec![theirs.clone(), others], ..Requirements::default() };
    let preflight = Arc::new(Preflight::new(requirements));
    master.ctx.set_preflight(Some(Arc::clone(&preflight)), true);
    let (status, response) = send_from(&node, world.address(7), master.address, probe()).await;
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&response));
    let probed: ProbeResponse = serde_json::from_slice(&response).unwrap();
    assert_eq!(probed.ports, [(theirs.port, true)]);
    TcpStream::connect((world.address(1), theirs.port.number)).unwrap();
    let result_of = |number| {
        probed.results.iter().find(|(port, _)| port.number == number).map(|(_, result_of)| result_of)
    };
    assert_eq!(probed.results.len(), 2);
    assert_eq!(result_of(open), Some(&Reachability::Open));
    assert!(matches!(result_of(closed), Some(Reachability::Blocked(_))), "{:?}", probed.results);

    // Once components are installed, they own their ports and the agent does not listen.
    let elsewhere = served(unique_port(4), Role::Agent);
    let requirements = Requirements { ports: vec![elsewhere.clone()], ..Requirements::default() };
    master.ctx.set_preflight(Some(Arc::new(Preflight::new(requirements))), false);
    let (_, response) = send_from(&node, world.address(7), master.address, probe()).await;
    let probed: ProbeResponse = serde_json::from_slice(&response).unwrap();
    assert_eq!(probed.ports, [(elsewhere.port, false)]);
    TcpStream::connect((world.address(1), elsewhere.port.number)).unwrap_err();
}

#[tokio::test]
async fn probe_request_without_a_node_certificate_is_refused() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let probe =
        || TestRequest { method: "POST", path: "/v1/probe", body: r#"{"ports": [], "mtu": 0}"#.into() };
    assert_eq!(send(&world.client(&[]), master.address, probe()).await.0, 401);
    assert_eq!(send(&world.installer(), master.address, probe()).await.0, 403);
}

#[tokio::test]
async fn master_lists_a_node_that_has_reported_its_status() {
    let world = TestCluster::new(1);
    let master = world.master(1).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let body = serde_json::to_vec(&world.status("agents-7", 1, &[])).unwrap();
    let put = TestRequest { method: "PUT", path: "/v1/status", body: body.into() };
    assert_eq!(send_from(&node, world.address(7), master.address, put).await.0, 204);
    let (status, response) = world.get(&node, &master, "/v1/nodes").await;
    let listed: Vec<Peer> = serde_json::from_slice(&response).unwrap();
    let reporter = Peer::new("agents-7".parse().unwrap(), world.address(7));
    assert!(status == 200 && listed.contains(&reporter), "{listed:?}");
}

#[tokio::test]
async fn node_reports_the_validity_of_its_certificates() {
    let world = TestCluster::new(1);
    let (identity, _) = world.enrolled("agents-7", Role::Agent, 7);
    let all = identity.certificates();
    assert_eq!(all.len(), 3, "{all:?}");
    assert!(all.values().all(|validity| validity.from < validity.until), "{all:?}");
    let fresh = world.fresh("agents-8", Role::Agent, 1);
    let fresh = castrum_agent::identity::Identity::load(&fresh).unwrap().certificates();
    assert_eq!(fresh.keys().map(|usage| usage.as_str()).collect::<Vec<_>>(), ["authority"]);
}
