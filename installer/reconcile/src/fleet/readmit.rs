//! Re-enrolls a node over SSH after the keyring that it joined with was lost.
//!
//! ```text
//! upload the agent ──▶ stage boot.json, token ──▶ prepare, admit, accept ──▶ SSH key ──▶ stop, switch identity, start
//! ```
//!
//! The node keeps running with its old identity until the last step. That step is a single command, so it
//! completes even if the connection drops. The node's manifest, and on masters those of other nodes, are
//! re-signed unchanged. Only a manifest that a node reported over its own SSH session is re-signed for that
//! node.

use std::collections::BTreeMap;

use castrum_model::boot::{AGENT_FILE, BOOT_FILE, LOGIN_USER, REENROLL_DIR, ResignedManifests, TOKEN_FILE};
use castrum_model::manifest::SignedManifest;
use castrum_model::names::{NodeName, Role};
use castrum_provider::{Enrollment, Failure};

use super::enroll::EnrollSession;
use super::shared::{FleetShared, RecoveredNode, lock};
use crate::failure::denied;

pub(super) async fn readmit(shared: &FleetShared, enrollment: &Enrollment) -> Result<(), Failure> {
    let all = lock(&shared.recovered).clone();
    let name = &enrollment.endpoint.peer.name;
    let recovered =
        all.get(name).ok_or_else(|| Failure::invalid(format!("no state was recovered from {name}")))?;
    let node = EnrollSession::open(shared, enrollment).await?;
    node.install_agent().await?;
    stage(&node, recovered.incarnation).await?;
    node.admit(&format!("--root {REENROLL_DIR} ")).await?;
    if enrollment.endpoint.existing.is_none() {
        replace_login_key(&node).await?;
    }
    switch_identity(&node, resign_manifests(&node, recovered, &all)?).await
}

/// Writes the token and boot config for the new identity to a staging root directory.
async fn stage(node: &EnrollSession<'_>, incarnation: u64) -> Result<(), Failure> {
    let name = &node.enrollment.endpoint.peer.name;
    let (token, record) = node.shared.options.trust.offer_for_recovery(name, incarnation).map_err(denied)?;
    let boot_config = node.boot_config(&record);
    // The join request includes the machine's host keys, which the agent finds through this symlink.
    node.run(&format!("mkdir -p {REENROLL_DIR} && ln -sfn /etc {REENROLL_DIR}/etc"), "").await?;
    node.write_file(&format!("{REENROLL_DIR}{TOKEN_FILE}"), 600, token.expose().as_str()).await?;
    node.write_file(&format!("{REENROLL_DIR}{BOOT_FILE}"), 600, &boot_config).await
}

/// Replaces the lost keyring's SSH key with the new one in `authorized_keys`.
async fn replace_login_key(node: &EnrollSession<'_>) -> Result<(), Failure> {
    let script = format!(
        "set -e; umask 077; home=$(getent passwd {LOGIN_USER} | cut -d: -f6); keys=$home/.ssh/authorized_keys; \
         mkdir -p $home/.ssh; touch $keys; {{ grep -v ' castrum-{}$' $keys || true; cat; }} > $keys.new; \
         chown -R {LOGIN_USER}: $home/.ssh; mv -f $keys.new $keys",
        node.shared.options.cluster
    );
    node.run(&script, format!("{}\n", node.shared.options.trust.logins().join("\n"))).await.map(drop)
}

/// Re-signs the node's own manifest and, for a master, the manifests that it serves to other nodes.
fn resign_manifests(
    node: &EnrollSession<'_>,
    recovered: &RecoveredNode,
    all: &BTreeMap<NodeName, RecoveredNode>,
) -> Result<ResignedManifests, Failure> {
    let sign = |manifests: Vec<SignedManifest>| node.shared.options.trust.re_sign(&manifests).map_err(denied);
    let relayed = match node.enrollment.endpoint.role {
        Role::Master => all.values().filter_map(|recovered| recovered.manifest.clone()).collect(),
        Role::Agent | Role::PublicAgent => Vec::new(),
    };
    Ok(ResignedManifests {
        current: sign(recovered.manifest.iter().cloned().collect())?.pop(),
        relayed: sign(relayed)?,
    })
}

async fn switch_identity(node: &EnrollSession<'_>, manifests: ResignedManifests) -> Result<(), Failure> {
    let text = serde_json::to_string(&manifests)
        .map_err(|error| Failure::invalid(format!("failed to serialize the re-signed manifests: {error}")))?;
    // Save the whole input before stopping the agent, and restart the agent even if the switch fails.
    let script = format!(
        "umask 077; cat > {REENROLL_DIR}/handover && systemctl stop castrum-agent.service && \
         {{ {AGENT_FILE} join recover < {REENROLL_DIR}/handover; done=$?; systemctl start --no-block castrum-agent.service; exit $done; }}"
    );
    node.run(&script, text).await.map(drop)
}
