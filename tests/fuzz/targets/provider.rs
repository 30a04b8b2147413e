//! Runs both sides of the provider protocol against a hostile peer.
//!
//! The input is a transcript as in `docs/extending/provider-protocol.md`. The server reads the lines that start with `>`,
//! and the client those that start with `<`.

#![no_main]

use std::fs;
use std::time::Duration;

use async_trait::async_trait;
use castrum_fuzz::{mutate_json_lines, paused_runtime, repository, tagged_lines, write_seeds};
use castrum_model::names::{ClusterId, ResourcePath, SiteName};
use castrum_provider::{
    BootDevice, CallTimeouts, Capabilities, Console, EnsureRequest, EnsureResponse, Failure, FailureClass,
    Hello, Launcher, LogContext, NetworkSpec, Observation, PowerControl, PowerState, ProcessHandle,
    ProcessPipes, ProcessProvider, Provider, ProviderMetadata, RemoveOutcome, ResourceSpec, UserData,
    Validation, ValidationRequest, serve, validate,
};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const TOKEN: &str = "5ca1ab1e5ca1ab1e5ca1ab1e5ca1ab1e";

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    let lines = |side: &[u8]| -> Vec<Vec<u8>> {
        tagged_lines(input).filter(|(tag, _)| *tag == side).map(|(_, line)| [line, b"\n"].concat()).collect()
    };
    paused_runtime().block_on(async {
        check_server(&lines(b">")).await;
        check_client(Script(lines(b"<"))).await;
    });
});
libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate_json_lines(data, size, max_size, seed)
});

fn seeds() -> Vec<String> {
    let page = fs::read_to_string(repository("docs/extending/provider-protocol.md")).unwrap();
    let mut seeds = Vec::new();
    for block in page.split("```") {
        for side in ["> {", "< {"] {
            seeds.push(block.split_inclusive('\n').filter(|line| line.starts_with(side)).collect::<String>());
        }
    }
    let session = seeds.iter().find(|seed| seed.contains("no such machine")).expect("the page has a session");
    let resource = session.split_once(r#""resource":"#).unwrap().1.lines().next().unwrap();
    let listed =
        format!(r#""resources":{{"here/machine/agents-1":{}}}"#, resource.strip_suffix("}}").unwrap());
    seeds.push(session.replace("no such machine", TOKEN).replace(r#""resources":{}"#, &listed));
    seeds
}

fn site() -> SiteName {
    "here".parse().unwrap()
}

/// The server must write only whole messages, and respond at most once to each call.
async fn check_server(lines: &[Vec<u8>]) {
    let metadata = ProviderMetadata { name: "empty", version: "1", validate: |_| Validation::default() };
    let (writer, mut reader) = tokio::io::duplex(1 << 20);
    drop(serve(metadata, |_| async { Ok(EmptyProvider) }, lines.concat().as_slice(), writer).await);
    let mut output = String::new();
    reader.read_to_string(&mut output).await.unwrap();

    let messages = lines.iter().filter_map(|line| serde_json::from_slice::<Value>(line).ok());
    let mut unanswered: Vec<_> = messages.filter(|message| message["type"] == "call").collect();
    for line in output.lines().skip(1) {
        let response: Value = serde_json::from_str(line).unwrap();
        let call = unanswered.iter().position(|call| call["id"] == response["id"]);
        unanswered.swap_remove(call.expect("a response needs a call"));
    }
}

/// Every call must end, stay within the site, and return text that is safe to print.
async fn check_client(script: Script) {
    if let Ok(validation) = validate(&script, &site(), &ValidationRequest::default()).await {
        validation.problems.iter().for_each(|problem| assert_printable(&problem.message));
    }
    let hello = Hello::new(ClusterId::from_bytes([7; 6]), site(), Default::default());
    let provider = match ProcessProvider::start(script, hello, CallTimeouts::default()).await {
        Ok(provider) => provider,
        Err(failure) => return assert_printable(&failure.message),
    };

    provider.preflight(&[]).await.iter().for_each(|failure| assert_printable(&failure.message));
    let observation = provider.observe().await;
    assert!(observation.resources.iter().all(|(path, found)| path.site == site() && found.path == *path));
    assert!(observation.unobserved.iter().all(|unobserved| unobserved.site == site()));

    let path: ResourcePath = "here/machine/agents-1".parse().unwrap();
    let user_data = Some(UserData::new(format!("token: {TOKEN}")));
    let spec = ResourceSpec::Network(NetworkSpec::default());
    let ensured = provider.ensure(&EnsureRequest { path: path.clone(), spec, user_data }).await;
    let mut texts = Vec::new();
    let results = [
        ensured.map(|EnsureResponse { resource, .. }| {
            assert_eq!(resource.path, path);
            texts.extend(resource.note);
        }),
        provider.state(&path).await.map(drop),
        provider.set(&path, PowerState::Off).await,
        provider.kill(&path).await,
        provider.set_boot_device(&path, BootDevice::Network).await,
        provider.read(&path).await.map(|log| texts.extend(log.console)),
        provider.remove(&path).await.map(drop),
    ];
    for failure in results.into_iter().filter_map(Result::err) {
        texts.extend(failure.hint.into_iter().chain([failure.message]));
    }
    for text in texts {
        assert_printable(&text);
        assert!(!text.contains(TOKEN), "user data leaked: {text}");
    }
}

fn assert_printable(text: &str) {
    assert!(!text.contains(char::is_control) && text.chars().count() < 1000, "{text:?}");
}

/// A provider process that writes these lines, whatever it is asked.
struct Script(Vec<Vec<u8>>);

#[async_trait]
impl Launcher for Script {
    fn name(&self) -> &str {
        "script"
    }

    async fn launch(&self, _: &LogContext) -> Result<ProcessPipes, Failure> {
        let lines = self.0.clone();
        let (mut output, reader) = tokio::io::duplex(1 << 20);
        tokio::spawn(async move {
            for line in lines {
                // The paused clock advances only once the client waits for its next response.
                tokio::time::sleep(Duration::from_millis(1)).await;
                if output.write_all(&line).await.is_err() {
                    break;
                }
            }
        });
        Ok(ProcessPipes {
            reader: Box::new(reader),
            writer: Box::new(tokio::io::sink()),
            handle: Box::new(Exited),
        })
    }
}

struct Exited;

#[async_trait]
impl ProcessHandle for Exited {
    fn kill(&mut self) {}

    async fn wait_for_exit(&mut self) -> String {
        "exited".to_owned()
    }
}

struct EmptyProvider;

#[async_trait]
impl Provider for EmptyProvider {
    fn capabilities(&self) -> Capabilities {
        Capabilities::default()
    }

    async fn observe(&self) -> Observation {
        Observation::default()
    }

    async fn ensure(&self, _: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        Err(Failure::new(FailureClass::Exhausted, "no capacity"))
    }

    async fn remove(&self, _: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        Ok(RemoveOutcome::Absent)
    }
}
