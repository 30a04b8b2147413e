//! `castrum kubeconfig` on a simulated cluster: the certificate's subject, and which files it replaces.

mod program;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use program::castrum;

const BLUEPRINT: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1, schedulable: true }
stack:
  name: kubernetes
  settings:
    rbac: { users: { alice: { groups: [dev, ops, qa] } } }
";

#[test]
fn kubeconfig_is_an_administrators_and_never_replaces_a_foreign_file() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path();
    fs::write(dir.join("cluster.yaml"), BLUEPRINT).expect("written");
    let applied = castrum(dir, &["apply", "--yes"]);
    assert!(String::from_utf8_lossy(&applied.stderr).contains("castrum kubectl"), "{applied:?}");
    let issue = |args: &[&str]| castrum(dir, &[&["kubeconfig"], args].concat());

    assert!(issue(&[]).stdout.starts_with(b"export KUBECONFIG="));
    assert_eq!(fs::metadata(dir.join(".castrum/kubeconfig")).expect("the file").mode() & 0o777, 0o600);
    assert_eq!(issue(&["--user", "bob"]).status.code(), Some(64));

    fs::write(dir.join("foreign"), "kind: Config\n").expect("written");
    assert_eq!(issue(&["--out", "foreign"]).status.code(), Some(24));
    assert!(issue(&["--out", "own"]).status.success());
    assert!(issue(&["--out", "own", "--ttl", "1d"]).status.success());

    // Only a real API issues tokens.
    for (args, cause) in [
        (["--user", "alice"].as_slice(), "no Kubernetes API"),
        (&["--user", "alice", "--ttl", "366d"], "10m to 365d"),
        (&["--ttl", "25h"], "at most 24h"),
    ] {
        let refused = issue(args);
        assert!(
            !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains(cause),
            "{refused:?}"
        );
    }

    let config: Value =
        serde_saphyr::from_str(&fs::read_to_string(dir.join("own")).expect("read")).expect("YAML");
    let cluster = &config["clusters"][0]["cluster"];
    assert_eq!(cluster["tls-server-name"], "kubernetes");
    let certificate = &config["users"][0]["user"]["client-certificate-data"];
    for (name, data) in [("ca.crt", &cluster["certificate-authority-data"]), ("admin.crt", certificate)] {
        fs::write(dir.join(name), STANDARD.decode(data.as_str().expect("text")).expect("base64"))
            .expect("written");
    }
    let openssl = |args: &str| {
        let ran = Command::new("openssl").args(args.split(' ')).current_dir(dir).output();
        String::from_utf8(ran.expect("`openssl` starts").stdout).expect("text")
    };
    assert_eq!(openssl("verify -x509_strict -purpose sslclient -CAfile ca.crt admin.crt"), "admin.crt: OK\n");
    let subject = openssl("x509 -in admin.crt -noout -subject -nameopt RFC2253");
    assert!(
        subject.starts_with("subject=CN=castrum:admin:") && subject.ends_with(",O=castrum:admins\n"),
        "{subject}"
    );
}
