//! Reads what tenants and agents can send to `castrum-kube`.
//!
//! Each line of the input is a word and a JSON value. The word selects the reader:
//!
//! - `log` is a line from a log forwarder, `stored` one of its files, and `search` a query of the logs.
//! - `path` is that of a request to the push port, and `manifest` a pushed manifest.
//! - `metrics` is a kubelet's answer, `selector` that of a request for metrics, and `quantity` an amount in an object.
//! - `middleware` is the `spec` of a Middleware, and `object` any response of the API.

#![no_main]

extern crate self as castrum_kube_runtime;
extern crate self as oci_client;

#[path = "../../../node-agent/kube/observability/src/logs/decode.rs"]
mod decode;

#[path = "../../../node-agent/kube/ingress/src/middlewares"]
mod middlewares {
    pub mod growth;
    pub mod schema;
}

#[path = "../../../node-agent/kube/registry/src/push"]
mod push {
    pub mod manifest;
    pub mod protocol;
}

#[path = "../../../node-agent/kube/observability/src/aggregated_api/resources"]
mod resources {
    pub mod samples;
    pub mod selectors;

    pub mod collector {
        pub struct Identity {
            pub namespace: Option<String>,
            pub name: String,
            pub labels: std::collections::BTreeMap<String, String>,
        }
    }
}

mod manifest {
    pub const IMAGE_MANIFEST_LIST_MEDIA_TYPE: &str =
        "application/vnd.docker.distribution.manifest.list.v2+json";
    pub const IMAGE_MANIFEST_MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";
    pub const OCI_IMAGE_INDEX_MEDIA_TYPE: &str = "application/vnd.oci.image.index.v1+json";
    pub const OCI_IMAGE_MEDIA_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
}

mod status {
    pub fn describe(error: &anyhow::Error) -> String {
        error.to_string()
    }
}

use std::path::{Component, Path};

use castrum_fuzz::{mutate_json_lines, tagged_lines, write_seeds};
use castrum_kube_api::logs::LogQuery;
use castrum_kube_api::quantity::parse_millis;
use castrum_kube_api::tolerant::DepthLimit;
use castrum_model::names::Digest;
use decode::Decoder;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use middlewares::growth::Growth;
use middlewares::schema::Definition;
use push::manifest::Manifest;
use push::protocol::Route;
use resources::collector::Identity;
use resources::samples::{self, NodeSeries};
use resources::selectors::Filter;
use serde_json::{Value, json};

const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate_json_lines(data, size, max_size, seed)
});

fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| {
    let mut decoder = Decoder::default();
    let mut series = NodeSeries::default();
    let mut chain = Vec::new();

    for (reader, json) in tagged_lines(input) {
        let value: Value = serde_json::from_slice(json).unwrap_or_default();
        let text = value.as_str().unwrap_or_default();
        match reader {
            b"log" => decoder.push(value.as_str().map_or(json, str::as_bytes), NOW),
            b"stored" => decoder.push_stored(value.as_str().map_or(json, str::as_bytes), NOW),
            b"search" => drop(serde_json::from_slice(json).map(|query: LogQuery| query.start(NOW))),
            b"path" => assert_repository_is_the_start_of(text),
            b"manifest" => drop(Manifest::parse(json.to_vec().into())),
            b"metrics" => series = read_metrics(text, &series),
            b"selector" => assert_stays_in_namespace(text),
            b"quantity" => drop(parse_millis(text)),
            b"middleware" if Definition::parse(&value).is_ok() => chain.push(Growth::of(&value)),
            b"object" => assert_stays_readable(json),
            _ => {}
        }
    }

    drop(Growth::check(chain.into_iter()));
    for entry in decoder.finish() {
        assert!(is_below_its_directory(&entry.source), "{entry:?}");
        assert!(entry.record.time.duration_since(NOW) < SignedDuration::from_mins(6), "{entry:?}");
    }
});

fn is_below_its_directory(path: &str) -> bool {
    Path::new(path).components().all(|part| matches!(part, Component::Normal(_)))
}

/// RBAC authorizes the name, and the registry gets the path.
fn assert_repository_is_the_start_of(path: &str) {
    let Ok(Route::Repository { name, .. }) = Route::parse(path) else { return };
    assert!(path.starts_with(&format!("/v2/{name}/")), "{path}");
    assert!(is_below_its_directory(&path[1..]) && !path.contains(['%', '?', '#']), "{path}");
}

fn read_metrics(text: &str, earlier: &NodeSeries) -> NodeSeries {
    samples::cpu_lines(text).for_each(drop);
    let series = samples::read(text, Some(earlier));
    for usage in series.node().into_iter().chain(series.container("shop", "web", "main")) {
        assert!(!usage.window.is_zero(), "{usage:?}");
    }
    series
}

fn assert_stays_in_namespace(selector: &str) {
    let rival = Identity { namespace: Some("rival".to_owned()), name: "web".to_owned(), labels: [].into() };
    for filter in [Filter::parse(selector, ""), Filter::parse("", selector)].into_iter().flatten() {
        assert!(!filter.within(Some("shop"), None).matches(&rival), "{selector}");
    }
}

fn assert_stays_readable(json: &[u8]) {
    let filtered = DepthLimit::default().filter(json);
    if serde_json::from_slice::<Value>(json).is_ok() {
        serde_json::from_slice::<Value>(&filtered).unwrap();
    }
}

fn seeds() -> Vec<String> {
    let digest = format!("sha256:{}", Digest::of(b""));
    let blob = json!({ "mediaType": "a", "size": 1, "digest": digest });
    let piece = |tag: &str| {
        let message = format!("{NOW} stdout {tag} text");
        json!({ "time": NOW, "source": "/var/log/pods/shop_web_1/main/0.log", "message": message })
    };
    let metrics = |seconds: u32| {
        let labels = r#"{container="main",namespace="shop",pod="web"}"#;
        json!(format!(
            "container_cpu_usage_seconds_total{labels} {seconds} {seconds}000\n\
             container_start_time_seconds{labels} 1\nnode_memory_working_set_bytes 2e6 {seconds}000\n"
        ))
    };

    let inputs: [&[(&str, Value)]; 8] = [
        &[("log", piece("P")), ("log", piece("F")), ("stored", json!(format!("{NOW} kubelet text")))],
        &[("search", json!({ "since": "2d", "lines": 5 })), ("search", json!({ "since": NOW }))],
        &[
            ("path", json!("/v2/shop/web/manifests/v1")),
            ("path", json!(format!("/v2/shop/web/blobs/{digest}"))),
        ],
        &[
            ("manifest", json!({ "schemaVersion": 2, "config": blob, "layers": [blob] })),
            ("manifest", json!({ "schemaVersion": 2, "manifests": [blob] })),
        ],
        &[("metrics", metrics(20)), ("metrics", metrics(30)), ("quantity", json!("1.5Gi"))],
        &[("selector", json!("app in (a, b),!old")), ("selector", json!("metadata.namespace=rival"))],
        &[
            ("middleware", json!({ "replacePathRegex": { "regex": "^/(a{2,3}|b)*", "replacement": "/$1" } })),
            ("middleware", json!({ "rateLimit": { "average": 1, "period": "1m" } })),
            ("middleware", json!({ "ipAllowList": { "sourceRange": ["10.0.0.0/8"] } })),
        ],
        &[("object", json!({ "items": [{ "a": "[\\\"" }] }))],
    ];
    inputs
        .map(|lines| lines.iter().map(|(reader, value)| format!("{reader} {value}\n")).collect::<String>())
        .to_vec()
}
