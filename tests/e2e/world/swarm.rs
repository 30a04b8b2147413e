//! The swarm's list of nodes, on which there may be more than its members.
//!
//! An engine asks anew for its first certificate after 5 s, and each time is an entry with neither name nor vote (swarmkit,
//! `ca.RequestAndSaveNewCertificates`). A busy machine has such strays by chance; tests make one, to have it for sure.

use std::fs;
use std::process::Command;

use super::World;

impl World {
    /// A line in this format for everybody who has a name or a vote, sorted.
    pub fn swarm_members(&self, master: &str, format: &str) -> Vec<String> {
        let format = ["{{if or .Hostname .ManagerStatus}}", format, "{{end}}"].concat();
        let told = self.docker(master, &format!("node ls --format '{format}'"));
        let mut lines: Vec<_> = told.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
        lines.sort();
        lines
    }

    /// Asks for the certificate of a manager, as an engine does, and never comes.
    pub fn leave_a_stray_manager(&self) {
        let listed = || self.docker("masters-1", "node ls --quiet --filter role=manager").lines().count();
        let before = listed();
        let token = self.docker("masters-1", "swarm join-token --quiet manager");
        let path = self.dir().join("stray");
        fs::write(&path, request(token.trim())).expect("written");
        let address = self.address("masters-1");
        let asked = Command::new("curl")
            .args(["-sS", "--insecure", "--noproxy", "*", "--max-time", "60", "--include"])
            .args(["--no-alpn", "--http2-prior-knowledge"])
            .args(["-H", "content-type: application/grpc", "--data-binary"])
            .arg(format!("@{}", path.display()))
            .arg(format!("https://{address}:2377/docker.swarmkit.v1.NodeCA/IssueNodeCertificate"))
            .output();
        fs::remove_file(path).expect("removed");
        assert_eq!(listed(), before + 1, "{asked:?}");
    }
}

/// `IssueNodeCertificateRequest` of swarmkit's `api/ca.proto`, in a frame of gRPC. The entry is made before the CSR is read.
fn request(token: &str) -> Vec<u8> {
    let length = |bytes: &[u8]| u8::try_from(bytes.len()).expect("it is short");
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, length(bytes)], bytes].concat();
    let drained = vec![4 << 3, 2];
    let message = [field(2, b"none"), field(3, token.as_bytes()), drained].concat();
    [vec![0, 0, 0, 0, length(&message)], message].concat()
}
