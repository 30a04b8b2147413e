//! Replays the example session in `docs/extending/provider-protocol.md` against the server and the client.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::Size;
use castrum_provider::{
    Attachments, BootDevice, BootStage, CallTimeouts, Change, EnsureRequest, Failure, FailureClass, Hello,
    Launcher, LogContext, MachineSpec, PowerState, ProcessHandle, ProcessPipes, ProcessProvider, Progress,
    ProgressUpdate, Provider, RemoveOutcome, ResourceSpec, UserData, serve,
};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::memory::{Flaw, MemoryProvider, PROVIDER_INFO, SharedBackend};

const DOCUMENT: &str = include_str!("../../../../docs/extending/provider-protocol.md");

/// The messages of the example session, each with whether it is sent to the provider.
fn conversation() -> Vec<(bool, Value)> {
    let block = DOCUMENT.split("```json\n").nth(1).expect("the conversation");
    let lines = block.split("```").next().expect("its end").lines();
    let message = |line: &str| -> (bool, Value) {
        (line.starts_with("> "), serde_json::from_str(&line[2..]).expect("JSON"))
    };
    lines.map(message).collect()
}

fn machine() -> EnsureRequest {
    let spec = ResourceSpec::Machine(Box::new(MachineSpec {
        architecture: Architecture::Amd64,
        node: "agents-1".parse().expect("a name"),
        role: Role::Agent,
        size: Size { cpus: 1, memory_mib: 512, disk_gib: 4 },
        disks: Vec::new(),
        zone: None,
        image: None,
        open_ports: Vec::new(),
        existing: None,
        attached: Attachments::default(),
        settings: [].into(),
        group_settings: [].into(),
        host: None,
    }));
    let user_data = Some(UserData::new("#cloud-config\n".to_owned()));
    EnsureRequest { path: "here/machine/agents-1".parse().expect("a path"), spec, user_data }
}

fn hello() -> Hello {
    let settings = [("region".to_owned(), "north".into())].into();
    Hello { settings, ..crate::memory::hello(ClusterId::from_bytes([7; 6])) }
}

/// Serves the in-memory provider. Returns the request writer, the response reader and the backend.
fn start_server(
    latency: Duration,
) -> (impl AsyncWriteExt + Unpin, impl AsyncBufReadExt + Unpin, SharedBackend) {
    let backend = SharedBackend::default();
    let (ours, theirs) = tokio::io::duplex(1024 * 1024);
    let (reader, writer) = tokio::io::split(theirs);
    let shared = Arc::clone(&backend);
    let make = async move |hello: Hello| {
        Ok(MemoryProvider { latency, flaw: Flaw::None, ..MemoryProvider::new(&shared, &hello) })
    };
    tokio::spawn(async move { drop(serve(PROVIDER_INFO, make, reader, writer).await) });
    let (reader, writer) = tokio::io::split(ours);
    (writer, BufReader::new(reader), backend)
}

async fn read(reader: &mut (impl AsyncBufReadExt + Unpin)) -> Option<Value> {
    let mut line = String::new();
    reader.read_line(&mut line).await.expect("a line");
    (!line.is_empty()).then(|| serde_json::from_str(&line).expect("JSON"))
}

async fn send(writer: &mut (impl AsyncWriteExt + Unpin), message: &str) {
    writer.write_all(format!("{message}\n").as_bytes()).await.expect("written");
}

#[tokio::test(start_paused = true)]
async fn server_matches_the_documented_session() {
    let (mut writer, mut reader, _) = start_server(Duration::ZERO);
    for (to_provider, message) in conversation() {
        if to_provider {
            send(&mut writer, &message.to_string()).await;
        } else {
            assert_eq!(read(&mut reader).await, Some(message));
        }
    }
    assert_eq!(read(&mut reader).await, None, "the server exits on `shutdown`");
}

/// A fake provider that records requests and replays the documented responses.
struct RecordingProvider(Arc<Mutex<Vec<Value>>>);

struct NoopHandle;

#[async_trait]
impl ProcessHandle for NoopHandle {
    fn kill(&mut self) {}

    async fn wait_for_exit(&mut self) -> String {
        "ended".to_owned()
    }
}

#[async_trait]
impl Launcher for RecordingProvider {
    fn name(&self) -> &'static str {
        "memory"
    }

    async fn launch(&self, _: &LogContext) -> Result<ProcessPipes, Failure> {
        let (ours, theirs) = tokio::io::duplex(1024 * 1024);
        let received = Arc::clone(&self.0);
        tokio::spawn(async move {
            let (reader, mut writer) = tokio::io::split(theirs);
            let mut reader = BufReader::new(reader);
            let mut script = conversation().into_iter().peekable();
            while let Some(message) = read(&mut reader).await {
                received.lock().expect("a lock").push(message);
                script.next();
                while let Some((_, response)) = script.next_if(|(to_provider, _)| !to_provider) {
                    send(&mut writer, &response.to_string()).await;
                }
            }
        });
        let (reader, writer) = tokio::io::split(ours);
        Ok(ProcessPipes { reader: Box::new(reader), writer: Box::new(writer), handle: Box::new(NoopHandle) })
    }
}

#[tokio::test(start_paused = true)]
async fn client_matches_the_documented_session() {
    let received = Arc::default();
    let provider =
        ProcessProvider::start(RecordingProvider(Arc::clone(&received)), hello(), CallTimeouts::default())
            .await
            .expect("a provider");
    assert_eq!((provider.version(), provider.capabilities().provider.as_str()), ("7", "memory"));
    let request = machine();
    let absent = "here/machine/agents-9".parse().expect("a path");
    assert!(provider.preflight(&[]).await.is_empty());
    assert!(provider.observe().await.unobserved.is_empty());
    let (sender, updates) = std::sync::mpsc::channel();
    let listener = move |update| sender.send(update).expect("sent");
    let created = Progress::scope(listener, provider.ensure(&request)).await.expect("created");
    let powered_on = ProgressUpdate { stage: Some(BootStage::Power), message: "powered on".to_owned() };
    assert_eq!(updates.try_iter().collect::<Vec<_>>(), [powered_on]);
    assert_eq!((created.change, created.resource.spec), (Change::Created, Some(request.spec.digest())));
    let power = provider.power().expect("power");
    assert_eq!(power.state(&request.path).await, Ok(PowerState::On));
    assert_eq!(power.set(&request.path, PowerState::Off).await, Ok(()));
    assert_eq!(power.kill(&absent).await.expect_err("no machine").class, FailureClass::Invalid);
    assert_eq!(power.set_boot_device(&request.path, BootDevice::Network).await, Ok(()));
    let log = provider.console().expect("a console").read(&request.path).await.expect("a boot log");
    assert_eq!((log.stages.len(), log.console.len()), (2, 1));
    assert_eq!(provider.remove(&request.path).await, Ok(RemoveOutcome::Removed));
    provider.shutdown().await;
    let expected =
        conversation().into_iter().filter(|(to_provider, _)| *to_provider).map(|(_, expected)| expected);
    // This test cancels no call. The server test covers the `cancel` line.
    let expected: Vec<Value> = expected.filter(|expected| expected["type"] != "cancel").collect();
    assert_eq!(*received.lock().expect("a lock"), expected);
}

const HELLO: &str = r#"{"type":"hello","contract":2,"cluster":"070707070707","site":"here","more":[1]}"#;

#[tokio::test(start_paused = true)]
async fn responses_are_sent_in_completion_order() {
    let (mut writer, mut reader, _) = start_server(Duration::from_secs(5));
    send(&mut writer, HELLO).await;
    assert_eq!(read(&mut reader).await.expect("a hello response")["type"], "hello");
    let ensure = conversation().remove(6).1;
    send(&mut writer, &ensure.to_string()).await;
    send(&mut writer, r#"{"type":"call","id":8,"deadline_ms":10,"method":"preflight"}"#).await;
    assert_eq!(read(&mut reader).await.expect("the later call")["id"], 8);
    assert_eq!(read(&mut reader).await.expect("the earlier call")["id"], 3);
}

#[tokio::test(start_paused = true)]
async fn deadline_and_cancel_abort_a_running_call() {
    let (mut writer, mut reader, backend) = start_server(Duration::from_secs(5));
    send(&mut writer, HELLO).await;
    read(&mut reader).await.expect("a hello response");
    let mut late = conversation().remove(6).1;
    late["deadline_ms"] = 100.into();
    send(&mut writer, &late.to_string()).await;
    let response = read(&mut reader).await.expect("a response");
    assert_eq!((&response["type"], &response["failure"]["class"]), (&"failure".into(), &"transient".into()));
    (late["id"], late["deadline_ms"]) = (4.into(), 60_000.into());
    send(&mut writer, &late.to_string()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    send(&mut writer, r#"{"type":"cancel","id":4}"#).await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    send(&mut writer, r#"{"type":"call","id":5,"deadline_ms":9000,"method":"observe"}"#).await;
    let response = read(&mut reader).await.expect("a response");
    assert_eq!(response["id"], 5, "a cancelled call gets no response");
    let resource = &response["result"]["resources"]["here/machine/agents-1"];
    assert_eq!(resource["ready"], false, "both `ensure` calls were aborted before completion");
    drop(backend);
}

#[tokio::test(start_paused = true)]
async fn provider_is_dropped_when_the_input_ends_during_a_call() {
    let (mut writer, mut reader, backend) = start_server(Duration::from_mins(10));
    send(&mut writer, HELLO).await;
    read(&mut reader).await.expect("a hello response");
    send(&mut writer, &conversation().remove(6).1.to_string()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let began = tokio::time::Instant::now();
    writer.shutdown().await.expect("closed");
    assert_eq!(read(&mut reader).await, None);
    assert!(began.elapsed() < Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&backend), 1, "the provider shares the backend until it is dropped");
}

#[tokio::test(start_paused = true)]
async fn unknown_messages_are_ignored_and_invalid_calls_are_rejected() {
    let (mut writer, mut reader, _) = start_server(Duration::ZERO);
    send(&mut writer, HELLO).await;
    read(&mut reader).await.expect("a hello response");
    for ignored in [r#"{"type":"sing"}"#, "no JSON", "[]", "7", r#"{"type":"cancel","id":99}"#, "{}"] {
        send(&mut writer, ignored).await;
    }
    let mut unknown = conversation().remove(6).1;
    unknown["request"]["spec"]["colour"] = "red".into();
    unknown["id"] = 1.into();
    send(&mut writer, &unknown.to_string()).await;
    assert_eq!(read(&mut reader).await.expect("a report")["type"], "progress");
    let response = read(&mut reader).await.expect("a response");
    assert_eq!(response["result"]["change"], "created", "an unknown field is ignored");
    unknown["request"]["digest"] = "0".repeat(64).into();
    for (changed, class) in [
        (unknown, "unsupported"),
        (serde_json::json!({ "method": "conjure" }), "unsupported"),
        (serde_json::json!({ "method": "remove", "path": "nonsense" }), "invalid"),
        (serde_json::json!({ "method": "ensure", "request": { "user_data": "canary" } }), "invalid"),
    ] {
        let mut call = serde_json::json!({ "type": "call", "deadline_ms": 1000 });
        call.as_object_mut().expect("an object").extend(changed.as_object().expect("an object").clone());
        call["id"] = 2.into();
        send(&mut writer, &call.to_string()).await;
        let response = read(&mut reader).await.expect("a response");
        assert_eq!(
            (&response["id"], &response["failure"]["class"]),
            (&2.into(), &class.into()),
            "{response}"
        );
        assert!(!response.to_string().contains("canary"));
    }
}

#[tokio::test(start_paused = true)]
async fn contract_version_mismatch_error_names_both_versions() {
    let (mut writer, mut reader, _) = start_server(Duration::ZERO);
    send(&mut writer, &HELLO.replace("\"contract\":2", "\"contract\":1")).await;
    let refused = read(&mut reader).await.expect("a response");
    assert_eq!((&refused["type"], &refused["failure"]["class"]), (&"reject".into(), &"unsupported".into()));
    let message = refused["failure"]["message"].as_str().expect("a text");
    assert!(message.contains("version 1") && message.contains("version 2"), "{message}");
    assert_eq!(read(&mut reader).await, None);
}
