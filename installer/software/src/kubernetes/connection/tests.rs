//! Runs the client against a stub API server.

use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::{Node, Pod, Secret};
use kube::api::EvictParams;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::*;
use crate::kubernetes::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};

struct Stub {
    client: Client,
    targets: Arc<Mutex<Vec<String>>>,
}

impl Stub {
    /// Sends the `responses` in order, and then repeats the last one.
    async fn start(responses: Vec<String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let stub =
            Self { client: with_config(Config::new(url.parse().unwrap())).unwrap(), targets: Arc::default() };

        let targets = Arc::clone(&stub.targets);
        tokio::spawn(async move {
            for response in responses.iter().chain(responses.last().into_iter().cycle()) {
                let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
                let mut lines = BufReader::new(reader).lines();
                let request = lines.next_line().await.unwrap().unwrap();
                targets.lock().unwrap().push(request.split(' ').nth(1).unwrap().to_owned());

                // The client stops reading a response that is too large.
                let _ = writer.write_all(response.as_bytes()).await;
                let _ = writer.shutdown().await;
                while let Ok(Some(_)) = lines.next_line().await {}
            }
        });
        stub
    }

    /// The path and query of each request so far.
    fn targets(&self) -> Vec<String> {
        self.targets.lock().unwrap().clone()
    }
}

fn ok(body: &Value) -> String {
    format!("HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{body}")
}

fn throttled(seconds: u32) -> String {
    format!("HTTP/1.0 429 Too Many Requests\r\nRetry-After: {seconds}\r\n\r\nslow\x1b down")
}

#[tokio::test]
async fn throttled_read_is_repeated_after_the_delay_that_the_server_names() {
    let stub = Stub::start(vec![throttled(2), ok(&json!(1))]).await;
    let started = Instant::now();
    assert_eq!(text(&stub.client, "/").await.unwrap(), "1");
    assert!(started.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn throttled_read_fails_after_too_many_attempts_or_too_long_a_delay() {
    for (delay, attempts) in [(0, THROTTLED_RETRIES + 1), (3600, 1)] {
        let stub = Stub::start(vec![throttled(delay)]).await;
        let error = text(&stub.client, "/").await.unwrap_err();
        assert!(error.mentions("429 Too Many Requests: slow\u{fffd} down"), "{error}");
        assert_eq!(stub.targets().len(), attempts);
    }
}

#[tokio::test]
async fn blocked_eviction_is_not_repeated() {
    let stub = Stub::start(vec![throttled(0)]).await;
    stub.client.within::<Pod>("shop").evict("web", &EvictParams::default()).await.unwrap_err();
    assert_eq!(stub.targets().len(), 1);
}

#[test]
fn missing_or_unreadable_delay_is_the_default() {
    let date = HeaderMap::from_iter([(RETRY_AFTER, "Fri, 31 Dec 1999 23:59:59 GMT".parse().unwrap())]);
    assert_eq!([retry_delay(&HeaderMap::new()), retry_delay(&date)], [THROTTLED_DELAY; 2]);
}

#[tokio::test]
async fn kind_that_is_not_served_has_no_objects() {
    let stub = Stub::start(vec!["HTTP/1.0 404 Not Found\r\n\r\n404 page not found".to_owned()]).await;
    let nodes = stub.client.all::<Node>();

    assert!(nodes.find("../a b").await.unwrap().is_none());
    assert!(nodes.find("system:a b?").await.unwrap().is_none());
    assert_eq!(stub.targets(), ["/api/v1/nodes/system:a%20b%3F"]);
    assert_eq!(nodes.list_all().await.unwrap().len(), 0);
    nodes.remove("a").await.unwrap();
}

#[tokio::test]
async fn list_reads_all_pages_despite_a_tenants_bad_objects() {
    let deep = (0..150).fold(json!({}), |inner, _| json!({ "f:a": inner }));
    let managed = json!([{ "time": "9999-12-31T23:59:59Z", "fieldsV1": deep }]);
    let late = json!({ "namespace": "a", "name": "late", "managedFields": managed });
    let broken = json!({ "metadata": { "namespace": "a", "name": "broken" }, "spec": 1 });
    let first = json!({ "metadata": { "continue": "next" }, "items": [{ "metadata": late }, broken] });
    let second = json!({ "items": [{ "metadata": { "namespace": "b", "name": "web" } }] });
    let stub = Stub::start(vec![ok(&first), ok(&second)]).await;

    let pods = stub.client.all::<Pod>().list_all().await.unwrap();
    assert_eq!(pods.iter().map(Pod::name).collect::<Vec<_>>(), ["late", "web"]);
    assert!(stub.targets()[1].contains("continue=next"));
}

#[tokio::test]
async fn page_that_is_too_large_is_read_again_with_fewer_items() {
    let page = |size| ok(&json!({ "items": [{ "metadata": { "annotations": { "a": "a".repeat(size) } } }] }));
    let stub = Stub::start(vec![page(8 << 20), page(1)]).await;

    assert_eq!(stub.client.all::<Pod>().list_all().await.unwrap().len(), 1);
    assert_eq!(stub.targets(), ["/api/v1/pods?&limit=500", "/api/v1/pods?&limit=63"]);
}

#[tokio::test]
async fn undecodable_node_does_not_seem_to_be_gone() {
    let stub =
        Stub::start(vec![ok(&json!({ "items": [{ "metadata": { "name": "one" }, "spec": 1 }] }))]).await;
    assert!(stub.client.all::<Node>().list_all().await.unwrap_err().mentions("object one"));
}

#[tokio::test]
async fn error_does_not_quote_a_secret() {
    let stub = Stub::start(vec![ok(&json!({ "data": "hunter2" }))]).await;
    let secrets = stub.client.within::<Secret>("shop");

    for error in [secrets.find("a").await.unwrap_err(), secrets.get("a").await.unwrap_err().into()] {
        assert!(error.mentions("unexpected form") && !error.mentions("hunter2"), "{error}");
    }
}
