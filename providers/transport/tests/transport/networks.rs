//! Tests with hosts in separate network namespaces: jump hosts and link failure.

use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_transport::{
    Auth, Bastion, ClientConfig, HostKeyPolicy, Limits, Pool, Route, RouteRequest, Session, SshError,
    SshErrorKind, Stdin,
};

use crate::support::{KeyPair, Server, Setup, TIMEOUT};

fn isolated_server() -> Server {
    Server::with(&Setup { own_network: true, ..Setup::default() })
}

/// A jump host that the test can reach, and a host that only the jump host can reach.
fn jump_host_and_inner() -> (Server, Server) {
    let mut jump_host = isolated_server();
    jump_host.link_from_here();
    let mut inner = isolated_server();
    inner.link_from(&jump_host);
    (jump_host, inner)
}

fn config(jump_host: &Server, inner: &Server) -> ClientConfig {
    let known = |server: &Server| format!("{} {}\n", server.address, server.host.public_line());
    std::fs::write(jump_host.path("known"), known(jump_host) + &known(inner)).unwrap();
    let text = format!(
        "Host inner\n HostName {}\n ProxyJump gate\n IdentityFile {}\nHost gate\n HostName {}\n IdentityFile {}\n\
         Host *\n User root\n UserKnownHostsFile ~/known\n",
        inner.address,
        inner.client.0.display(),
        jump_host.address,
        jump_host.client.0.display()
    );
    ClientConfig::parse(&text, jump_host.dir.path(), "me").unwrap()
}

fn request() -> RouteRequest {
    RouteRequest { name: "inner".into(), port: None, user: None, auth: Auth::default(), policy: None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_is_reached_through_a_jump_host() {
    let (jump_host, inner) = jump_host_and_inner();
    let config = config(&jump_host, &inner);
    let session = Pool::default().session(&config.route(&request()).unwrap(), TIMEOUT).await.unwrap();
    assert_eq!(session.host_key().key_data(), inner.host.public().key_data());
    let counted = session.check("wc -c", vec![1; 5_000_000], &Limits::default()).await.unwrap();
    assert_eq!(&counted.stdout[..], b"5000000\n");
    let addresses = session.check("ip -4 -o addr show eth0", (), &Limits::default()).await.unwrap();
    assert!(String::from_utf8_lossy(&addresses.stdout).contains(&inner.address));
    let direct =
        Session::connect(&inner.target(), &inner.auth(), inner.pinned(), Duration::from_secs(1)).await;
    assert!(direct.is_err(), "the host must not be reachable without the jump host");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_of_the_destination_does_not_replace_the_keys_of_the_jump_host() {
    let (jump_host, inner) = jump_host_and_inner();
    let known = |server: &Server| format!("{} {}\n", server.address, server.host.public_line());
    std::fs::write(jump_host.path("known"), known(&jump_host) + &known(&inner)).unwrap();
    let text = format!(
        "Host {}\n ProxyJump {}\nHost *\n UserKnownHostsFile ~/known\n",
        inner.address, jump_host.address
    );
    let config = ClientConfig::parse(&text, jump_host.dir.path(), "root").unwrap();
    let auth =
        Auth::default().with_files([jump_host.client.0.clone()]).with_destination_key(inner.client.0.clone());
    let route = config.route(&RouteRequest { name: inner.address.clone(), auth, ..request() }).unwrap();
    Pool::default().session(&route, TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_through_one_jump_host_share_its_login() {
    let (jump_host, inner) = jump_host_and_inner();
    let config = config(&jump_host, &inner);
    let pool = Pool::default();

    // Each key makes a login of its own to the inner host.
    let logins = ["a", "b", "c"].map(|name| {
        let auth = Auth::default().with_key(KeyPair::new(inner.path(name), "ed25519", "").private());
        pool.session(&config.route(&RouteRequest { auth, ..request() }).unwrap(), TIMEOUT)
    });
    futures_util::future::try_join_all(logins).await.unwrap();

    assert_eq!((jump_host.logins(), inner.logins()), (1, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_key_of_every_hop_is_verified() {
    let (jump_host, inner) = jump_host_and_inner();
    let config = config(&jump_host, &inner);
    let other = KeyPair::new(jump_host.path("other"), "ed25519", "").public_line();
    let known = |gate_key: &str, inner_key: &str| {
        let text = format!("{} {gate_key}\n{} {inner_key}\n", jump_host.address, inner.address);
        std::fs::write(jump_host.path("known"), text).unwrap();
    };
    for (gate_key, inner_key, liar) in [
        (other.clone(), inner.host.public_line(), &jump_host),
        (jump_host.host.public_line(), other.clone(), &inner),
    ] {
        known(&gate_key, &inner_key);
        let error = Pool::default().session(&config.route(&request()).unwrap(), TIMEOUT).await.unwrap_err();
        assert_eq!(error.kind(), SshErrorKind::HostKey);
        assert!(error.to_string().contains(&liar.address), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_is_lost_when_the_jump_host_dies() {
    let (mut jump_host, inner) = jump_host_and_inner();
    let session = Pool::default()
        .session(&config(&jump_host, &inner).route(&request()).unwrap(), TIMEOUT)
        .await
        .unwrap();
    let limits = Limits::default();
    let running = session.exec("sleep 1000", (), &limits);
    let death = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        jump_host.kill();
        Instant::now()
    };
    let (result, killed) = tokio::join!(running, death);
    assert_eq!(result.unwrap_err().kind(), SshErrorKind::Lost);
    // Unanswered keepalives would take longer than this.
    assert!(killed.elapsed() < Duration::from_secs(10), "{:?}", killed.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_link_is_detected_before_the_command_timeout() {
    let mut server = isolated_server();
    server.link_from_here();
    let session = Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap();
    let forever = Limits::time_limit(Duration::from_hours(1));
    let idle = session.exec("sleep 1000", (), &forever);
    let busy = Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap();
    let stream = busy.exec("cat > /dev/null", Stdin::reader(tokio::io::repeat(1)), &forever);
    let cutter = async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        server.inside(&["ip", "link", "set", "eth0", "down"]);
        Instant::now()
    };
    let both = async { tokio::join!(idle, stream, cutter) };
    let (idle, stream, cut) = tokio::time::timeout(Duration::from_mins(1), both).await.unwrap();
    assert_eq!(idle.unwrap_err().kind(), SshErrorKind::Lost);
    assert_eq!(stream.unwrap_err().kind(), SshErrorKind::Lost);
    assert!(cut.elapsed() < Duration::from_secs(40), "{:?}", cut.elapsed());
}

fn bastion(server: &Server, policy: HostKeyPolicy) -> Arc<Bastion> {
    Arc::new(Bastion::new(
        "gate".to_owned(),
        Ok(Route::direct(server.target(), server.auth(), policy)),
        Pool::default(),
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bastion_that_drops_connections_for_a_moment_is_reached() {
    let server = Server::with(&Setup { config: "MaxStartups 1\n".into(), ..Setup::default() });
    // The server drops all other connections while this one is open.
    let other = server.wait_for_banner();
    let bastion = bastion(&server, server.pinned());
    let close = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        drop(other);
    };
    tokio::join!(bastion.session(), close).0.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bastion_shares_one_session_and_reconnects_after_it_ends() {
    let (jump_host, inner) = jump_host_and_inner();
    let bastion = bastion(&jump_host, jump_host.pinned());
    let route = Route::direct(inner.target(), inner.auth(), inner.pinned()).behind(Some(&bastion));
    for expected in [1, 2] {
        let upload = || async {
            let session = Pool::default().session(&route, TIMEOUT).await.unwrap();
            let counted = session.check("wc -c", vec![1; 5_000_000], &Limits::default()).await.unwrap();
            assert_eq!(&counted.stdout[..], b"5000000\n");
        };
        tokio::join!(upload(), upload(), upload());
        assert_eq!(jump_host.logins(), expected);
        let session = bastion.session().await.unwrap();
        session.close().await;
        session.closed().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_distinguish_the_bastion_from_the_machine_behind_it() {
    let open = Server::start();
    let strict = Server::with(&Setup { config: "AllowTcpForwarding no\n".to_owned(), ..Setup::default() });
    let cases = [
        (bastion(&open, open.pinned()), SshErrorKind::Unreachable, false),
        (bastion(&open, strict.pinned()), SshErrorKind::HostKey, true),
        (bastion(&strict, strict.pinned()), SshErrorKind::Refused, true),
    ];
    for (bastion, kind, is_at_fault) in cases {
        let error = bastion.tunnel("127.0.0.1", 1, TIMEOUT).await.err().unwrap();
        assert_eq!((error.kind(), matches!(error, SshError::Bastion { .. })), (kind, is_at_fault), "{error}");
        assert!(error.to_string().contains("bastion `gate`") && error.hint().is_some(), "{error}");
    }
}
