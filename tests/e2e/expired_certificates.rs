//! Certificates of the swarm's own: how long they last, and that they have ended, as after years without power.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use castrum_model::wire::HeardStatus;

use crate::faults::FAKE_TIME;
use crate::world::{World, until, whether};

const SOON: Duration = Duration::from_mins(2);

/// Every engine has a certificate for more than nine years, also the one that founded the swarm.
pub(crate) fn certificates_last(world: &World) {
    let lasts = |node: &String| host(world, LASTS, node).status.success();
    until(SOON, "certificates of the swarm that last", || whether(world.nodes().iter().all(lasts)));
}

/// From now on no engine takes its own.
pub(crate) fn certificates_end(world: &World) {
    // Nobody is about to be given another one then.
    certificates_last(world);
    for node in world.nodes() {
        let ran = host(world, ENDED, node);
        assert!(ran.status.success(), "{ran:?}");
        world.inside(node, "systemctl restart --no-block castrum-docker.service");
    }
    until(SOON, "everybody to say so", || {
        let statuses = world.statuses();
        let says = |node: &String| {
            statuses.get(node).is_some_and(|heard| says_of_its_swarm(heard, "not valid after"))
        };
        whether(world.nodes().iter().all(says))
    });
}

/// Whether a node says something of its part in the swarm with these words in it.
pub(crate) fn says_of_its_swarm(heard: &HeardStatus, words: &str) -> bool {
    let swarm = heard.status.components.get("swarm");
    swarm.and_then(|swarm| swarm.note.as_ref()).is_some_and(|note| note.contains(words))
}

/// Runs a script on this machine in the project folder, with the root of a node as `$1` and what gives programs another time as `$0`.
fn host(world: &World, script: &str, node: &str) -> Output {
    let root = world.root(node);
    let words: [&Path; 2] = [Path::new(FAKE_TIME), &root];
    Command::new("sh")
        .args(["-euc", script])
        .args(words)
        .current_dir(world.dir())
        .output()
        .expect("`sh` starts")
}

const LASTS: &str = "openssl x509 -noout -checkend 284000000 \
    -in $1/var/lib/castrum/docker/swarm/certificates/swarm-node.crt";

/// Puts a certificate that ended long ago in the place of an engine's own, for the same key and member. An engine looks at the
/// time before it asks who has signed.
const ENDED: &str = "
own=$1/var/lib/castrum/docker/swarm/certificates/swarm-node
# What is said beside the key is none of its.
grep -v : $own.key | grep . >node.key
LD_PRELOAD=$0 FAKETIME=-200d openssl x509 -in $own.crt -signkey node.key -days 90 -out ended.crt
cat ended.crt >$own.crt
";
