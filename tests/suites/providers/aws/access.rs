//! Proxies, private CAs, and the sessions of `aws login`.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use castrum_model::names::Digest;
use castrum_provider::Provider as _;
use castrum_tests::cloud::castrum;
use castrum_tests::moto::{Emulator, provider, settings, write_wrapper};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::support::CLUSTER;

/// The emulator's address behind the proxy. The name does not resolve.
const ENDPOINT: &str = "https://api.invalid";

/// Starts the proxy, whose CA is then `ca.pem` in `dir`. Also returns its URL.
async fn start_proxy(emulator: &Emulator, dir: &Path) -> (Child, String) {
    let mut command = Command::new("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/emulators/aws/tls_proxy.py")).arg(dir);
    command.arg(emulator.url().rsplit(':').next().unwrap());
    let mut proxy = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let port = BufReader::new(proxy.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    (proxy, format!("http://user:secret@127.0.0.1:{port}"))
}

/// The failures of a provider that has these environment variables, as text.
async fn failures(emulator: &Emulator, variables: &[(&str, &str)]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let program = write_wrapper(emulator, dir.path(), variables);
    match provider(&program, &CLUSTER.parse().unwrap(), &settings()).await {
        Ok(cloud) => format!("{:?}", cloud.preflight(&[]).await),
        Err(failure) => format!("{failure:?}"),
    }
}

/// Writes the files of `aws login` into `home`.
fn log_in(home: &Path) {
    let session = "arn:aws:iam::123456789012:user/operator";
    fs::write(home.join("config"), format!("[default]\nlogin_session = {session}\n")).unwrap();
    let key = std::process::Command::new("openssl")
        .args(["ecparam", "-genkey", "-noout", "-name", "prime256v1"])
        .output()
        .unwrap();
    let token = json!({
        "accessToken": {
            "accessKeyId": "ASIAFROMLOGIN",
            "secretAccessKey": "secret",
            "sessionToken": "token",
            "accountId": "123456789012",
            "expiresAt": "2100-01-01T00:00:00Z",
        },
        "tokenType": "aws_sigv4",
        "refreshToken": "refresh",
        "clientId": "arn:aws:signin:::devtools/same-device",
        "dpopKey": String::from_utf8(key.stdout).unwrap(),
    });
    let name = format!("{}.json", Digest::of(session.as_bytes()).as_str());
    fs::write(home.join(name), token.to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provider_uses_a_proxy_with_a_private_ca() {
    let emulator = Emulator::start();
    let dir = tempfile::tempdir().unwrap();
    let (_proxy, url) = start_proxy(&emulator, dir.path()).await;
    let ca = dir.path().join("ca.pem");
    for (trust, expected) in [
        (("AWS_CA_BUNDLE", ca.to_str().unwrap()), "[]"),
        (("SSL_CERT_FILE", ca.to_str().unwrap()), "[]"),
        (("AWS_CA_BUNDLE", ""), "set `SSL_CERT_FILE`"),
        (("AWS_CA_BUNDLE", "/dev/null"), "it has no certificate"),
    ] {
        let text = failures(&emulator, &[("AWS_ENDPOINT_URL", ENDPOINT), ("HTTPS_PROXY", &url), trust]).await;
        assert!(text.contains(expected) && !text.contains("secret"), "{trust:?}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_of_aws_login_is_used_and_an_expired_one_is_named() {
    let emulator = Emulator::start();
    let dir = tempfile::tempdir().unwrap();
    log_in(dir.path());
    let config = dir.path().join("config");
    let variables = [
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_CONFIG_FILE", config.to_str().unwrap()),
        ("AWS_LOGIN_CACHE_DIRECTORY", dir.path().to_str().unwrap()),
    ];
    assert_eq!(failures(&emulator, &variables).await, "[]");
    assert_eq!(emulator.calls().await[0].access_key, "ASIAFROMLOGIN");

    fs::write(&config, "[default]\ncredential_process = echo 'token canary has expired' >&2 && false\n")
        .unwrap();
    let text = failures(&emulator, &variables).await;
    assert!(text.contains("session has expired") && !text.contains("canary"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_backend_uses_the_same_session_proxy_and_ca() {
    let emulator = Emulator::start();
    let dir = tempfile::tempdir().unwrap();
    let (_proxy, url) = start_proxy(&emulator, dir.path()).await;
    let blueprint = json!({
        "apiVersion": "castrum/v1",
        "name": "team",
        "sites": { "here": { "provider": "sim" } },
        "groups": { "masters": { "role": "master" } },
        "state": { "url": "s3://clusters/team", "endpoint": ENDPOINT },
    });
    fs::write(dir.path().join("cluster.yaml"), blueprint.to_string()).unwrap();
    let mut plan = Command::new(castrum());
    plan.arg("plan").current_dir(&dir).env_clear().env("HOME", dir.path()).envs([
        ("AWS_CA_BUNDLE", "ca.pem"),
        ("AWS_CONFIG_FILE", "config"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_LOGIN_CACHE_DIRECTORY", "."),
        ("HTTPS_PROXY", &url),
    ]);
    let refusal = String::from_utf8(plan.output().await.unwrap().stderr).unwrap();
    assert!(refusal.contains("run `aws login`"), "{refusal}");

    // The bucket does not exist, so only the request matters.
    log_in(dir.path());
    let output = plan.output().await.unwrap();
    assert!(emulator.calls().await.iter().any(|call| call.access_key == "ASIAFROMLOGIN"), "{output:?}");
}
