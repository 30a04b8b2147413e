//! Tests the `hooks` and `cloudInit` of a group.

use crate::world::{APPLY_TIMEOUT, TestCluster};

const AGENT: &str = "agents-1";

const FIELDS: &str = r#"role: agent, count: 1,
      cloudInit: { write_files: [{ path: /etc/from-cloud-init, content: hello }] },
      host: { sysctls: { net.ipv4.tcp_keepalive_time: 601 } },
      hooks: {
        timeout: 30s,
        before: 'if [ -e /veto ]; then echo "vetoed $CASTRUM_CHANGE"; exit 1; fi; echo "before $CASTRUM_COMPONENTS" >>/hooks',
        after: 'echo "after $(cat /proc/sys/net/ipv4/tcp_keepalive_time)" >>/hooks' }"#;

/// Adds hooks and `cloudInit` to the group `agents`, before the cluster is created.
pub fn declare(world: &TestCluster) {
    world.edit("role: agent, count: 1", FIELDS);
}

pub fn hooks_can_veto_a_change_and_a_removal(world: &TestCluster) {
    let fails_with = |expected: &str| {
        let ran = world.apply();
        assert!(
            ran.code != 0 && [&ran.stdout, &ran.stderr].iter().any(|text| text.contains(expected)),
            "{}",
            ran.tail()
        );
        ran
    };
    assert_eq!(world.ssh(AGENT, "cat /etc/from-cloud-init").trim(), "hello");

    world.ssh(AGENT, "sudo sh -c 'rm -f /hooks; touch /veto'");
    world.edit("time: 601", "time: 602");
    let vetoed = fails_with("vetoed update");
    assert!(vetoed.stderr.contains("--retry  "), "the next steps lack `--retry`: {}", vetoed.tail());
    assert_eq!(world.ssh(AGENT, "cat /proc/sys/net/ipv4/tcp_keepalive_time").trim(), "601");

    world.ssh(AGENT, "sudo rm /veto");
    let retried = world.start(&["apply", "--yes", "--retry"]).wait(APPLY_TIMEOUT);
    assert_eq!(retried.code, 0, "{}", retried.tail());
    assert_eq!(world.ssh(AGENT, "cat /hooks").lines().collect::<Vec<_>>(), ["before host", "after 602"]);

    world.ssh(AGENT, "sudo touch /veto");
    world.edit("role: agent, count: 1", "role: agent, count: 0");
    fails_with("vetoed remove");
}
