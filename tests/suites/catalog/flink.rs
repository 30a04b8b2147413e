//! A streaming job in `flink` gives the right counts.

use serde_json::json;

use super::{install, shell};
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

/// Counts 1,000 events, one for each second, in windows of 400 seconds.
const JOB: &str = "
SET 'execution.runtime-mode' = 'streaming';
SET 'parallelism.default' = '2';
CREATE TABLE events (n INT, happened AS TO_TIMESTAMP_LTZ(n, 0), WATERMARK FOR happened AS happened)
WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '0', 'fields.n.end' = '999');
SELECT MIN(n) AS first_event, COUNT(*) AS events
FROM TUMBLE(TABLE events, DESCRIPTOR(happened), INTERVAL '400' SECONDS(3))
GROUP BY window_start, window_end;
";

pub(super) fn flink(world: &TestCluster) {
    let values = json!({ "taskManager": { "jvmOptions": ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"] } });
    let app = json!({ "image": SYSTEM_IMAGE, "port": 0 });
    install(
        world,
        json!({
            "flink": { "chart": "castrum/flink", "timeout": "10m", "values": values },
            "client": { "chart": "castrum/app", "needs": ["flink"], "values": app },
            "neighbour": { "chart": "castrum/app", "values": app },
        }),
    );

    let overview = |name: &str| {
        shell(
            world,
            &format!("deployment/{name}"),
            "busybox timeout 4 busybox wget -qO- http://flink:8081/overview",
        )
    };
    poll_until(SETTLE_TIMEOUT, "Flink to admit its client", || overview("client"));
    overview("neighbour").expect_err("another pod of the namespace is not admitted");

    let submit = r#"echo "$0" | /config/flink sql"#;
    let table = world.kubectl(&["exec", "deployment/flink-jobmanager", "--", "sh", "-c", submit, JOB]);
    let mut rows: Vec<_> =
        table.lines().filter(|row| row.starts_with("| +")).map(|row| row.replace(' ', "")).collect();
    rows.sort();
    assert_eq!(rows, ["|+I|0|400|", "|+I|400|400|", "|+I|800|200|"], "{table}");
}
