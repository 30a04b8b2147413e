//! `castrum/valkey`: a key survives the loss of the pod.

use serde_json::json;

use super::{install, kill_pod, secret_value, shell};
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

pub(super) fn valkey(world: &TestCluster) {
    install(world, json!({ "cache": { "chart": "castrum/valkey" } }));
    let cli = |args: &str| {
        let script = format!("unset REDISCLI_AUTH; valkey-cli -t 5 {args}");
        poll_until(SETTLE_TIMEOUT, "the Service to answer", || shell(world, "cache-0", &script))
    };
    let url = secret_value(world, "cache", "REDIS_URL");
    assert_eq!(cli(&format!("-u {url} set color blue")), "OK");
    kill_pod(world, "cache-0");
    assert_eq!(cli(&format!("-u {url} get color")), "blue");
    assert!(cli("-h cache get color").starts_with("NOAUTH"));
}
