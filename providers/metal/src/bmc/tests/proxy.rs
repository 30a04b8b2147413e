//! `HTTPS_PROXY`, `NO_PROXY` and `SSL_CERT_FILE`. The client runs in a child process, which has its own environment.

use std::path::Path;
use std::sync::Arc;

use castrum_provider::{FailureClass, PowerState};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio_rustls::TlsAcceptor;

use super::{SYSTEM, read_request, settings};
use crate::bmc::Bmc;
use crate::bmc::settings::proxy_for;

const IS_CHILD: &str = "CASTRUM_TEST_PROXY_CLIENT";

#[tokio::test]
async fn proxy_and_private_ca_come_from_the_environment() {
    if std::env::var_os(IS_CHILD).is_some() {
        return run_client().await;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("password"), "secret").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = format!("http://me:hunter2@{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, acceptor(&dir.path().join("ca.pem"))));

    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg("proxy_and_private_ca").current_dir(&dir).env_clear().env(IS_CHILD, "1");
    child.env("HTTPS_PROXY", &proxy).env("HTTP_PROXY", &proxy).env("NO_PROXY", "10.0.1.0/24,.lan");
    let output = child.env("SSL_CERT_FILE", "ca.pem").output().await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("ok. 1 passed"), "{report}");
}

async fn run_client() {
    let bmc = |host| Bmc::new("r1", &settings(&format!("https://{host}{SYSTEM}")), Path::new(".")).unwrap();
    assert_eq!(bmc("bmc.invalid").power_state().await, Ok(PowerState::On));
    assert_eq!(bmc("other-name.invalid").power_state().await.unwrap_err().class, FailureClass::Denied);

    let blocked = format!("{:?}", bmc("blocked.invalid").power_state().await);
    assert!(blocked.contains("NO_PROXY") && !blocked.contains("hunter2"), "{blocked}");
    for url in ["https://10.0.1.7", "https://bmc.lan", "https://[::1]", "http://127.0.0.1", "ipmi://10.0.2.7"]
    {
        assert_eq!(proxy_for(&url.parse().unwrap()), None, "{url}");
    }
}

/// Creates a CA, writes its certificate to `ca_file`, and issues a certificate for `bmc.invalid`.
fn acceptor(ca_file: &Path) -> TlsAcceptor {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(ca_file, ca.pem()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate =
        CertificateParams::new(["bmc.invalid".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let builder = ServerConfig::builder_with_provider(castrum_common::tls::provider())
        .with_safe_default_protocol_versions();
    let config = builder.unwrap().with_no_client_auth().with_single_cert(vec![certificate.into()], key);
    Arc::new(config.unwrap()).into()
}

/// Acts as the proxy, and as the BMC at the end of each tunnel.
async fn serve(listener: TcpListener, acceptor: TlsAcceptor) {
    while let Ok((stream, _)) = listener.accept().await {
        let mut stream = BufReader::new(stream);
        let connect = read_request(&mut stream).await;
        assert!(connect.method == "CONNECT" && !connect.headers.contains_key("authorization"));
        if connect.path.starts_with("blocked") {
            continue;
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let Ok(tunnel) = acceptor.accept(stream).await else { continue };
        let mut tunnel = BufReader::new(tunnel);
        read_request(&mut tunnel).await;
        tunnel.write_all(b"HTTP/1.1 200 OK\r\n\r\n{\"PowerState\":\"On\"}").await.unwrap();
        tunnel.shutdown().await.unwrap();
    }
}
