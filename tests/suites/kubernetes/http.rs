//! HTTP requests with curl, and the certificates for them.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::world::TestCluster;

const OPTIONS: [&str; 6] = ["--silent", "--show-error", "--noproxy", "*", "--max-time", "30"];

#[derive(Debug)]
pub struct Response {
    /// 0 if there was no HTTP response.
    pub status: u16,
    /// The body, or curl's error.
    pub body: String,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// The body of a successful response, or else a description of the failure.
    pub fn into_result(self) -> Result<String, String> {
        if self.is_success() { Ok(self.body) } else { Err(format!("{self:?}")) }
    }
}

/// Sends one request from this machine. File names are relative to the project directory.
pub fn curl(world: &TestCluster, args: &[&str]) -> Response {
    send(Command::new("curl"), world, args)
}

/// Requests `path` of `host` from the first public agent.
pub fn through_ingress(world: &TestCluster, host: &str, path: &str) -> Result<String, String> {
    let url = format!("http://{}{path}", world.address("public-1"));
    curl(world, &["--header", &format!("Host: {host}"), &url]).into_result()
}

/// Sends one request from the network namespace of `node`.
pub fn curl_from(world: &TestCluster, node: &str, args: &[&str]) -> Response {
    send(curl_on(world, node), world, args)
}

/// Like `curl_from`, for several requests in sequence. They share one process and its connections, which is much cheaper.
pub fn curl_each_from<const N: usize>(
    world: &TestCluster,
    node: &str,
    requests: [Vec<String>; N],
) -> [Response; N] {
    const SEPARATOR: char = '\x1e';
    let trailer = format!("%{{errormsg}}\n%{{http_code}}{SEPARATOR}");

    let mut command = curl_on(world, node);
    for (index, args) in requests.into_iter().enumerate() {
        if index > 0 {
            command.arg("--next");
        }
        // The API server closes an HTTP/2 connection after an unauthenticated request.
        command.args(OPTIONS).args(["--http1.1", "--write-out", &trailer]).args(args);
    }
    let output = command.current_dir(world.dir()).output().expect("curl starts");

    let stdout = String::from_utf8_lossy(&output.stdout);
    let mut responses = stdout.split(SEPARATOR).filter_map(|text| text.rsplit_once('\n'));
    std::array::from_fn(|_| {
        let (body, status) = responses.next().unwrap_or_else(|| panic!("curl ended early: {output:?}"));
        Response { status: status.parse().expect("a status code"), body: body.to_owned() }
    })
}

fn curl_on(world: &TestCluster, node: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", world.root(node).with_file_name("ns/net").display())).arg("curl");
    command
}

fn send(mut command: Command, world: &TestCluster, args: &[&str]) -> Response {
    command.args(OPTIONS);
    command.args(["--write-out", "\n%{http_code}"]).args(args).current_dir(world.dir());
    let output = command.output().expect("curl starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let (body, status) = stdout.rsplit_once('\n').unwrap_or_else(|| panic!("curl {args:?}: {stderr}"));
    Response { status: status.parse().expect("a status code"), body: format!("{body}{stderr}") }
}

/// Saves the certificate and key of a new administrator's kubeconfig, and returns the file for curl's `--cert`.
pub fn admin_certificate(world: &TestCluster) -> &'static str {
    let kubeconfig = world.run_ok(&["kubeconfig", "--out", "-"]).stdout;
    let pem = ["client-certificate", "client-key"].map(|field| kubeconfig_pem(&kubeconfig, field)).concat();
    fs::write(world.dir().join("admin.pem"), pem).expect("the file is written");
    "admin.pem"
}

/// Decodes the field `FIELD-data` of a kubeconfig.
pub fn kubeconfig_pem(kubeconfig: &str, field: &str) -> String {
    let key = format!("{field}-data:");
    let value = kubeconfig.lines().find_map(|line| line.trim().strip_prefix(&key));
    String::from_utf8(BASE64.decode(value.expect(field).trim()).expect("Base64")).expect("PEM")
}

/// Writes a self-signed `server.crt` and its `server.key`. `name` is `DNS:NAME` or `IP:ADDRESS`.
pub fn create_server_certificate(world: &TestCluster, name: &str) {
    let mut openssl = Command::new("openssl");
    openssl.args(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=test".split(' '),
    );
    openssl.args([
        "-addext",
        &format!("subjectAltName={name}"),
        "-keyout",
        "server.key",
        "-out",
        "server.crt",
    ]);
    let output = openssl.current_dir(world.dir()).output().expect("openssl starts");
    assert!(output.status.success(), "{output:?}");
}

/// This machine's address on the nodes' network.
pub fn host_address(world: &TestCluster) -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    socket.connect((world.address("masters-1"), 9)).expect("a route to the nodes");
    socket.local_addr().expect("an address").ip()
}
