//! BMC behavior that the emulators in `tests/suites/providers/testbed/` do not have.

mod emulator;
mod proxy;
mod vendors;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use castrum_model::names::Digest;
use castrum_provider::BootDevice;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::*;

const SYSTEM: &str = "/redfish/v1/Systems/1";
const NETWORK_ONCE: BootOverride =
    BootOverride { device: BootDevice::Network, persistent: false, firmware: None };

#[derive(Debug)]
struct Request {
    method: String,
    path: String,
    headers: BTreeMap<String, String>,
    body: Value,
}

struct Reply {
    status: u16,
    body: Value,
}

fn ok(body: Value) -> Reply {
    Reply { status: 200, body }
}

struct Fixture {
    bmc: Bmc,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Fixture {
    /// Starts an HTTP server that answers with `handler`. `path` is the path of `bmc.url`.
    async fn new(path: &str, mut handler: impl FnMut(&Request) -> Reply + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}{path}", listener.local_addr().expect("an address"));
        let requests = Arc::<Mutex<Vec<Request>>>::default();
        let log = requests.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let mut stream = BufReader::new(stream);
                let request = read_request(&mut stream).await;
                let Reply { status, body } = handler(&request);
                log.lock().expect("the log").push(request);
                let location = if matches!(status, 202 | 307) { "Location: /task\r\n" } else { "" };
                let response = format!("HTTP/1.1 {status} X\r\n{location}Connection: close\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.expect("the client reads");
            }
        });
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::write(dir.path().join("password"), "secret").expect("a file");
        Self { bmc: Bmc::new("r1", &settings(&url), dir.path()).expect("valid settings"), requests }
    }

    fn count(&self) -> usize {
        self.requests.lock().expect("the log").len()
    }
}

async fn read_request(stream: &mut BufReader<impl AsyncRead + Unpin>) -> Request {
    let mut head = String::new();
    while stream.read_line(&mut head).await.expect("a line") > 2 {}
    let mut words = head.split(' ').map(str::to_owned);
    let headers: BTreeMap<_, _> = head
        .lines()
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        .collect();
    let mut body =
        vec![0; headers.get("content-length").map_or(0, |length| length.parse().expect("a length"))];
    stream.read_exact(&mut body).await.expect("a body");
    let body = serde_json::from_slice(&body).unwrap_or_default();
    Request { method: words.next().expect("a method"), path: words.next().expect("a path"), headers, body }
}

fn settings(url: &str) -> BmcSettings {
    serde_json::from_value(json!({ "url": url, "username": "admin", "password": "file:password" }))
        .expect("settings")
}

fn members(paths: &[&str]) -> Reply {
    ok(json!({ "Members": paths.iter().map(|path| json!({ "@odata.id": path })).collect::<Vec<_>>() }))
}

#[test]
fn urls_that_would_expose_the_password_are_refused() {
    for url in ["https://bmc.example", "http://127.0.0.1:8000", "http://[::1]", "ipmi://10.0.1.7:623"] {
        assert_eq!(settings(url).check(), Ok(()), "{url}");
    }
    for url in ["http://10.0.1.7", "https://admin:hunter2@10.0.1.7", "ipmi://10.0.1.7/1", "ssh://10.0.1.7"] {
        assert!(!settings(url).check().expect_err(url).contains("hunter2"));
    }
}

#[test]
fn fingerprint_is_accepted_as_openssl_prints_it() {
    let pinned =
        BmcSettings { certificate_sha256: Some(["AB"; 32].join(":")), ..settings("https://bmc.example") };
    assert_eq!(pinned.fingerprint(), Ok(Some(Digest::from_bytes([0xab; 32]))));
}

#[tokio::test]
async fn refused_password_is_sent_only_once() {
    let fixture = Fixture::new(SYSTEM, |_| Reply { status: 401, body: Value::Null }).await;
    let (first, second) = tokio::join!(fixture.bmc.power_on(), fixture.bmc.set_boot(NETWORK_ONCE));
    assert_eq!(first.expect_err("denied").class, FailureClass::Denied);
    assert_eq!(second.expect_err("denied").class, FailureClass::Denied);
    assert_eq!(fixture.count(), 1);
}

#[tokio::test]
async fn redirects_and_links_to_other_servers_are_not_followed() {
    let redirecting = Fixture::new(SYSTEM, |_| Reply { status: 307, body: Value::Null }).await;
    assert_eq!(redirecting.bmc.power_state().await.expect_err("a redirect").class, FailureClass::Invalid);
    assert_eq!(redirecting.count(), 1);

    let linking = Fixture::new("", |_| members(&["//192.0.2.1/redfish/v1/Systems/1"])).await;
    assert!(linking.bmc.power_state().await.expect_err("a foreign link").message.contains("another server"));
}

#[tokio::test]
async fn only_system_is_discovered() {
    let handler = |request: &Request| match request.path.as_str() {
        SYSTEM => ok(json!({ "PowerState": "Off" })),
        _ => members(&[SYSTEM]),
    };
    assert_eq!(Fixture::new("", handler).await.bmc.power_state().await, Ok(PowerState::Off));

    let several = Fixture::new("/redfish/v1/", |_| members(&["/a", "/b"])).await;
    assert!(several.bmc.power_state().await.expect_err("two systems").message.ends_with("systems: /a, /b"));
}

#[tokio::test]
async fn boot_override_sends_the_etag_and_respects_allowable_values() {
    let mut boot = json!({ "BootSourceOverrideMode": "Legacy", "BootSourceOverrideEnabled@Redfish.AllowableValues": ["Once"] });
    let fixture = Fixture::new(SYSTEM, move |request| {
        if request.method == "PATCH" {
            boot = request.body["Boot"].clone();
        }
        ok(json!({ "@odata.etag": "\"7\"", "Boot": boot }))
    })
    .await;
    let disk = BootOverride { device: BootDevice::Disk, persistent: true, firmware: Some(Firmware::Uefi) };
    assert_eq!(fixture.bmc.set_boot(disk).await, Ok(()));
    let patch = &fixture.requests.lock().expect("the log")[1];
    assert_eq!(patch.headers["if-match"], "\"7\"");
    assert_eq!(
        patch.body["Boot"],
        json!({ "BootSourceOverrideTarget": "Hdd", "BootSourceOverrideEnabled": "Once", "BootSourceOverrideMode": "UEFI" })
    );
}

#[tokio::test]
async fn forgotten_boot_device_is_detected() {
    let fixture =
        Fixture::new(SYSTEM, |_| ok(json!({ "Boot": { "BootSourceOverrideTarget": "None" } }))).await;
    let message = fixture.bmc.set_boot(NETWORK_ONCE).await.expect_err("ignored").message;
    assert!(message.starts_with("host `r1`: failed to select the boot device"), "{message}");
    assert!(message.ends_with("`BootSourceOverrideTarget` as \"None\""), "{message}");
}

#[tokio::test]
async fn power_change_outlasts_a_brief_outage_of_the_bmc() {
    let system = |state| {
        ok(json!({ "PowerState": state, "Actions": { "#ComputerSystem.Reset": { "target": "/reset" } } }))
    };
    let outage = Reply { status: 503, body: Value::Null };
    let mut replies = [system("Off"), system("Off"), ok(Value::Null), outage].into_iter();
    let fixture = Fixture::new(SYSTEM, move |_| replies.next().unwrap_or_else(|| system("On"))).await;
    assert_eq!(fixture.bmc.power_on().await, Ok(()));
    assert_eq!(fixture.count(), 5);
}

#[tokio::test]
async fn error_includes_the_extended_message() {
    let body =
        json!({ "error": { "message": "See below.", "@Message.ExtendedInfo": [{ "Message": "In POST." }] } });
    let fixture = Fixture::new(SYSTEM, move |_| Reply { status: 409, body: body.clone() }).await;
    let failure = fixture.bmc.power_state().await.expect_err("a conflict");
    assert_eq!(failure.class, FailureClass::Transient);
    assert!(failure.message.ends_with("409 Conflict: In POST."), "{failure}");
}

#[tokio::test]
async fn virtual_media_of_the_manager_replaces_the_inserted_image() {
    let mut inserted = true;
    let fixture = Fixture::new(SYSTEM, move |request| match request.path.as_str() {
        SYSTEM => ok(json!({ "Links": { "ManagedBy": [{ "@odata.id": "/manager" }] } })),
        "/manager" => ok(json!({ "VirtualMedia": { "@odata.id": "/media" } })),
        "/media" => members(&["/floppy", "/cd"]),
        "/floppy" => ok(json!({ "MediaTypes": ["Floppy"] })),
        "/cd" => ok(json!({
            "MediaTypes": ["DVD"],
            "Inserted": inserted,
            "Actions": {
                "#VirtualMedia.InsertMedia": { "target": "/insert" },
                "#VirtualMedia.EjectMedia": { "target": "/eject" },
            },
        })),
        action => {
            inserted = action == "/insert";
            ok(Value::Null)
        }
    })
    .await;
    assert_eq!(fixture.bmc.insert_media("http://10.0.0.1/boot.iso").await, Ok(()));
    let requests = fixture.requests.lock().expect("the log");
    let actions: Vec<_> = requests.iter().filter(|request| request.method == "POST").collect();
    assert_eq!(actions.iter().map(|request| &request.path).collect::<Vec<_>>(), ["/eject", "/insert"]);
    assert_eq!(actions[1].body["Image"], "http://10.0.0.1/boot.iso");
}
