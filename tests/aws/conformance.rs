//! Runs the provider conformance suite against the AWS provider executable.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use castrum_model::names::ClusterId;
use castrum_provider::Failure;
use castrum_provider::conformance::{ProviderFactory, ProviderInstance, Suite, SuiteConfig, Verdict};
use castrum_tests::cluster::site;
use castrum_tests::moto::{Emulator, provider, settings, write_wrapper};
use serde_json::json;

use crate::lifecycle::assert_same;

/// The newest Debian image in the emulator (`images.json`).
const IMAGE: &str = "ami-0c1e0a8e5d3f4b202";

/// Opens the provider against the emulator or against an unreachable endpoint.
struct Aws {
    program: std::path::PathBuf,
}

#[async_trait]
impl ProviderFactory for Aws {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        Ok(ProviderInstance::process(provider(&self.program, cluster, &settings()).await?))
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        let mut settings = settings();
        // Nothing listens on port 1 (tcpmux).
        settings.insert("endpoint".to_owned(), json!("http://127.0.0.1:1"));
        Some(provider(&self.program, cluster, &settings).await.map(ProviderInstance::process))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aws_provider_passes_the_conformance_suite() {
    let emulator = Emulator::start();
    let dir = tempfile::tempdir().unwrap();
    let candidate = Aws { program: write_wrapper(&emulator, dir.path(), &[]) };
    let before = emulator.account().await;
    let clusters = [ClusterId::from_bytes([7; 6]), ClusterId::from_bytes([8; 6])];
    let config = SuiteConfig {
        zones: vec!["eu-central-1a".to_owned()],
        image: Some(IMAGE.to_owned()),
        ..SuiteConfig::new(site(), clusters, Duration::from_mins(1))
    };
    let suite = Suite::new(&candidate, &config);
    let began = Instant::now();
    let outcomes =
        suite.run(&mut |outcome| println!("{}: {:?}", outcome.check.name(), outcome.verdict)).await;
    suite.cleanup().await.unwrap();
    println!("{} checks in {:?}", outcomes.len(), began.elapsed());
    let missed = |outcome: &&castrum_provider::conformance::CheckReport| outcome.verdict != Verdict::Ok;
    let missed: Vec<_> =
        outcomes.iter().filter(missed).map(|outcome| (outcome.check.name(), &outcome.verdict)).collect();
    assert!(missed.is_empty(), "{missed:#?}");
    assert_same(&emulator.account().await, &before);
}
