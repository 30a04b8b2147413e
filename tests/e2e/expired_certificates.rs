//! Helpers that check the lifetime of the swarm's own certificates and expire them, as after years without
//! power.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use castrum_model::wire::ReceivedStatus;

use crate::faults::FAKE_TIME;
use crate::world::{TestCluster, ok_if, poll_until};

const TIMEOUT: Duration = Duration::from_mins(2);

/// Waits until every Docker engine, including the bootstrap node's, has a certificate valid for nine more
/// years.
pub(crate) fn await_long_lived_swarm_certificates(world: &TestCluster) {
    let lasts = |node: &String| run_on_host(world, CHECK_VALIDITY, node).status.success();
    poll_until(TIMEOUT, "long-lived swarm certificates", || ok_if(world.nodes().iter().all(lasts)));
}

/// Replaces every Docker engine's swarm certificate with an expired one.
pub(crate) fn expire_swarm_certificates(world: &TestCluster) {
    // Waits first, so that no pending renewal overwrites the expired certificate.
    await_long_lived_swarm_certificates(world);
    for node in world.nodes() {
        let ran = run_on_host(world, EXPIRE_CERTIFICATE, node);
        assert!(ran.status.success(), "{ran:?}");
        world.exec(node, "systemctl restart --no-block castrum-docker.service");
    }
    poll_until(TIMEOUT, "every node to report an expired certificate", || {
        let statuses = world.statuses();
        let reports_expiry = |node: &String| {
            statuses.get(node).is_some_and(|heartbeat| swarm_note_contains(heartbeat, "not valid after"))
        };
        ok_if(world.nodes().iter().all(reports_expiry))
    });
}

/// Whether the note of the node's `swarm` component contains `text`.
pub(crate) fn swarm_note_contains(heartbeat: &ReceivedStatus, text: &str) -> bool {
    let swarm = heartbeat.status.components.get("swarm");
    swarm.and_then(|swarm| swarm.note.as_ref()).is_some_and(|note| note.contains(text))
}

/// Runs a script on the host in the project directory. `$0` is the path of libfaketime, and `$1` is the
/// node's root directory.
fn run_on_host(world: &TestCluster, script: &str, node: &str) -> Output {
    let root = world.root(node);
    let args: [&Path; 2] = [Path::new(FAKE_TIME), &root];
    Command::new("sh")
        .args(["-euc", script])
        .args(args)
        .current_dir(world.dir())
        .output()
        .expect("`sh` starts")
}

const CHECK_VALIDITY: &str = "openssl x509 -noout -checkend 284000000 \
    -in $1/var/lib/castrum/docker/swarm/certificates/swarm-node.crt";

/// Replaces a Docker engine's certificate with an expired, self-signed one for the same key and member.
/// Docker checks expiry before the signature.
const EXPIRE_CERTIFICATE: &str = "
own=$1/var/lib/castrum/docker/swarm/certificates/swarm-node
# Strip the PEM headers, which OpenSSL cannot parse.
grep -v : $own.key | grep . >node.key
LD_PRELOAD=$0 FAKETIME=-200d openssl x509 -in $own.crt -signkey node.key -days 90 -out expired.crt
cat expired.crt >$own.crt
";
