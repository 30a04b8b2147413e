//! Runs the conformance suite against the Python example provider, as a child process.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::ClusterId;
use castrum_provider::conformance::{ProviderFactory, ProviderInstance, Suite, SuiteConfig, Verdict};
use castrum_provider::{CallTimeouts, Executable, Failure, Hello, ProcessProvider};

use crate::memory::suite_config;

struct Example {
    dir: tempfile::TempDir,
}

impl Example {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/provider.py");
        symlink(script, dir.path().join("castrum-provider-example")).expect("a link");
        Self { dir }
    }

    async fn open_with_state(
        &self,
        cluster: &ClusterId,
        state: PathBuf,
    ) -> Result<ProviderInstance, Failure> {
        let executable =
            Executable::find("example", &[self.dir.path().to_owned()]).expect("the executable exists");
        let settings: BTreeMap<String, serde_json::Value> =
            [("state".to_owned(), state.display().to_string().into()), ("seconds".to_owned(), 0.1.into())]
                .into();
        let hello = Hello::new(cluster.clone(), "here".parse().expect("a name"), settings);
        Ok(ProviderInstance::process(
            ProcessProvider::start(executable, hello, CallTimeouts::default()).await?,
        ))
    }
}

#[async_trait]
impl ProviderFactory for Example {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        self.open_with_state(cluster, self.dir.path().join("state.json")).await
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        // Simulate an unreachable backend by passing a directory as the state file.
        Some(self.open_with_state(cluster, self.dir.path().to_owned()).await)
    }
}

#[test]
fn example_provider_has_at_most_60_lines() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/provider.py");
    let text = std::fs::read_to_string(script).expect("the example");
    let is_code = |line: &&str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    assert!(text.lines().filter(is_code).count() <= 60, "the README says that it has under 60 lines");
    assert!(text.lines().all(|line| line.chars().count() <= 120), "no line may exceed 120 characters");
}

#[tokio::test]
async fn example_provider_passes_the_conformance_suite() {
    let example = Example::new();
    let config = SuiteConfig { timeout: Duration::from_mins(1), ..suite_config() };
    let suite = Suite::new(&example, &config);
    let outcomes = suite.run(&mut |_| {}).await;
    suite.cleanup().await.expect("everything is removed");
    let missed: Vec<_> = outcomes.iter().filter(|outcome| outcome.verdict != Verdict::Ok).collect();
    assert!(missed.is_empty(), "{missed:#?}");
    let left = std::fs::read_to_string(example.dir.path().join("state.json")).expect("the state");
    assert_eq!(left, r#"{"070707070707": {"here": {}}, "080808080808": {"here": {}}}"#);
}
