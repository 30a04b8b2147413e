//! Tests a Rust provider as a separate executable. The test binary re-executes itself as the provider.

use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath};
use castrum_model::settings::{SettingProblem, Settings};
use castrum_provider::{
    CallTimeouts, Capabilities, EnsureRequest, EnsureResponse, Executable, Failure, FailureClass, Hello,
    InventoryHost, Observation, ProcessProvider, Provider, ProviderMetadata, RemoveOutcome, SettingsSchema,
    Validation, ValidationRequest,
};

/// When this environment variable is set, the test binary acts as the provider.
const PROVIDER_MODE_VAR: &str = "CASTRUM_TEST_IS_PROVIDER";
const PASSPHRASE_VAR: &str = "CASTRUM_KEYRING_PASSPHRASE";

/// A provider with no resources.
struct Empty;

#[async_trait]
impl Provider for Empty {
    fn capabilities(&self) -> Capabilities {
        let kinds = vec![ResourceKind::Network];
        Capabilities {
            provider: "empty".to_owned(),
            kinds,
            user_data: false,
            power: false,
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        Observation::default()
    }

    async fn ensure(&self, _: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        tokio::time::sleep(Duration::from_mins(10)).await;
        Err(Failure::new(FailureClass::Exhausted, "no capacity"))
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        // The provider must not inherit the keyring passphrase.
        let inherited = std::env::var_os(PASSPHRASE_VAR).is_some();
        assert!(path.name != "panic", "deliberate panic in the provider");
        if inherited {
            Err(Failure::new(FailureClass::Denied, "the provider inherited the keyring passphrase"))
        } else {
            Ok(RemoveOutcome::Absent)
        }
    }
}

fn main() -> ExitCode {
    if std::env::var_os(PROVIDER_MODE_VAR).is_some() {
        let about = ProviderMetadata { name: "empty", version: "3", validate: reject_every_setting };
        return castrum_provider::run(about, async |_: Hello| Ok(Empty));
    }
    let tests: [(&str, fn()); 5] = [
        ("executable_serves_calls_and_shuts_down", executable_serves_calls_and_shuts_down),
        ("start_waits_for_a_busy_executable", start_waits_for_a_busy_executable),
        ("provider_exits_at_end_of_input", provider_exits_at_end_of_input),
        ("settings_are_validated_by_the_executable", settings_are_validated_by_the_executable),
        (
            "provider_does_not_inherit_the_keyring_passphrase",
            provider_does_not_inherit_the_keyring_passphrase,
        ),
    ];
    let filters: Vec<String> =
        std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    for (name, test) in tests {
        if filters.is_empty() || filters.iter().any(|argument| name.contains(argument.as_str())) {
            test();
            println!("test {name} ... ok");
        }
    }
    ExitCode::SUCCESS
}

fn hello() -> Hello {
    Hello::new(ClusterId::from_bytes([7; 6]), "here".parse().expect("a name"), [].into())
}

fn run<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime").block_on(work)
}

/// Writes a wrapper script that starts this binary in provider mode, because providers receive no arguments.
fn provider(dir: &tempfile::TempDir) -> Executable {
    use std::os::unix::fs::PermissionsExt as _;
    let path = dir.path().join("castrum-provider-empty");
    let binary = std::env::current_exe().expect("this program");
    std::fs::write(&path, format!("#!/bin/sh\n{PROVIDER_MODE_VAR}=1 exec '{}'\n", binary.display()))
        .expect("written");
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).expect("executable");
    Executable::all(&[dir.path().to_owned()]).remove("empty").expect("the executable is found")
}

fn reject_every_setting(request: &ValidationRequest) -> Validation {
    let problems = SettingProblem::unknown(&request.zones.join("+"), &request.settings, &[]);
    let host_problems = request
        .hosts
        .iter()
        .map(|host| (host.name.clone(), SettingProblem::unknown("host", &host.settings, &[])));
    Validation {
        schema: SettingsSchema {
            group: Some(serde_json::json!(request.groups)),
            ..SettingsSchema::default()
        },
        problems,
        host_problems: host_problems.collect(),
        ranges: vec!["10.1.0.0/24".to_owned()],
        default_pool: Some("10.0.0.0/8".to_owned()),
        creates_network: true,
        image_sources: true,
        ..Validation::default()
    }
}

fn settings_are_validated_by_the_executable() {
    let dir = tempfile::tempdir().expect("a directory");
    let settings: Settings = [("bastion".to_owned(), "jump".into())].into();
    let request = ValidationRequest {
        zones: vec!["a".to_owned(), "b".to_owned()],
        groups: [("agents".parse().expect("a name"), settings.clone())].into(),
        hosts: vec![InventoryHost { name: "r1-u07".to_owned(), settings: settings.clone() }],
        settings,
        layout: None,
    };
    let validation = run(castrum_provider::validate(&provider(&dir), &hello().site, &request));
    assert_eq!(validation, Ok(reject_every_setting(&request)));
}

fn executable_serves_calls_and_shuts_down() {
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let provider = ProcessProvider::start(provider(&dir), hello(), CallTimeouts::default()).await;
        let provider = provider.unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!((provider.version(), provider.capabilities()), ("3", Empty.capabilities()));
        assert!(provider.observe().await.unobserved.is_empty());
        let path: ResourcePath = "here/network/nodes".parse().expect("a path");
        assert_eq!(provider.remove(&path).await, Ok(RemoveOutcome::Absent));
        let faulty = ResourcePath { name: "panic".to_owned(), ..path.clone() };
        let failure = provider.remove(&faulty).await.expect_err("it panics");
        assert_eq!(failure.class, FailureClass::Invalid);
        assert_eq!(
            provider.remove(&path).await,
            Ok(RemoveOutcome::Absent),
            "the provider survives a panic in one call"
        );
        provider.shutdown().await;
    });
}

fn start_waits_for_a_busy_executable() {
    run(async {
        let dir = tempfile::tempdir().expect("a directory");
        let executable = provider(&dir);
        let path = dir.path().join("castrum-provider-empty");
        let busy = std::fs::OpenOptions::new().append(true).open(path).expect("a program");
        let began = Instant::now();
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(300));
            drop(busy);
        });
        let started = ProcessProvider::start(executable, hello(), CallTimeouts::default()).await;
        started.unwrap_or_else(|failure| panic!("{failure}")).shutdown().await;
        assert!(began.elapsed() >= Duration::from_millis(250), "the executable was not busy");
    });
}

fn provider_exits_at_end_of_input() {
    use std::io::Write as _;
    let binary = std::env::current_exe().expect("this program");
    for (input, code) in [
        ("", 0),
        ("{\"type\":\"hello\",\"contract\":2,\"cluster\":\"070707070707\",\"site\":\"here\"}\n", 0),
        ("no greeting\n", 1),
        ("{\"type\":\"hello\",\"contract\":1,\"cluster\":\"070707070707\",\"site\":\"here\"}\n", 1),
    ] {
        let mut child = Command::new(&binary)
            .env(PROVIDER_MODE_VAR, "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("started");
        let mut stdin = child.stdin.take().expect("a pipe");
        stdin.write_all(input.as_bytes()).expect("written");
        drop(stdin);
        let began = Instant::now();
        let ended = loop {
            if let Some(ended) = child.try_wait().expect("a child") {
                break ended.code();
            }
            if began.elapsed() > Duration::from_mins(1) {
                child.kill().expect("killed");
                panic!("the provider did not exit after {input:?}");
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        assert_eq!(ended, Some(code), "{input:?}");
    }
}

fn provider_does_not_inherit_the_keyring_passphrase() {
    let binary = std::env::current_exe().expect("this program");
    // Run this test again with the passphrase set. The provider fails if it inherits the variable.
    if std::env::var_os(PASSPHRASE_VAR).is_none() {
        let again = Command::new(binary)
            .args(["provider_does_not_inherit_the_keyring_passphrase"])
            .env(PASSPHRASE_VAR, "secret")
            .status()
            .expect("started");
        assert!(again.success());
        return;
    }
    executable_serves_calls_and_shuts_down();
}
