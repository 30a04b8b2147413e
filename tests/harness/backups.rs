//! A real S3 server and real file systems, for the tests and benchmarks of backups.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use castrum_artifacts::{Cache, conda_program};
use castrum_config::stack::CondaPackage;
use castrum_model::backup::Backup;
use serde_json::Value;
use tempfile::TempDir;

pub const BUCKET_URL: &str = "s3://backups";
pub const KEY_ID: &str = "masters";
pub const SECRET: &str = "only-the-masters-know-this";

/// A bucket that requires a credential, behind a proxy that records and delays requests.
pub struct Bucket {
    pub address: IpAddr,
    pub endpoint: String,
    process: Child,
    dir: TempDir,
}

#[derive(Debug)]
pub struct Request {
    pub client: IpAddr,
    pub method: String,
    pub path: String,
}

impl Bucket {
    /// Listens on this machine's address in the network of `client`.
    pub fn start(client: IpAddr) -> Self {
        let address = own_address_for(client);
        let dir = tempfile::tempdir_in("/var/tmp").expect("a directory");

        let mut python = Command::new("python3");
        python.args(["-c", include_str!("../emulators/s3/bucket.py")]).arg(seaweedfs());
        python.arg(address.to_string()).arg(dir.path()).arg(format!("{KEY_ID}:{SECRET}"));
        python.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut bucket =
            Self { address, endpoint: String::new(), process: python.spawn().expect("Python starts"), dir };

        let output = BufReader::new(bucket.process.stdout.take().expect("a pipe"));
        let port = output.lines().next().expect("the proxy starts").expect("a port");
        bucket.endpoint = format!("http://{address}:{port}");
        bucket.curl("", &["--request", "PUT"]);
        // The first object waits for the volume server.
        bucket.put("ready");
        bucket
    }

    /// A cluster's state needs them. The server starts its lock service about 15 s after the rest.
    pub fn await_conditional_writes(&self) {
        self.curl("/conditional", &["--request", "PUT", "--header", "If-None-Match: *", "--json", "{}"]);
    }

    pub fn put(&self, key: &str) {
        self.curl(&format!("/{key}"), &["--request", "PUT", "--json", "{}"]);
    }

    /// The first 1,000 keys that begin with `prefix`, without it.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        let listing = self.curl(&format!("?prefix={}", prefix.replace('/', "%2F")), &[]);
        let start = format!("<Key>{prefix}");
        listing.split(&start).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.to_owned())).collect()
    }

    /// All requests that have arrived, including those that still wait.
    pub fn requests(&self) -> Vec<Request> {
        let log = fs::read_to_string(self.dir.path().join("requests")).expect("the log");
        let requests = log.lines().filter_map(|line| {
            let (client, rest) = line.split_once(' ')?;
            let (method, path) = rest.split_once(' ')?;
            Some(Request { client: client.parse().ok()?, method: method.to_owned(), path: path.to_owned() })
        });
        requests.collect()
    }

    /// Delays each request whose `CLIENT METHOD PATH` matches `regex`, until the result is dropped.
    pub fn delay(&self, time: Duration, regex: &str) -> Delay {
        let rule = self.dir.path().join("delay");
        let draft = rule.with_extension("new");
        fs::write(&draft, format!("{} {regex}", time.as_secs())).expect("the file is written");
        fs::rename(draft, &rule).expect("the file is renamed");
        Delay(rule)
    }

    fn curl(&self, path: &str, flags: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args("--silent --fail --noproxy * --retry 120 --retry-delay 1 --retry-all-errors".split(' '));
        curl.args(
            "--aws-sigv4 aws:amz:us-east-1:s3 --header x-amz-content-sha256:UNSIGNED-PAYLOAD".split(' '),
        );
        curl.arg("--user").arg(format!("{KEY_ID}:{SECRET}"));
        let output =
            curl.args(flags).arg(format!("{}/backups{path}", self.endpoint)).output().expect("curl starts");

        let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        assert!(output.status.success(), "the request for `{path}` failed\n{}", log());
        String::from_utf8(output.stdout).expect("UTF-8")
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        // This closes the script's input first.
        let _ = self.process.wait();
    }
}

pub struct Delay(PathBuf);

impl Drop for Delay {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// The source address of this machine's packets to `peer`. Sends nothing.
pub fn own_address_for(peer: IpAddr) -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    socket.connect((peer, 9)).expect("a route");
    socket.local_addr().expect("an address").ip()
}

/// Gives a `local` node without volumes an `xfs` or `ext4` file system for them. `root` is `/proc/PID/root` of its init.
pub fn mount_pool(root: &Path, file_system: &str, size: &str) {
    let init = root.parent().and_then(Path::file_name).expect("a PID");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/volume-pool.sh");
    let status =
        Command::new(script).arg(init).args([file_system, size]).status().expect("the script starts");
    assert!(status.success(), "failed to mount {file_system} from a loop device");
}

/// The records in the JSON output of a `backup` command.
pub fn parse_backups(output: &str) -> Vec<Backup> {
    let mut document: Value = serde_json::from_str(output).expect(output);
    serde_json::from_value(document["items"].take()).expect(output)
}

/// Downloads the S3 server, unless the cache has it.
pub fn seaweedfs() -> PathBuf {
    program(
        "seaweedfs-4.18-hfc2019e_0.conda",
        "9267bfd6eaa3b3c0fd8278f28cca98b8f63c8593b1ab02b309aad26043445288",
        "bin/weed",
    )
}

pub fn restic() -> PathBuf {
    program(
        "restic-0.18.1-ha8f183a_0.conda",
        "1e2d4fe6361205cc1e40282284fe616f504999368f5bed1a5791b670a63f451c",
        "bin/restic",
    )
}

fn program(file: &str, sha256: &str, path: &str) -> PathBuf {
    let cache = Cache::open(Cache::default_root()).expect("the cache");
    let package = CondaPackage { file: file.to_owned(), sha256: sha256.parse().expect("a digest") };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(conda_program(&cache, None, &package, path)).expect("the program is downloaded")
}
