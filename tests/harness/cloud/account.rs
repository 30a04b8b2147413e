//! Starts a cloud's emulator, and inspects and edits its account through the `/_test/` endpoints.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use castrum_model::settings::Settings;
use http_body_util::Full;
use hyper::{Request, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Cloud, CloudCluster, Proxy, proxy, tests_dir, write_wrapper};
use crate::cluster::{Cluster, site};
use crate::print_uncaptured;

/// How long an emulator may take to exit. That of `openstack` first purges its project.
const EXIT_TIMEOUT: Duration = Duration::from_secs(90);

/// An emulated account, with a proxy in front of it. The emulator exits when this value is dropped.
pub struct Account {
    pub cloud: Cloud,
    pub proxy: Proxy,
    /// The settings of a site in this account.
    pub settings: Settings,
    /// The provider's environment variables, including its credentials.
    pub environment: BTreeMap<String, String>,
    /// A script that runs the provider with `environment`.
    pub program: PathBuf,
    emulator: Emulator,
    _dir: TempDir,
}

/// An instance in an emulated account.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Instance {
    pub node: String,
    pub id: String,
    /// `None` early in the instance's creation.
    pub address: Option<Ipv4Addr>,
    pub public_address: Option<Ipv4Addr>,
    pub running: bool,
    pub user_data: Option<String>,
}

/// One line per object in an account, without generated ids and addresses. Equivalent accounts have the same lines.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Inventory(pub Vec<String>);

impl Inventory {
    /// The lines that `other` lacks, or has less often.
    pub fn without(&self, other: &Self) -> Vec<String> {
        let mut lines = self.0.clone();
        for line in &other.0 {
            if let Some(index) = lines.iter().position(|candidate| candidate == line) {
                lines.remove(index);
            }
        }
        lines
    }

    #[track_caller]
    pub fn assert_eq(&self, expected: &Self, when: &str) {
        let surplus = self.without(expected);
        let missing = expected.without(self);
        assert!(
            surplus.is_empty() && missing.is_empty(),
            "{when}\nsurplus: {surplus:#?}\nmissing: {missing:#?}"
        );
    }
}

#[derive(Deserialize)]
struct SiteAccess {
    settings: Settings,
    environment: BTreeMap<String, String>,
}

impl Account {
    /// Starts an emulator with an empty account. The calling thread must outlive it.
    pub async fn start(cloud: Cloud) -> Self {
        let emulator = Emulator::start(cloud);
        let proxy = Proxy::start(cloud, emulator.address).await;
        let access = emulator.control("site", json!({ "url": proxy.url() })).await;
        let SiteAccess { settings, environment } = access.expect("every emulator implements `site`");
        let dir = tempfile::tempdir().expect("a directory");
        let program = write_wrapper(cloud, dir.path(), &environment);
        Self { cloud, proxy, settings, environment, program, emulator, _dir: dir }
    }

    /// The URL of the emulator itself, behind the proxy.
    pub fn emulator_url(&self) -> String {
        format!("http://{}", self.emulator.address)
    }

    /// The settings and environment variables with which a provider looks for the API at `url`.
    pub async fn access_at(&self, url: &str) -> (Settings, BTreeMap<String, String>) {
        let SiteAccess { settings, environment } = self.ask("site", json!({ "url": url })).await;
        (settings, environment)
    }

    /// Declares a cluster that does not exist yet. The settings of its site override those of the account.
    pub async fn declare(&self, mut cluster: Cluster) -> CloudCluster {
        let site = cluster.blueprint.sites.get_mut(&site()).expect("the only site");
        site.settings = self.settings.clone().into_iter().chain(site.settings.clone()).collect();
        CloudCluster::new(self.cloud, self.program.clone(), cluster).await
    }

    /// Calls an endpoint that every emulator must implement.
    pub async fn ask<T: DeserializeOwned>(&self, endpoint: &str, body: Value) -> T {
        let response = self.emulator.control(endpoint, body).await;
        response.unwrap_or_else(|| panic!("the emulator of {} lacks `/_test/{endpoint}`", self.cloud))
    }

    /// Calls an endpoint. If the emulator does not implement it, reports that on standard error and returns `None`.
    pub async fn try_ask<T: DeserializeOwned>(&self, endpoint: &str, body: Value) -> Option<T> {
        let response = self.emulator.control(endpoint, body.clone()).await;
        if response.is_none() {
            print_uncaptured(format!("SKIPPED on {}: the emulator lacks `{endpoint}` {body}", self.cloud));
        }
        response
    }

    /// Fails if any request or response so far violated the cloud's API description.
    pub async fn inventory(&self) -> Inventory {
        self.ask("inventory", json!({})).await
    }

    /// The instances by node name.
    pub async fn instances(&self) -> BTreeMap<String, Instance> {
        let instances: Vec<Instance> = self.ask("instances", json!({})).await;
        instances.into_iter().map(|instance| (instance.node.clone(), instance)).collect()
    }

    /// Creates a network of another owner with the range `cidr`. Returns the settings of a private site in it.
    pub async fn private_site_in_existing_network(&self, cidr: &str) -> Settings {
        let mut network: Value = self.ask("existing-network", json!({ "cidr": cidr })).await;
        let mut settings = self.settings.clone();
        settings.extend(serde_json::from_value::<Settings>(network["settings"].take()).expect("settings"));
        settings.extend(network.get("zones").map(|zones| ("zones".to_owned(), zones.clone())));
        settings.insert("private".to_owned(), json!(true));
        settings
    }
}

/// An emulator's process.
struct Emulator {
    cloud: Cloud,
    child: Child,
    address: SocketAddr,
}

impl Emulator {
    fn start(cloud: Cloud) -> Self {
        let (venv, script) =
            if cloud == Cloud::Aws { ("moto", "proxy.py") } else { (cloud.name(), "emulator.py") };
        let dir = tests_dir().join("emulators").join(cloud.name());
        let installed = Command::new(tests_dir().join("scripts/venv.sh"))
            .args([crate::target_dir().join(format!("{venv}-venv")), dir.join("requirements.txt")])
            .output()
            .expect("tests/scripts/venv.sh starts");
        let errors = String::from_utf8_lossy(&installed.stderr);
        assert!(installed.status.success(), "failed to install the emulator of {cloud}: {errors}");
        let mut python = Command::new(String::from_utf8_lossy(&installed.stdout).trim());
        python.arg("-B").arg(dir.join(script)).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = python.spawn().expect("the emulator starts");
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("a line of text");
        let port = line.trim().parse().expect("the emulator prints its port");
        Self { cloud, child, address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)) }
    }

    /// Calls `/_test/ENDPOINT`. Returns `None` if the emulator does not implement it.
    async fn control<T: DeserializeOwned>(&self, endpoint: &str, body: Value) -> Option<T> {
        let request = Request::post(format!("/_test/{endpoint}"))
            .header(header::HOST, self.address.to_string())
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(body.to_string()))
            .expect("a valid request");
        let response = proxy::send(self.address, request).await;
        let response = response.unwrap_or_else(|error| panic!("`/_test/{endpoint}` failed: {error}"));
        if response.status() == StatusCode::NOT_IMPLEMENTED {
            return None;
        }
        let text = String::from_utf8_lossy(response.body());
        assert!(response.status().is_success(), "`/_test/{endpoint}` failed: {text}");
        Some(
            serde_json::from_str(&text)
                .unwrap_or_else(|error| panic!("`/_test/{endpoint}`: {error}: {text}")),
        )
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // The emulator of AWS does not watch its standard input, and has nothing to clean up.
        let deadline = Instant::now() + if self.cloud == Cloud::Aws { Duration::ZERO } else { EXIT_TIMEOUT };
        while Instant::now() < deadline && matches!(self.child.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("failed to stop the emulator: {error}");
        }
    }
}
