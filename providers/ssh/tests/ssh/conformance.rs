//! Runs the conformance suite against the `ssh` provider.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, ResourcePath};
use castrum_model::resource::ExistingMachine;
use castrum_provider::conformance::{ProviderFactory, ProviderInstance, Suite, SuiteConfig, Verdict};
use castrum_provider::{
    Capabilities, EnsureRequest, EnsureResponse, Failure, Observation, Provider, RemoveOutcome, ResourceSpec,
};
use castrum_provider_ssh::{ExistingHosts, SshOptions, SshProvider};
use castrum_transport::{Auth, ClientConfig, Limits, Session};

use crate::support::{Server, TIMEOUT};

/// Two machines, by the paths that the suite gives them.
struct Machines(BTreeMap<ResourcePath, ExistingMachine>);

fn ssh(cluster: &ClusterId, machines: BTreeMap<ResourcePath, ExistingMachine>) -> SshProvider {
    let config = ClientConfig::parse("", Path::new("/nonexistent"), "root").unwrap();
    let options = SshOptions { connect: Duration::from_secs(5), ..SshOptions::new(config, Auth::default()) };
    SshProvider {
        cluster: cluster.clone(),
        hosts: ExistingHosts { machines, ..ExistingHosts::default() },
        options,
    }
}

/// The same host with a closed port (1, `tcpmux`), which makes it unreachable.
fn with_closed_port(machine: &ExistingMachine) -> ExistingMachine {
    ExistingMachine { port: Some(1), ..machine.clone() }
}

/// A provider whose hosts are all unreachable, including those in requests.
struct UnreachableProvider(SshProvider);

#[async_trait]
impl Provider for UnreachableProvider {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn observe(&self) -> Observation {
        self.0.observe().await
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let mut request = request.clone();
        if let ResourceSpec::Machine(spec) = &mut request.spec {
            spec.existing = spec.existing.as_ref().map(with_closed_port);
        }
        self.0.ensure(&request).await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        self.0.remove(path).await
    }
}

#[async_trait]
impl ProviderFactory for Machines {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        Ok(ProviderInstance::in_process(ssh(cluster, self.0.clone())))
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        let machines =
            self.0.iter().map(|(path, machine)| (path.clone(), with_closed_port(machine))).collect();
        Some(Ok(ProviderInstance::in_process(UnreachableProvider(ssh(cluster, machines)))))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ssh_provider_passes_the_conformance_suite() {
    let servers = [Server::start(), Server::start()];
    for server in &servers {
        // Make the host appear to run systemd. Each server has a private `/run`.
        let session =
            Session::connect(&server.target(), &server.auth(), server.pinned(), TIMEOUT).await.unwrap();
        session.check("mkdir -p /run/systemd/system", (), &Limits::default()).await.unwrap();
    }
    let machine = |server: &Server| ExistingMachine {
        public_address: None,
        address: server.address.clone(),
        node_name: None,
        private_address: server.address.parse().ok(),
        port: Some(server.port),
        user: Some("root".into()),
        key: Some(server.client.0.to_str().unwrap().to_owned()),
        host_key: Some(server.host.public_line()),
    };
    let named = servers.iter().enumerate().map(|(at, server)| (format!("check-{}", at + 1), machine(server)));
    let named: Vec<(String, ExistingMachine)> = named.collect();
    let clusters = [ClusterId::from_bytes([7; 6]), ClusterId::from_bytes([8; 6])];
    let config = SuiteConfig {
        nodes: named.iter().map(|(name, machine)| (name.parse().unwrap(), Some(machine.clone()))).collect(),
        ..SuiteConfig::new("here".parse().unwrap(), clusters, Duration::from_mins(1))
    };
    let by_path = named.into_iter().map(|(name, machine)| {
        let path: ResourcePath = format!("here/machine/{name}").parse().unwrap();
        (path, machine)
    });
    let candidate = Machines(by_path.collect());
    let suite = Suite::new(&candidate, &config);
    let outcomes = suite.run(&mut |_| {}).await;
    suite.cleanup().await.unwrap();
    let failed: Vec<_> =
        outcomes.iter().filter(|outcome| matches!(outcome.verdict, Verdict::Failed(_))).collect();
    assert!(failed.is_empty(), "{failed:#?}");
    let skipped: Vec<_> = outcomes
        .iter()
        .filter(|outcome| matches!(outcome.verdict, Verdict::Skipped(_)))
        .map(|outcome| outcome.check.name())
        .collect();
    assert_eq!(skipped, ["user-data-once", "not-ready", "ensure-powers-on", "power-set"]);
}
