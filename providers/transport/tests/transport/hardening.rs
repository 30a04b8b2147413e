//! Tests the settings of `sshd_config` that hardening guides recommend.

use castrum_transport::{Auth, Limits, Session, SshError};
use futures_util::future::try_join_all;

use crate::support::{Agent, KeyPair, Server, Setup, TIMEOUT};

fn server(config: &str) -> Server {
    Server::with(&Setup { config: format!("{config}\n"), ..Setup::default() })
}

async fn connect(server: &Server) -> Result<Session, SshError> {
    Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_take_turns_under_max_sessions() {
    let server = server("MaxSessions 1");
    let session = connect(&server).await.unwrap();
    let limits = Limits::default();

    try_join_all((0..6).map(|_| session.check("sleep 0.1", (), &limits))).await.unwrap();
    assert!(server.count_in_log("no more sessions") > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_get_a_second_connection_if_an_endless_one_holds_the_only_channel() {
    let server = server("MaxSessions 1");
    let session = connect(&server).await.unwrap();
    let _endless = session.exec_streaming("sleep 1000", ()).await.unwrap();

    for _ in 0..3 {
        session.check("true", (), &Limits::default()).await.unwrap();
    }
    assert_eq!(server.logins(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_that_allows_no_session_is_named() {
    let server = server("MaxSessions 0");
    let error = connect(&server).await.unwrap().exec("true", (), &Limits::default()).await.unwrap_err();
    assert!(error.to_string().contains("`MaxSessions`"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn banner_and_client_alive_checks_do_not_disturb_a_silent_command() {
    let server = server("Banner /etc/os-release\nClientAliveInterval 1\nClientAliveCountMax 2");
    let session = connect(&server).await.unwrap();

    let output = session.check("sleep 4; echo done", (), &Limits::default()).await.unwrap();
    assert_eq!((&output.stdout[..], &output.stderr[..]), (&b"done\n"[..], &b""[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_with_more_keys_than_max_auth_tries_gets_a_hint_that_works() {
    let server = server("MaxAuthTries 2");
    let others = ["a", "b", "c"].map(|name| KeyPair::new(server.path(name), "ed25519", ""));
    let agent = Agent::with(&[&others[0], &others[1], &others[2]]);
    let auth = Auth::default().with_agent(agent.socket());

    let error = Session::connect(&server.target(), &auth, server.pinned(), TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("`MaxAuthTries`"), "{error}");
    assert!(error.hint().unwrap().contains("`IdentitiesOnly`"), "{error}");

    let auth = auth.with_files([server.client.0.clone()]).only_listed();
    Session::connect(&server.target(), &auth, server.pinned(), TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hint_for_unsupported_algorithms_names_one_that_works() {
    for (keyword, unsupported) in [("KexAlgorithms", "diffie-hellman-group14-sha1"), ("Ciphers", "3des-cbc")]
    {
        let hint = connect(&server(&format!("{keyword} {unsupported}"))).await.unwrap_err().hint().unwrap();
        assert!(hint.contains(keyword), "{hint}");

        let added = hint.split('`').nth(1).unwrap();
        connect(&server(&format!("{keyword} {unsupported},{added}"))).await.unwrap();
    }
}
