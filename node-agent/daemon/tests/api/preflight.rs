//! Port probes between nodes.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use castrum_model::manifest::Peer;
use castrum_model::names::Role;
use castrum_model::network::{Port, Protocol};
use castrum_model::preflight::{Demands, Preflight, Reached, Served};
use castrum_model::trust::{node_dns, role_dns};
use castrum_model::wire::{Probe, Probed};

use crate::world::{Ask, World, ask, ask_from};

fn served(number: u16, from: Role) -> Served {
    let port = Port { number, protocol: Protocol::Tcp };
    Served { port, component: "etcd".parse().unwrap(), from: [from].into() }
}

/// A port that no other test takes: below those that the system hands out, and this process's own.
fn quiet(offset: u16) -> u16 {
    10_000 + u16::try_from(std::process::id() % 2_500).unwrap() * 8 + offset
}

#[tokio::test]
async fn a_node_is_told_which_ports_to_try_and_what_became_of_its_own() {
    let world = World::new(1);
    let master = world.master(1).await;
    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let own = TcpListener::bind((world.address(7), 0)).unwrap();
    let (open, closed) = (own.local_addr().unwrap().port(), quiet(0));
    // The third is nothing that masters must reach, so it is not tried.
    let serves =
        vec![served(open, Role::Master), served(closed, Role::Master), served(quiet(1), Role::Agent)];
    let body = serde_json::to_vec(&Probe { serves, mtu: 1500 }).unwrap();
    let probe = || Ask { method: "POST", path: "/v1/probe", body: body.clone().into() };

    let (status, _) = ask_from(&node, world.address(7), master.address, probe()).await;
    assert_eq!(status, 503, "nothing is asked for there yet");
    let (theirs, others) = (served(quiet(2), Role::Agent), served(quiet(3), Role::Master));
    let demands = Demands { ports: vec![theirs.clone(), others], ..Demands::default() };
    let preflight = Arc::new(Preflight::new(demands));
    master.ctx.set_preflight(Some(Arc::clone(&preflight)), true);
    let (status, answer) = ask_from(&node, world.address(7), master.address, probe()).await;
    assert_eq!(status, 200, "{}", String::from_utf8_lossy(&answer));
    let probed: Probed = serde_json::from_slice(&answer).unwrap();
    assert_eq!(probed.serves, [(theirs.port, true)]);
    TcpStream::connect((world.address(1), theirs.port.number)).unwrap();
    let seen = |number| probed.seen.iter().find(|(port, _)| port.number == number).map(|(_, seen)| seen);
    assert_eq!(probed.seen.len(), 2);
    assert_eq!(seen(open), Some(&Reached::Open));
    assert!(matches!(seen(closed), Some(Reached::Blocked(_))), "{:?}", probed.seen);

    // What runs on a node has its ports: its agent does not listen.
    let elsewhere = served(quiet(4), Role::Agent);
    let demands = Demands { ports: vec![elsewhere.clone()], ..Demands::default() };
    master.ctx.set_preflight(Some(Arc::new(Preflight::new(demands))), false);
    let (_, answer) = ask_from(&node, world.address(7), master.address, probe()).await;
    let probed: Probed = serde_json::from_slice(&answer).unwrap();
    assert_eq!(probed.serves, [(elsewhere.port, false)]);
    TcpStream::connect((world.address(1), elsewhere.port.number)).unwrap_err();
}

#[tokio::test]
async fn only_nodes_are_answered_and_only_those_that_speak_are_listed() {
    let world = World::new(1);
    let master = world.master(1).await;
    let probe = || Ask { method: "POST", path: "/v1/probe", body: r#"{"serves": [], "mtu": 0}"#.into() };
    assert_eq!(ask(&world.client(&[]), master.address, probe()).await.0, 401);
    assert_eq!(ask(&world.installer(), master.address, probe()).await.0, 403);

    let node = world.client(&[node_dns(&"agents-7".parse().unwrap()), role_dns(Role::Agent)]);
    let body = serde_json::to_vec(&world.status("agents-7", 1, &[])).unwrap();
    let put = Ask { method: "PUT", path: "/v1/status", body: body.into() };
    assert_eq!(ask_from(&node, world.address(7), master.address, put).await.0, 204);
    let (status, answer) = world.get(&node, &master, "/v1/nodes").await;
    let listed: Vec<Peer> = serde_json::from_slice(&answer).unwrap();
    let speaks = Peer { name: "agents-7".parse().unwrap(), address: world.address(7) };
    assert!(status == 200 && listed.contains(&speaks), "{listed:?}");
}

#[tokio::test]
async fn a_node_says_how_long_its_certificates_hold() {
    let world = World::new(1);
    let (identity, _) = world.enrolled("agents-7", Role::Agent, 7);
    let all = identity.certificates();
    assert_eq!(all.len(), 3, "{all:?}");
    assert!(all.values().all(|validity| validity.from < validity.until), "{all:?}");
    let fresh = world.fresh("agents-8", Role::Agent, 1);
    let fresh = castrum_agent::identity::Identity::load(&fresh).unwrap().certificates();
    assert_eq!(fresh.keys().map(|what| what.as_str()).collect::<Vec<_>>(), ["authority"]);
}
