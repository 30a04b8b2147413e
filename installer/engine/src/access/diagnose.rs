//! Finds out why nodes are unreachable or failing, from the provider's observation and one read-only SSH command.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::network::AGENT_PORT;
use castrum_model::resource::PowerState;
use castrum_planner::backup::{QuorumLoss, RecoveryRefusal, quorum_loss};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::health::{Cause, ClusterHealth, Diagnosis, ObservedApi};
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_project::context::Context;
use castrum_provider::{Failure, FailureClass, NodeEndpoint};
use castrum_reconcile::fleet::RealFleet;
use castrum_reconcile::{endpoints, reach};
use castrum_state::text::{chain, clean};
use castrum_transport::{Limits, SshError};
use futures_util::future::join_all;

use super::fleet::real_fleet;
use super::moved_hosts::{member_address, recorded_address};

const MAX_PROBED_NODES: usize = 5;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// For an agent with only a private address. A login through a master starts after the direct attempt has timed out.
const JUMP_PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const MIN_FREE_KIB: u64 = 100 << 10;
const MAX_CLOCK_SKEW_SECONDS: u64 = 120;

/// Prints `Key=value` lines. A value that cannot be read is empty or missing.
const PROBE: &str = r#"unit=castrum-agent.service
systemctl show --property=LoadState,ActiveState $unit
echo "Time=$(date +%s)"
echo "Addresses=$(hostname -I)"
df -Pk /var/lib/castrum | awk 'NR == 2 { print "FreeKiB=" $4 }'
df -Pi /var/lib/castrum | awk 'NR == 2 && $2 > 0 { print "FreeInodes=" $4 }'
pki=/var/lib/castrum/pki
if [ -s $pki/node.crt ] && ! grep -qs 'END.*PRIVATE KEY-----' $pki/node.key; then echo Key=lost; fi
cat $pki/agent.pem $pki/node.crt 2>/dev/null | openssl x509 -noout -checkend 0 2>/dev/null |
    sed -n 's/.*will expire.*/Certificate=expired/p'
journalctl --unit $unit --since=-10min --lines=200 --output=cat | grep -iE '^ *(warn|error)' | tail -n 1 |
    cut -c1-400 | sed 's/^ */LastError=/'
"#;

fn diagnosis(node: &NodeName, cause: Cause, message: &str, hint: &str) -> Diagnosis {
    Diagnosis { node: node.clone(), cause, message: clean(message), hint: clean(hint) }
}

/// A node to probe, and what is already known about it.
struct Suspect {
    endpoint: NodeEndpoint,
    /// The address by which the other nodes know the node.
    address: IpAddr,
    is_reporting: bool,
}

/// Diagnoses the nodes that do not report, have a failing component, or cannot be reached by their provider. With `only`,
/// diagnoses that node alone. Opens no connection for a healthy or a simulated cluster.
pub async fn diagnose_nodes(
    context: &Context,
    record: &ClusterRecord,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
    only: Option<&NodeName>,
) -> Vec<Diagnosis> {
    let store = context.stack.recoverable_store();
    let loss = store.map(|store| quorum_loss(store, &BTreeSet::new(), desired, observed, now));
    let majority_hint = if matches!(loss, None | Some(Err(RecoveryRefusal::NoSurvivor))) {
        "no majority of the masters is left; run `castrum backup restore` to create new ones from a backup"
    } else {
        "no majority of the masters is left; run `castrum etcd recover` to continue from a surviving one"
    };

    let mut found = Vec::new();
    let mut suspects = Vec::new();
    let health = ClusterHealth::new(desired, observed, &ObservedApi::Skipped, now);
    for (name, node) in desired.nodes.iter().filter(|(name, _)| only.is_none_or(|only| only == *name)) {
        let is_reporting = !health.nodes[name].is_down();
        let is_failing = !is_reporting || health.nodes[name].has_failing_component();
        let has_joined = observed.heartbeat(name).is_some() || member_address(record, name).is_some();

        let mut add = |cause, message: &str, hint| found.push(diagnosis(name, cause, message, hint));
        match observed.machine(&node.machine).map(|machine| machine.power) {
            None if has_joined && is_gone(node, observed) => {
                let hint = if node.role == Role::Master && is_quorum_gone(record, desired, observed) {
                    majority_hint
                } else {
                    "run `castrum apply` to create it again"
                };
                add(Cause::MachineGone, "the provider no longer lists its machine", hint);
            }
            Some(PowerState::Off) => {
                add(Cause::MachineOff, "its machine is powered off", "run `castrum apply` to start it");
            }
            Some(PowerState::Paused) => {
                add(Cause::MachineOff, "its machine is paused", "resume it at its provider");
            }
            Some(power) if is_failing || power == PowerState::Unknown => {
                if let Some(endpoint) = reach(name, node, desired, observed) {
                    let address = member_address(record, name)
                        .or_else(|| recorded_address(record, &endpoint.site, name))
                        .unwrap_or(endpoint.peer.address);
                    suspects.push(Suspect { endpoint, address, is_reporting });
                } else if desired.is_existing_host(node)
                    && let Some(note) = &observed.resources[&node.machine].note
                {
                    // A host that is listed by name has no IP address to probe until one is recorded.
                    let hint = "check that `ssh` logs in to the host and that `sudo` needs no password; if the host has a \
                                new name or address, edit its `address` in the blueprint";
                    add(Cause::SshFailed, &ssh_failed(note, is_reporting), hint);
                }
            }
            _ => {}
        }
    }
    if suspects.is_empty() {
        return found;
    }

    // The caller has already reported a missing or locked keyring.
    let Ok(trust) = context.trust(&record.pins.cluster_id) else { return found };
    let (Ok(fleet), Ok(keys)) = (real_fleet(context, record, &trust), trust.keys()) else { return found };
    fleet.remember(&endpoints(desired, observed));

    // Silent masters come first, because the other nodes report through them.
    suspects.sort_by_key(|suspect| (suspect.is_reporting, suspect.endpoint.role != Role::Master));
    let (probed, skipped) = suspects.split_at(suspects.len().min(MAX_PROBED_NODES));
    let outputs = join_all(probed.iter().map(|suspect| probe(&fleet, &suspect.endpoint))).await;

    for (suspect, output) in probed.iter().zip(outputs) {
        let is_expired =
            keys.nodes.get(&suspect.endpoint.peer.name).is_some_and(|certificate| certificate.expires <= now);
        match output {
            Ok(facts) => found.extend(suspect.interpret(&facts, is_expired, castrum_provider::now())),
            Err(failure) => found.push(suspect.ssh_failure(&context.blueprint, failure)),
        }
    }

    if let Some(loss) = &loss {
        for diagnosis in &mut found {
            suggest_recovery(diagnosis, loss);
        }
    }

    found.extend(skipped.iter().filter(|suspect| !suspect.is_reporting).map(|suspect| {
        let name = &suspect.endpoint.peer.name;
        let message = format!("not examined, because at most {MAX_PROBED_NODES} nodes are examined at once");
        diagnosis(name, Cause::NotProbed, &message, &format!("run `castrum status --node {name}`"))
    }));
    found
}

/// Corrects the hint for a master of a store without quorum, which cannot replace a member.
fn suggest_recovery(diagnosis: &mut Diagnosis, loss: &Result<QuorumLoss, RecoveryRefusal>) {
    let Diagnosis { node, cause, hint, .. } = diagnosis;
    match (*cause, loss) {
        (Cause::SshFailed, Err(RecoveryRefusal::Unconfirmed { nodes })) if nodes.contains(&*node) => {
            hint.push_str("; etcd has no quorum, so if the machine is lost, run `castrum etcd recover`");
        }
        (Cause::AddressChanged, Ok(loss))
            if loss.is_due_to_new_addresses() && loss.moved.contains_key(&*node) =>
        {
            "give the masters their old addresses, or run `castrum etcd recover` to keep the new ones"
                .clone_into(hint);
        }
        _ => {}
    }
}

fn is_gone(node: &DesiredNode, observed: &Observed) -> bool {
    observed.machine(&node.machine).is_none() && observed.observation_failure(&node.machine).is_none()
}

/// Whether at least half of the masters that have joined have lost their machines.
fn is_quorum_gone(record: &ClusterRecord, desired: &Desired, observed: &Observed) -> bool {
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let members: Vec<_> = masters.filter(|(name, _)| member_address(record, name).is_some()).collect();
    let gone = members.iter().filter(|(_, node)| is_gone(node, observed)).count();
    gone > 0 && 2 * gone >= members.len()
}

fn ssh_failed(error: &str, is_reporting: bool) -> String {
    let prefix = if is_reporting { "its node agent still reports, but " } else { "" };
    format!("{prefix}SSH failed: {error}")
}

async fn probe(fleet: &RealFleet, endpoint: &NodeEndpoint) -> Result<String, Failure> {
    let may_need_jump = endpoint.role != Role::Master
        && endpoint.existing.is_none()
        && endpoint.address == endpoint.peer.address;
    let time_limit = if may_need_jump { JUMP_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
    let failed = |error: SshError| Failure { hint: error.hint(), ..Failure::invalid(chain(&error)) };
    let run = async {
        let session = fleet.session(endpoint).await?;
        let command = session.as_root("sh -s").map_err(failed)?;
        let output = session.check(&command, PROBE, &Limits::time_limit(time_limit)).await.map_err(failed)?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    tokio::time::timeout(time_limit, run).await.unwrap_or_else(|_| {
        let message = format!("{} did not respond within {} seconds", endpoint.address, time_limit.as_secs());
        Err(Failure::transient(message)
            .with_hint("check that the machine is running, and that no firewall drops the packets"))
    })
}

impl Suspect {
    fn ssh_failure(&self, blueprint: &Blueprint, failure: Failure) -> Diagnosis {
        let mut hint = failure.hint.unwrap_or_else(|| "check the machine on its console".to_owned());
        if self.endpoint.existing.is_some() && failure.class == FailureClass::Transient {
            hint.push_str("; if the host has a new IP address, edit its `address` in the blueprint and run `castrum apply`");
        }
        let site = &self.endpoint.site;
        let has_firewall = blueprint.sites.get(site).is_some_and(|site| site.settings.contains_key("admin"));
        if has_firewall && failure.class == FailureClass::Transient {
            hint = format!(
                "{hint}; `sites.{site}.settings.admin` must have the address from which the cloud sees you connect"
            );
        }
        let message = ssh_failed(&failure.message, self.is_reporting);
        diagnosis(&self.endpoint.peer.name, Cause::SshFailed, &message, &hint)
    }

    /// Turns the output of [`PROBE`] into causes. A node that does not report always gets at least one.
    fn interpret(&self, facts: &str, is_expired: bool, now: Timestamp) -> Vec<Diagnosis> {
        let name = &self.endpoint.peer.name;
        let address = self.address;
        let fact = |key: &str| {
            facts.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or("").trim()
        };
        let number = |key: &str| fact(key).parse::<u64>().ok();

        let mut found = Vec::new();
        let mut add = |cause, message: &str, hint: &str| found.push(diagnosis(name, cause, message, hint));

        let addresses = fact("Addresses");
        if !addresses.is_empty() && !addresses.split(' ').any(|own| own.parse() == Ok(address)) {
            let edit = if self.endpoint.existing.is_some() {
                "update any IP address of the host in the blueprint and "
            } else {
                ""
            };
            let message = format!("it no longer has its address {address}; it has {addresses}");
            let hint = format!("give it {address} again, or {edit}run `castrum node replace {name}`");
            add(Cause::AddressChanged, &message, &hint);
        }

        if number("FreeKiB").is_some_and(|free| free < MIN_FREE_KIB) || number("FreeInodes") == Some(0) {
            let hint = format!(
                "free some space or inodes; see `castrum node ssh {name} -- sudo du -xh -d3 -t100M /var`"
            );
            add(Cause::DiskFull, "the file system of `/var/lib/castrum` is full", &hint);
        }

        let skew = number("Time").map_or(0, |time| time.abs_diff(now.0 / 1000));
        if skew > MAX_CLOCK_SKEW_SECONDS {
            let message = format!("its clock differs from this machine's by {skew} seconds");
            let hint = "check `timedatectl` on both; certificates are rejected outside their validity period";
            add(Cause::ClockWrong, &message, hint);
        }

        if fact("Key") == "lost" {
            let message = "its private key `/var/lib/castrum/pki/node.key` is missing or truncated";
            add(Cause::KeyLost, message, &format!("restore the file, or run `castrum node replace {name}`"));
            return found;
        }
        if self.is_reporting {
            return found;
        }
        // The keyring knows only the newest certificate, which the node may never have received.
        if is_expired || fact("Certificate") == "expired" {
            add(Cause::CertificateExpired, "its certificate has expired", "run `castrum apply` to renew it");
        }

        let last_error = match fact("LastError") {
            "" => String::new(),
            line => format!("; its last error: {line}"),
        };
        match (fact("LoadState"), fact("ActiveState")) {
            ("not-found", _) => {
                let hint = "run `castrum apply`; on a new machine, check `cloud-init status --long`";
                add(Cause::AgentStopped, "`castrum-agent` is not installed", hint);
            }
            (_, "inactive" | "deactivating") => {
                let hint = format!("run `castrum node ssh {name} -- sudo systemctl start castrum-agent`");
                add(Cause::AgentStopped, "`castrum-agent` is stopped", &hint);
            }
            (_, "failed" | "activating") => {
                let hint = format!("read its log with `castrum node logs {name} agent`");
                add(Cause::AgentCrashing, &format!("`castrum-agent` keeps crashing{last_error}"), &hint);
            }
            _ => {}
        }

        if found.is_empty() {
            let message = format!(
                "SSH works, but no reachable master has a recent status from `castrum-agent`{last_error}"
            );
            let hint = format!(
                "check that the masters are up, and that the node and this machine reach them on TCP port {AGENT_PORT}"
            );
            found.push(diagnosis(name, Cause::MastersUnreachable, &message, &hint));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::manifest::Peer;

    use super::*;

    const HEALTHY: &str =
        "LoadState=loaded\nActiveState=active\nTime=1000\nAddresses=192.0.2.1 172.26.0.1 \nFreeKiB=900000\n";

    fn interpret(facts: &str, is_reporting: bool, is_expired: bool) -> Vec<Diagnosis> {
        let address = "192.0.2.1".parse().unwrap();
        let peer = Peer::new("agents-1".parse().unwrap(), address);
        let endpoint =
            NodeEndpoint { peer, role: Role::Agent, site: "here".parse().unwrap(), address, existing: None };
        Suspect { endpoint, address, is_reporting }.interpret(facts, is_expired, Timestamp(1_000_000))
    }

    #[test]
    fn each_fault_on_a_silent_node_is_reported_as_its_only_cause() {
        for (fault, cause, text) in [
            ("Addresses=192.0.2.10", Cause::AddressChanged, "192.0.2.1; it has 192.0.2.10"),
            ("FreeKiB=12", Cause::DiskFull, "is full"),
            ("FreeInodes=0", Cause::DiskFull, "is full"),
            ("Time=4600", Cause::ClockWrong, "by 3600 seconds"),
            ("Certificate=expired", Cause::CertificateExpired, "has expired"),
            ("Key=lost\nActiveState=activating", Cause::KeyLost, "node.key"),
            ("LoadState=not-found", Cause::AgentStopped, "not installed"),
            ("ActiveState=inactive", Cause::AgentStopped, "is stopped"),
            (
                "ActiveState=activating\nLastError=error: \u{1b}bad",
                Cause::AgentCrashing,
                "error: \u{fffd}bad",
            ),
            ("LastError=WARN no route to host", Cause::MastersUnreachable, "no route to host"),
        ] {
            let found = interpret(&format!("{fault}\n{HEALTHY}"), false, false);
            assert!(
                matches!(&found[..], [one] if one.cause == cause && one.message.contains(text)),
                "{found:?}"
            );
        }
        assert_eq!(interpret(HEALTHY, false, true)[0].cause, Cause::CertificateExpired);
    }

    #[test]
    fn reporting_node_without_a_fault_has_no_diagnosis() {
        assert_eq!(interpret(HEALTHY, true, false), []);
    }
}
