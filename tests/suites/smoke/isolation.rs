//! Attacks the cluster of the smoke test: without credentials, and with root on the public agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::kubernetes::http::{admin_certificate, curl_each_from};
use crate::kubernetes::workloads::SECRET;
use crate::world::TestCluster;

const INTRUDER: &str = "public-1";
/// The Secret that an Ingress names.
pub const TLS_SECRET: &str = "hello-tls";
/// Lists the files with a TLS private key, and the service account tokens of pods.
const FIND_CREDENTIALS: &str = "
find /etc /home /opt /root /run /tmp /var -path /run/containerd -prune -o -type f -size -64k -print0 2>/dev/null |
    xargs -0 grep -lsE '^-----BEGIN (EC |RSA )?PRIVATE KEY'
find /var/lib/kubelet/pods -type f -name token
true
";
/// Paths at which the stack's programs serve data or accept commands, and one health endpoint.
const PATHS: &str = "/,/healthz,/metrics,/version,/api,/api/v1/secrets,/api/rawdata,/pods,/v2/,/v1/self,/v1/nodes,\
    /debug/pprof/,/alertmanager/api/v2/status,/prometheus/api/v1/targets";
/// Alertmanager speaks only TLS here. It neither answers plain HTTP nor closes such a connection.
const GOSSIP_PORT: &str = "9094";
/// Exit codes of curl.
const CONNECTION_FAILED: &str = "7";
const TIMED_OUT: &str = "28";

/// The outcome of a request without credentials.
struct Probe {
    url: String,
    succeeded: bool,
    /// The server refused the TCP connection or the TLS handshake, so the path made no difference.
    refused: bool,
}

pub fn only_health_and_ingress_answer_without_credentials(world: &TestCluster) {
    let mut answered = BTreeSet::new();
    for (node, (address, _)) in world.machines() {
        let mut ports = listening_ports(world, &node);
        let mut roots = probe(&format!("https://{address}:{{{}}}/", ports.join(",")));
        ports.retain(|port| port != GOSSIP_PORT);
        roots.extend(probe(&format!("http://{address}:{{{}}}/", ports.join(","))));

        let servers: Vec<_> =
            roots.iter().filter(|root| !root.refused).map(|root| root.url.trim_end_matches('/')).collect();

        let pages = probe(&format!("{{{}}}{{{PATHS}}}", servers.join(",")));
        for page in pages.iter().filter(|page| page.succeeded) {
            let (_, port_and_path) = page.url.rsplit_once(':').expect("a port");
            answered.insert(format!("{node}:{port_and_path}"));
        }
    }

    assert!(answered.contains("masters-1:6443/healthz"), "{answered:#?}");
    answered.retain(|url| !url.ends_with("/healthz"));
    assert_eq!(Vec::from_iter(answered), ["public-1:443/", "public-1:80/"]);
}

fn listening_ports(world: &TestCluster, node: &str) -> Vec<String> {
    let sockets = world.exec(node, "ss -Htln");
    let ports = sockets.lines().filter_map(|line| line.split_whitespace().nth(3)?.rsplit(':').next());
    // sshd is not an HTTP server, and it throttles connections that do not log in.
    let ports: BTreeSet<_> = ports.filter(|port| *port != "22").collect();

    assert!(ports.contains("10250"), "{node} listens on {ports:?}");
    ports.into_iter().map(str::to_owned).collect()
}

/// Requests every URL of a curl glob. Panics after a timeout, which does not show whether the server would have answered.
fn probe(urls: &str) -> Vec<Probe> {
    let mut curl = Command::new("curl");
    curl.args("--silent --insecure --noproxy * --max-time 120 --output /dev/null".split(' '));
    // Some servers delay anonymous clients, so the requests overlap. With HTTP/2, they would share a connection, which
    // the API server closes after the first anonymous request.
    curl.args(["--http1.1", "--parallel", "--parallel-immediate", "--parallel-max", "14"]);
    curl.args(["--write-out", "%{url} %{http_code} %{exitcode} %{errormsg}\n", urls]);
    let output = curl.output().expect("curl starts");
    assert!(!output.stdout.is_empty(), "curl sent no request to {urls}: {output:?}");

    let parse = |line: &str| {
        let fields: Vec<_> = line.splitn(4, ' ').collect();
        let [url, status, code, error] = fields[..] else { panic!("curl printed `{line}`") };
        assert_ne!(code, TIMED_OUT, "{url} neither answered nor refused: {error}");

        Probe {
            url: url.to_owned(),
            succeeded: status.starts_with('2'),
            refused: code == CONNECTION_FAILED || error.contains("alert certificate required"),
        }
    };
    String::from_utf8_lossy(&output.stdout).lines().map(parse).collect()
}

pub fn root_on_the_public_agent_gains_nothing(world: &TestCluster) {
    let master = world.address("masters-1");
    let agent = world.address("agents-1");
    let [api, gateway] = [6443, 6445].map(|port| SocketAddr::new(master, port));

    let secret = format!("/api/v1/namespaces/default/secrets/{SECRET}");
    let binding = json!({
        "metadata": { "name": "intruder" },
        "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "Group", "name": "system:nodes" }],
    })
    .to_string();
    let privileged: [(&str, &[&str]); 6] = [
        ("/api/v1/pods", &[]),
        (&secret, &[]),
        (
            &secret,
            &["--header", "Impersonate-User: intruder", "--header", "Impersonate-Group: system:masters"],
        ),
        ("/api/v1/namespaces/default/secrets", &[]),
        ("/api/v1/nodes/agents-1/proxy/pods", &[]),
        ("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings?dryRun=All", &["--json", &binding]),
    ];
    // The requests are valid, so only missing rights can make them fail below.
    let admin = ["--cert".to_owned(), admin_certificate(world).to_owned()];
    let requests = privileged.map(|(path, more)| request(&admin, api, path, more));
    for ((path, _), response) in privileged.iter().zip(curl_each_from(world, INTRUDER, requests)) {
        assert!(response.is_success(), "{path}: {response:?}");
    }

    let by_name = format!("?fieldSelector=metadata.name%3D{SECRET}");
    let queries = ["", "?limit=1", "?labelSelector=", &by_name];
    let mut reached_api = false;
    let mut reached_gateway = false;
    for (file, credential) in find_credentials(world) {
        for server in [api, gateway] {
            let requests = privileged.map(|(path, more)| request(&credential, server, path, more));
            for ((path, more), response) in privileged.iter().zip(curl_each_from(world, INTRUDER, requests)) {
                assert!(!response.is_success(), "{file} opens {server}{path} {more:?}");
            }

            let requests =
                queries.map(|query| request(&credential, server, &format!("/api/v1/secrets{query}"), &[]));
            for (query, response) in queries.iter().zip(curl_each_from(world, INTRUDER, requests)) {
                let list = response.into_result().unwrap_or_default();
                assert!(!list.contains(SECRET), "{file} lists the Secret at {server} with `{query}`");
                reached_gateway |= server == gateway && list.contains(TLS_SECRET);
            }
        }

        let requests = [
            request(&credential, SocketAddr::new(agent, 10250), "/pods", &[]),
            request(&credential, api, &format!("/api/v1/nodes/{INTRUDER}"), &[]),
        ];
        let [kubelet, own_node] = curl_each_from(world, INTRUDER, requests);
        assert!(matches!(kubelet.status, 0 | 401 | 403), "{file} opens another kubelet: {kubelet:?}");
        reached_api |= own_node.is_success();
    }
    assert!(reached_api && reached_gateway, "the credentials of the kubelet or the ingress were not found");
}

pub fn firewall_and_tls_each_protect_etcd(world: &TestCluster) {
    let servers = [2379, 2380].map(|port| SocketAddr::new(world.address("masters-1"), port));
    let ask = |node: &str, credential: &[String]| {
        curl_each_from(world, node, servers.map(|server| request(credential, server, "/version", &[])))
    };

    let pem = world.exec("masters-1", "cd /opt/castrum/active/etcd/secrets && cat member.crt member.key");
    world.write("member.pem", &pem);
    let member = ["--cert", "member.pem"].map(str::to_owned);
    for response in ask("masters-1", &member) {
        assert!(response.is_success(), "etcd refuses its own certificate: {response:?}");
    }
    for response in ask(INTRUDER, &member) {
        assert!(response.body.contains("Failed to connect"), "the firewall admits {INTRUDER}: {response:?}");
    }

    for (file, credential) in find_credentials(world) {
        for response in ask("masters-1", &credential) {
            assert_eq!(response.status, 0, "etcd accepts {file}: {response:?}");
        }
    }
}

/// The arguments of curl for one request.
fn request(credential: &[String], server: SocketAddr, path: &str, more: &[&str]) -> Vec<String> {
    let mut args = vec!["--insecure".to_owned(), format!("https://{server}{path}")];
    args.extend_from_slice(credential);
    args.extend(more.iter().copied().map(str::to_owned));
    args
}

/// Every distinct credential on the intruder's node: its file, and the arguments with which curl presents it.
fn find_credentials(world: &TestCluster) -> Vec<(String, Vec<String>)> {
    let root = world.root(INTRUDER);
    let read = |file: &Path| fs::read_to_string(root.join(file.strip_prefix("/").expect("an absolute path")));
    let mut found = BTreeMap::new();
    for (number, file) in world.exec(INTRUDER, FIND_CREDENTIALS).lines().enumerate() {
        let text = read(Path::new(file)).expect("the file is readable");
        if file.ends_with("/token") {
            found.insert(text.clone(), (file.to_owned(), vec!["--oauth2-bearer".to_owned(), text]));
            continue;
        }
        let pem = if text.contains("BEGIN CERTIFICATE") {
            text
        } else {
            let certificate = read(&Path::new(file).with_extension("crt"));
            certificate.unwrap_or_else(|_| panic!("{INTRUDER} has the key {file} without a certificate"))
                + &text
        };
        let copy = format!("stolen-{number}.pem");
        fs::write(world.dir().join(&copy), &pem).expect("the file is written");
        found.insert(pem, (file.to_owned(), vec!["--cert".to_owned(), copy]));
    }
    found.into_values().collect()
}
