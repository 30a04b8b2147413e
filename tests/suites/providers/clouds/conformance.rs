//! Runs the provider conformance suite.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::ClusterId;
use castrum_model::os::{Architecture, RELEASE};
use castrum_model::settings::Settings;
use castrum_provider::Failure;
use castrum_provider::conformance::{ProviderFactory, ProviderInstance, Suite, SuiteConfig, Verdict};
use castrum_tests::cloud::{Account, start_provider, write_wrapper};
use castrum_tests::cluster::site;

struct Factory<'a> {
    account: &'a Account,
    /// The program and settings of a provider whose API does not answer.
    unreachable: (PathBuf, Settings),
}

#[async_trait]
impl ProviderFactory for Factory<'_> {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        let Account { cloud, program, settings, .. } = self.account;
        start_provider(*cloud, program, cluster, settings).await.map(ProviderInstance::process)
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        let (program, settings) = &self.unreachable;
        Some(
            start_provider(self.account.cloud, program, cluster, settings)
                .await
                .map(ProviderInstance::process),
        )
    }
}

pub async fn conformance_suite_passes(account: &Account) {
    let dir = tempfile::tempdir().unwrap();
    // Nothing listens on port 1 (tcpmux).
    let (settings, environment) = account.access_at("http://127.0.0.1:1").await;
    let factory =
        Factory { account, unreachable: (write_wrapper(account.cloud, dir.path(), &environment), settings) };
    let before = account.inventory().await;
    let clusters = [ClusterId::from_bytes([7; 6]), ClusterId::from_bytes([8; 6])];
    let provider = factory.open(&clusters[0]).await.unwrap().provider;
    let image = provider.images().unwrap().find(RELEASE, Architecture::Amd64).await.unwrap();
    let config =
        SuiteConfig { image: Some(image), ..SuiteConfig::new(site(), clusters, Duration::from_mins(8)) };
    let suite = Suite::new(&factory, &config);
    let mut reports = suite
        .run(&mut |report| {
            println!("{} ({} ms): {:?}", report.check.name(), report.duration_ms, report.verdict);
        })
        .await;
    let cleanup = suite.cleanup().await;
    reports.retain(|report| report.verdict != Verdict::Ok);
    assert!(reports.is_empty(), "{reports:#?}");
    cleanup.unwrap();
    account.inventory().await.assert_eq(&before, "after the suite");
}
