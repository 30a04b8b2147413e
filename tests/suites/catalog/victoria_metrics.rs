//! A metric of an app can be queried from `victoria-metrics`.

use serde_json::{Value, json};

use super::{back_up_and_verify, install, shell};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

const APP: &str =
    "echo 'orders_total 42' >/tmp/stats; trap exit TERM; busybox httpd -f -p 8080 -h /tmp & wait";
/// By default, a query does not see the samples of the last 30 seconds.
const QUERY: &str = "api/v1/query?query=orders_total&latency_offset=1s";

pub(super) fn victoria_metrics(world: &TestCluster) {
    let shop = json!({
        "image": SYSTEM_IMAGE,
        "command": ["/bin/sh", "-c", APP],
        "metrics": { "path": "/stats" },
        "envFromSecrets": ["metrics"],
    });
    install(
        world,
        json!({
            "metrics": { "chart": "castrum/victoria-metrics", "values": { "scrapeInterval": "2s" } },
            "shop": { "chart": "castrum/app", "needs": ["metrics"], "values": shop },
        }),
    );
    let query = |credentials: &str| {
        let script =
            format!(r#"busybox wget -qO- "http://{credentials}${{VICTORIA_METRICS_URL#http://}}/{QUERY}""#);
        shell(world, "deployment/shop", &script)
    };

    let series = poll_until(SETTLE_TIMEOUT, "the app's metric", || {
        let body = query("$VICTORIA_METRICS_USER:$VICTORIA_METRICS_PASSWORD@")?;
        let answer: Value = serde_json::from_str(&body).expect("a JSON answer");
        answer.pointer("/data/result/0").cloned().ok_or(body)
    });
    assert_eq!(
        (&series["metric"]["release"], &series["value"][1]),
        (&json!("shop"), &json!("42")),
        "{series}"
    );

    let refusal = query("").expect_err("a query needs the password");
    assert!(refusal.contains("401 Unauthorized"), "{refusal}");

    back_up_and_verify(world, "metrics");
}
