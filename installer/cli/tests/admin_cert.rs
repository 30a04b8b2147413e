//! `castrum keys admin-cert` on a simulated cluster: its files, its output and its limits.

mod program;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use serde_json::Value;

use program::castrum;

const BLUEPRINT: &str = "\
apiVersion: castrum/v1
name: small
sites: { here: { provider: sim } }
groups:
  masters: { role: master, count: 1 }
stack: { name: kubernetes }
";

#[test]
fn admin_cert_writes_a_short_lived_certificate_and_a_private_key() {
    let temp_dir = tempfile::tempdir().expect("a directory");
    let dir = temp_dir.path();
    let out = temp_dir.path().join("my certs");
    fs::write(dir.join("cluster.yaml"), BLUEPRINT).expect("written");
    let issue = |args: &[&str]| castrum(dir, &[&["keys", "admin-cert", "--out", "my certs"], args].concat());
    assert!(!issue(&[]).status.success(), "there is no cluster yet");
    assert!(castrum(dir, &["apply", "--yes"]).status.success());
    for invalid in [["--ttl", "25h"], ["--ttl", "0s"], ["--ttl", "8"], ["--user", ""], ["--user", "a b"]] {
        assert_eq!(issue(&invalid).status.code(), Some(64), "{invalid:?}");
    }
    assert!(!out.exists());

    // Whether the certificate is still valid after `seconds`.
    let valid_after = |seconds: u32| {
        let mut openssl = Command::new("openssl");
        openssl.args(["x509", "-checkend", &seconds.to_string(), "-in"]).arg(out.join("admin.crt"));
        openssl.output().expect("`openssl` starts").status.success()
    };
    let ran = issue(&[]);
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(
        stderr.contains("curl --cacert 'my certs/ca.crt'") && stderr.contains(":8443/health"),
        "{stderr}"
    );
    assert!(valid_after(7 * 3600) && !valid_after(8 * 3600 + 60));

    let ran = issue(&["--user", "alice@example.org", "--ttl", "2h", "-o", "json"]);
    let result: Value = serde_json::from_slice(&ran.stdout).expect("JSON");
    assert_eq!(result["format_version"], 1);
    assert_eq!(result["user"], "alice@example.org");
    assert_eq!(result["routers"].as_array().map(Vec::len), Some(1));
    assert!(valid_after(3600) && !valid_after(2 * 3600 + 60));
    let key = dir.join(result["key"].as_str().expect("a path"));
    assert_eq!(fs::metadata(key).expect("the key").mode() & 0o777, 0o600);
    assert!(!String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).contains("PRIVATE KEY"));
}
