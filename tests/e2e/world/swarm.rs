//! Helpers for the swarm's node list, which can contain stray entries besides real members.
//!
//! A Docker engine repeats its first certificate request after 5 s, and each request creates an entry without
//! a name or vote (swarmkit, `ca.RequestAndSaveNewCertificates`). Busy machines produce such entries by
//! chance, so tests create one deliberately.

use std::fs;
use std::process::Command;

use super::TestCluster;

impl TestCluster {
    /// Returns one sorted line in `format` for each swarm node that has a hostname or a manager status.
    pub fn swarm_members(&self, master: &str, format: &str) -> Vec<String> {
        let format = ["{{if or .Hostname .ManagerStatus}}", format, "{{end}}"].concat();
        let output = self.docker(master, &format!("node ls --format '{format}'"));
        let mut lines: Vec<_> = output.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Creates a stray entry by requesting a manager certificate, as a Docker engine does, without joining.
    pub fn create_stray_manager_entry(&self) {
        let listed = || self.docker("masters-1", "node ls --quiet --filter role=manager").lines().count();
        let before = listed();
        let token = self.docker("masters-1", "swarm join-token --quiet manager");
        let path = self.dir().join("stray");
        fs::write(&path, request(token.trim())).expect("the file is written");
        let address = self.address("masters-1");
        let curl_output = Command::new("curl")
            .args(["-sS", "--insecure", "--noproxy", "*", "--max-time", "60", "--include"])
            .args(["--no-alpn", "--http2-prior-knowledge"])
            .args(["-H", "content-type: application/grpc", "--data-binary"])
            .arg(format!("@{}", path.display()))
            .arg(format!("https://{address}:2377/docker.swarmkit.v1.NodeCA/IssueNodeCertificate"))
            .output();
        fs::remove_file(path).expect("removed");
        assert_eq!(listed(), before + 1, "{curl_output:?}");
    }
}

/// Encodes an `IssueNodeCertificateRequest` (swarmkit's `api/ca.proto`) in a gRPC frame. Swarmkit creates the
/// entry before it parses the CSR.
fn request(token: &str) -> Vec<u8> {
    let length = |bytes: &[u8]| u8::try_from(bytes.len()).expect("the length fits in one byte");
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, length(bytes)], bytes].concat();
    let drained = vec![4 << 3, 2];
    let message = [field(2, b"none"), field(3, token.as_bytes()), drained].concat();
    [vec![0, 0, 0, 0, length(&message)], message].concat()
}
