//! Attacks the cluster of the smoke test: without credentials, and with root on the public agent.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::kubernetes::http::{admin_certificate, curl_from};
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

pub fn only_health_and_ingress_answer_without_credentials(world: &TestCluster) {
    // Some servers delay anonymous clients, so all ports are probed at once.
    let mut probes = Vec::new();
    for (node, (address, _)) in world.machines() {
        let sockets = world.exec(&node, "ss -Htln");
        let ports = sockets.lines().filter_map(|line| line.split_whitespace().nth(3)?.rsplit(':').next());
        // sshd is not an HTTP server, and it throttles connections that do not log in.
        let ports: BTreeSet<_> = ports.filter(|port| *port != "22").collect();
        assert!(ports.contains("10250"), "{node} listens on {ports:?}");
        for port in ports {
            let mut curl = Command::new("curl");
            curl.args("--silent --insecure --noproxy * --max-time 20 --output /dev/null".split(' '));
            curl.args(["--parallel", "--parallel-immediate", "--parallel-max", "14"]);
            curl.args(["--write-out", "%{http_code} %{url_effective}\n"]);
            curl.arg(format!("{{http,https}}://{address}:{port}{{{PATHS}}}"));
            let child = curl.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("curl starts");
            probes.push((format!("{node}:{port}"), child));
        }
    }
    let mut answered = BTreeSet::new();
    for (server, curl) in probes {
        let lines = String::from_utf8(curl.wait_with_output().expect("curl ends").stdout).expect("text");
        let successes = lines.lines().filter(|line| line.starts_with('2'));
        let paths = successes.filter_map(|line| line.splitn(4, '/').nth(3));
        answered.extend(paths.map(|path| format!("{server}/{path}")));
    }
    assert!(answered.contains("masters-1:6443/healthz"), "{answered:#?}");
    answered.retain(|url| !url.ends_with("/healthz"));
    assert_eq!(Vec::from_iter(answered), ["public-1:443/", "public-1:80/"]);
}

pub fn root_on_the_public_agent_gains_nothing(world: &TestCluster) {
    let master = world.address("masters-1");
    let agent = world.address("agents-1");
    let [api, gateway, etcd, etcd_peer] = [6443, 6445, 2379, 2380].map(|port| SocketAddr::new(master, port));
    let send = |credential: &[String], server: SocketAddr, path: &str, more: &[&str]| {
        let url = format!("https://{server}{path}");
        let credential: Vec<_> = credential.iter().map(String::as_str).collect();
        curl_from(world, INTRUDER, &[&["--insecure", url.as_str()], credential.as_slice(), more].concat())
    };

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
    for (path, more) in privileged {
        let response = send(&admin, api, path, more);
        assert!(response.is_success(), "{path}: {response:?}");
    }

    let by_name = format!("?fieldSelector=metadata.name%3D{SECRET}");
    let queries = ["", "?limit=1", "?labelSelector=", &by_name];
    let mut reached_api = false;
    let mut reached_gateway = false;
    for (file, credential) in find_credentials(world) {
        for server in [api, gateway] {
            for (path, more) in privileged {
                let response = send(&credential, server, path, more);
                assert!(!response.is_success(), "{file} opens {server}{path} {more:?}");
            }
            for query in queries {
                let response = send(&credential, server, &format!("/api/v1/secrets{query}"), &[]);
                let list = response.into_result().unwrap_or_default();
                assert!(!list.contains(SECRET), "{file} lists the Secret at {server} with `{query}`");
                reached_gateway |= server == gateway && list.contains(TLS_SECRET);
            }
        }
        for server in [etcd, etcd_peer] {
            let response = send(&credential, server, "/version", &[]);
            assert_eq!(response.status, 0, "{file} reaches etcd at {server}: {response:?}");
        }
        let kubelet = send(&credential, SocketAddr::new(agent, 10250), "/pods", &[]);
        assert!(matches!(kubelet.status, 0 | 401 | 403), "{file} opens another kubelet: {kubelet:?}");
        reached_api |= send(&credential, api, &format!("/api/v1/nodes/{INTRUDER}"), &[]).is_success();
    }
    assert!(reached_api && reached_gateway, "the credentials of the kubelet or the ingress were not found");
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
