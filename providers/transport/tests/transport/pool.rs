//! Tests that callers share one connection to a host, and when they get a new one. sshd's log counts the logins.

use std::net::TcpStream;

use castrum_transport::{Auth, HostKeyPolicy, KnownHosts, Limits, Pool, Route, SshError, SshErrorKind};
use futures_util::future::try_join_all;

use crate::support::{KeyPair, Server, Setup, TIMEOUT};

fn route(server: &Server) -> Route {
    Route::direct(server.target(), server.auth(), server.pinned())
}

async fn run(pool: &Pool, route: &Route) -> Result<(), SshError> {
    pool.session(route, TIMEOUT).await?.check("true", (), &Limits::default()).await.map(drop)
}

/// The number of connections that ufw has refused.
fn refusals(server: &Server) -> usize {
    server.shell("iptables -nvxL ufw-user-limit | awk '/REJECT/ { print $1 }'").trim().parse().unwrap()
}

#[test]
fn callers_on_successive_runtimes_share_one_login_and_leave_no_channel_open() {
    let server = Server::with(&Setup { config: "MaxSessions 2\n".into(), ..Setup::default() });
    let pool = Pool::default();

    for _ in 0..4 {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let route = route(&server);
            try_join_all((0..8).map(|_| run(&pool, &route))).await.unwrap();

            let session = pool.session(&route, TIMEOUT).await.unwrap();
            let (_input, pieces) = tokio::sync::mpsc::channel(1);
            let stdin = castrum_transport::Stdin::pieces(pieces);
            let mut endless = session.exec_streaming("while echo; do sleep 0.1; done", stdin).await.unwrap();
            tokio::spawn(async move { while let Ok(Some(_)) = endless.next().await {} });
        });
        runtime.shutdown_background();
    }
    assert_eq!(server.logins(), 1);

    pool.close();
    server.wait_for("Received disconnect");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_that_the_host_has_forgotten_is_replaced_without_an_error() {
    let mut server = Server::with(&Setup { own_network: true, ..Setup::default() });
    server.link_from_here();
    let pool = Pool::default();
    run(&pool, &route(&server)).await.unwrap();

    // As after a power cut, no packet tells the client, and the host resets the old connection once it hears of it.
    server.shell(
        "port=$(ss -Htn state established | sed 's/ *$//; s/.*://' | tail -n 1)
         iptables -A INPUT -p tcp --sport $port -j REJECT --reject-with tcp-reset",
    );

    run(&pool, &route(&server)).await.unwrap();
    assert_eq!(server.logins(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_connection_serves_only_callers_that_trust_its_host_key_and_have_its_identity() {
    let server = Server::start();
    let pool = Pool::default();
    let with_policy = |policy| Route::direct(server.target(), server.auth(), policy);
    let known_hosts = server.path("known");
    let by_file =
        with_policy(HostKeyPolicy::KnownHosts(KnownHosts { files: vec![known_hosts.clone()], alias: None }));

    assert_eq!(run(&pool, &by_file).await.unwrap_err().kind(), SshErrorKind::HostKey);
    std::fs::write(&known_hosts, format!("* {}\n", server.host.public_line())).unwrap();
    run(&pool, &by_file).await.unwrap();

    let other = KeyPair::new(server.path("other"), "ed25519", "");
    let mismatch = run(&pool, &with_policy(HostKeyPolicy::Pinned(vec![other.public()]))).await.unwrap_err();
    assert!(matches!(mismatch, SshError::HostKeyMismatch { .. }), "{mismatch}");
    let by_other = Route::direct(server.target(), Auth::default().with_key(other.private()), server.pinned());
    assert_eq!(run(&pool, &by_other).await.unwrap_err().kind(), SshErrorKind::Refused);

    run(&pool, &route(&server)).await.unwrap();
    assert_eq!(server.logins(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_key_is_offered_again_only_once_it_is_replaced_or_to_a_booting_machine() {
    let server = Server::with(&Setup { config: "LogLevel VERBOSE\n".into(), ..Setup::default() });
    let pool = Pool::default();
    let key = KeyPair::new(server.path("key"), "ed25519", "");
    let route = Route::direct(server.target(), Auth::default().with_files([key.0.clone()]), server.pinned());

    for _ in 0..10 {
        assert_eq!(run(&pool, &route).await.unwrap_err().kind(), SshErrorKind::Refused);
    }
    assert_eq!(server.count_in_log("Failed publickey"), 1);
    run(&pool, &route.clone().unpaced()).await.unwrap_err();
    assert_eq!(server.count_in_log("Failed publickey"), 2);

    std::fs::copy(&server.client.0, &key.0).unwrap();
    run(&pool, &route).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn caller_that_keeps_retrying_gets_past_ufw_limit() {
    let server = Server::behind_ufw_limit();
    let _others: Vec<_> =
        (0..5).map(|_| TcpStream::connect((server.address.as_str(), 22)).unwrap()).collect();
    let pool = Pool::default();

    while let Err(error) = run(&pool, &route(&server)).await {
        assert!(error.hint().unwrap().contains("`ufw limit`"), "{error}");
        assert!(refusals(&server) <= 3, "each refusal prolongs the limit");
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    assert!(refusals(&server) > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_waits_for_the_limit_that_earlier_commands_have_reached() {
    let server = Server::behind_ufw_limit();
    while refusals(&server) == 0 {
        run(&Pool::with_history(server.path("history")), &route(&server)).await.unwrap();
    }
    assert_eq!(refusals(&server), 1);
}
