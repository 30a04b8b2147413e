//! Implements the `Provider` trait for existing hosts. `ensure` claims a host, and `remove` releases it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_model::network::{ContainerRange, Port};
use castrum_model::preflight::{CONFLICTS_SCRIPT, Conflict};
use castrum_model::resource::ExistingMachine;
use castrum_model::settings::SettingProblem;
use castrum_provider::{
    Capabilities, Change, EnsureRequest, EnsureResponse, Failure, FailureClass, MachineSpec, Observation,
    ObservedMachine, ObservedResource, PowerState, Provider, RemoveOutcome, ResourceSpec, Validation,
    ValidationRequest, now,
};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};

use crate::machine::{ScriptOutput, SshOptions, run_script};
use crate::owner::{Owner, OwnerLabel};

const OBSERVE: &str = include_str!("scripts/read-owner.sh");
static CHECK: LazyLock<String> =
    LazyLock::new(|| [CONFLICTS_SCRIPT, include_str!("scripts/check.sh")].concat());
const CLAIM: &str = include_str!("scripts/claim.sh");
const RELEASE: &str = include_str!("scripts/release.sh");

/// The machines of one site of one cluster.
#[derive(Debug)]
pub struct SshProvider {
    cluster: ClusterId,
    machines: BTreeMap<ResourcePath, ExistingMachine>,
    /// Hosts that were removed from the blueprint and may still need to be released.
    former: BTreeMap<ResourcePath, ExistingMachine>,
    /// Hosts that are already nodes. Preflight ignores them while they are unreachable.
    enrolled: BTreeSet<ResourcePath>,
    listening: BTreeMap<ResourcePath, BTreeSet<Port>>,
    conflicts: BTreeMap<ResourcePath, Vec<Conflict>>,
    container_ranges: Vec<ContainerRange>,
    options: SshOptions,
}

/// Checks the settings of an `ssh` site. The provider has none.
pub fn validate(request: &ValidationRequest) -> Validation {
    let hint = "remove it; set connection options under `machines` or in `~/.ssh/config` (`ProxyJump` for a bastion)";
    let unknown = SettingProblem::unknown("provider `ssh`", &request.settings, &[]).into_iter();
    let problems = unknown.map(|problem| SettingProblem { hint: Some(hint.to_owned()), ..problem }).collect();
    Validation { problems, default_pool: None }
}

/// The machines that `resources` declare in `site`.
pub fn machines_of(
    resources: &BTreeMap<ResourcePath, ResourceSpec>,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    let in_site = resources.iter().filter(|(path, _)| path.site == *site);
    in_site.filter_map(|(path, spec)| Some((path.clone(), existing(spec)?.1.clone()))).collect()
}

fn existing(spec: &ResourceSpec) -> Option<(&MachineSpec, &ExistingMachine)> {
    match spec {
        ResourceSpec::Machine(machine) => Some((machine, machine.existing.as_ref()?)),
        _ => None,
    }
}

impl SshProvider {
    /// Creates the provider for the site of `cluster` that consists of `machines`. Does not connect yet.
    pub fn new(
        cluster: ClusterId,
        machines: BTreeMap<ResourcePath, ExistingMachine>,
        options: SshOptions,
    ) -> Self {
        let (former, enrolled, listening) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        Self {
            cluster,
            machines,
            former,
            enrolled,
            listening,
            conflicts: BTreeMap::new(),
            container_ranges: Vec::new(),
            options,
        }
    }

    /// Sets the hosts that were removed from the blueprint. They are only observed and released.
    #[must_use]
    pub fn former(self, former: BTreeMap<ResourcePath, ExistingMachine>) -> Self {
        Self { former, ..self }
    }

    /// Sets the hosts that are already nodes. `preflight` ignores them while they are unreachable.
    #[must_use]
    pub fn enrolled(self, known: BTreeSet<ResourcePath>) -> Self {
        Self { enrolled: known, ..self }
    }

    /// Sets the ports that nodes will listen on. `preflight` requires them to be free.
    #[must_use]
    pub fn listening(self, listening: BTreeMap<ResourcePath, BTreeSet<Port>>) -> Self {
        Self { listening, ..self }
    }

    /// Sets the conflicting software that `preflight` rejects on each host.
    #[must_use]
    pub fn conflicts(self, conflicts: BTreeMap<ResourcePath, Vec<Conflict>>) -> Self {
        Self { conflicts, ..self }
    }

    /// Turns the output of the preflight script on one machine into failures.
    fn findings(&self, path: &ResourcePath, machine: &ExistingMachine, output: &str) -> Vec<Failure> {
        let conflicts = self.conflicts.get(path).into_iter().flatten().filter_map(|conflict| {
            let message = format!("on machine `{}`, {}", machine.address, conflict.found_in(output)?);
            Some(Failure::new(FailureClass::Unsupported, message).with_hint(&conflict.hint))
        });
        let others = output.lines().filter(|line| !line.starts_with("conflict "));
        conflicts.chain(others.map(|line| preflight_failure(machine, line))).collect()
    }

    /// With the stack's container ranges. `preflight` rejects a machine whose address is in one.
    #[must_use]
    pub fn container_ranges(self, container_ranges: Vec<ContainerRange>) -> Self {
        Self { container_ranges, ..self }
    }

    /// The address of a machine that is listed by name is only known after connecting to it.
    fn address_conflict(&self, machine: &ExistingMachine, script_output: &ScriptOutput) -> Option<Failure> {
        let address = script_output.own_address?;
        let range = self.container_ranges.iter().find(|range| range.contains(address))?;
        let message = format!("the address {address} of machine `{}` is in {range}", machine.address);
        Some(Failure::new(FailureClass::Unsupported, message).with_hint(range.hint()))
    }

    /// Reads the owner file of every host, including those removed from the blueprint.
    async fn read_owners(&self) -> Vec<(&ResourcePath, &ExistingMachine, Result<ScriptOutput, Failure>)> {
        self.run_on_all(self.machines.iter().chain(&self.former), OBSERVE, |_| Vec::new()).await
    }

    /// Runs a script on several hosts, with at most `SshOptions::parallel` sessions at once.
    async fn run_on_all<'m>(
        &'m self,
        machines: impl Iterator<Item = (&'m ResourcePath, &'m ExistingMachine)> + Send,
        script: &'static str,
        arguments: impl Fn(&ResourcePath) -> Vec<String> + Sync,
    ) -> Vec<(&'m ResourcePath, &'m ExistingMachine, Result<ScriptOutput, Failure>)> {
        let mut runs: Vec<BoxFuture<'_, _>> = Vec::new();
        for (path, machine) in machines {
            let arguments = arguments(path);
            let run = async move {
                let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
                (path, machine, run_script(&self.options, machine, script, &arguments).await)
            };
            runs.push(run.boxed());
        }
        stream::iter(runs).buffer_unordered(self.options.parallel.max(1)).collect().await
    }

    async fn release(
        &self,
        path: &ResourcePath,
        machine: &ExistingMachine,
    ) -> Result<RemoveOutcome, Failure> {
        let resource = path.to_string();
        let script_output =
            run_script(&self.options, machine, RELEASE, &[self.cluster.as_str(), &resource]).await?;
        match script_output.text.split_once('\n').map(|(done, _)| done) {
            Some("removed") => Ok(RemoveOutcome::Removed),
            // The host has another owner, so this resource does not exist on it.
            Some("absent" | "refused") => Ok(RemoveOutcome::Absent),
            _ => Err(unexpected(machine, &script_output.text)),
        }
    }

    fn not_owned(&self, path: &ResourcePath, machine: &ExistingMachine, label: &OwnerLabel) -> Failure {
        let (whose, hint) = match label {
            OwnerLabel::Claimed(owner) if owner.cluster == self.cluster => (
                format!("is `{}` of this cluster already", owner.resource),
                "run the command again after the host has been released from that node",
            ),
            OwnerLabel::Claimed(owner) => (
                format!("belongs to the cluster {}, as `{}`", owner.cluster, owner.resource),
                "destroy that cluster first",
            ),
            _ => (
                "has an owner label that cannot be read".to_owned(),
                "inspect `/etc/castrum/owner` on the host, and remove the file if the host is unused",
            ),
        };
        let message = format!("machine `{}` cannot become `{path}`: it {whose}", machine.address);
        Failure::new(FailureClass::NotOwned, message).with_hint(hint)
    }
}

#[async_trait]
impl Provider for SshProvider {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            provider: "ssh".to_owned(),
            kinds: vec![ResourceKind::Machine],
            user_data: false,
            power: false,
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let taken_at = now();
        let mut resources = BTreeMap::new();
        for (path, machine, script_output) in self.read_owners().await {
            let found = match script_output {
                Err(failure) if self.former.contains_key(path) => {
                    Some(unreachable_former_host(path, machine, &failure))
                }
                // An unreachable host is reported as existing but not ready, so that the rest of the site
                // stays observed.
                Err(failure) => Some(unreachable_host(path, machine, &failure, taken_at)),
                Ok(script_output) => match OwnerLabel::parse(&script_output.text) {
                    OwnerLabel::Claimed(owner) if owner.cluster == self.cluster => {
                        Some(claimed(machine, owner, script_output.own_address))
                    }
                    _ => None,
                },
            };
            if let Some(found) = found {
                merge(&mut resources, found);
            }
        }
        Observation { resources, unobserved: Vec::new(), identity: None, taken_at }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let Some((_, machine)) = existing(&request.spec) else {
            let message = format!(
                "cannot create `{}`: provider `ssh` only supports hosts that the blueprint lists",
                request.path
            );
            return Err(Failure::new(FailureClass::Unsupported, message)
                .with_hint("list the machines of the group with their addresses"));
        };
        let (path, spec, now) = (request.path.to_string(), request.spec.digest(), now().0.to_string());
        let arguments = [self.cluster.as_str(), &path, spec.as_str(), &now];
        let script_output = run_script(&self.options, machine, CLAIM, &arguments).await?;
        let (done, label) = script_output.text.split_once('\n').unwrap_or((&script_output.text, ""));
        let change = match done {
            "created" => Change::Created,
            "changed" => Change::Changed,
            "unchanged" => Change::Unchanged,
            "refused" => return Err(self.not_owned(&request.path, machine, &OwnerLabel::parse(label))),
            _ => return Err(unexpected(machine, &script_output.text)),
        };
        match OwnerLabel::parse(label) {
            OwnerLabel::Claimed(owner) => {
                Ok(EnsureResponse { change, resource: claimed(machine, owner, script_output.own_address) })
            }
            _ => Err(unexpected(machine, &script_output.text)),
        }
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let former = match self.former.get(path) {
            None => Ok(RemoveOutcome::Absent),
            Some(machine) => self.release(path, machine).await.map_err(|failure| {
                let advice = format!("if the host is permanently gone, run `castrum forget {}`", path.name);
                Failure { message: format!("{}; {advice}", failure.message), ..failure }
            }),
        };
        if matches!(former, Ok(RemoveOutcome::Removed)) {
            return former;
        }
        if let Some(machine) = self.machines.get(path)
            && self.release(path, machine).await? == RemoveOutcome::Removed
        {
            return Ok(RemoveOutcome::Removed);
        }
        // The blueprint may have reordered its hosts, so the label may be on another host.
        for (other, machine, script_output) in self.read_owners().await {
            if other == path {
                continue;
            }
            let label = OwnerLabel::parse(&script_output?.text);
            if matches!(&label, OwnerLabel::Claimed(owner) if owner.cluster == self.cluster && owner.resource == *path)
            {
                return self.release(path, machine).await;
            }
        }
        former
    }

    async fn preflight(&self, _machines: &[castrum_provider::MachineSpec]) -> Vec<Failure> {
        let arguments = |path: &ResourcePath| {
            let ports = self.listening.get(path).into_iter().flatten();
            let ports = ports.map(|port| format!("{}:{}", port.protocol.as_str(), port.number));
            let signs = self.conflicts.get(path).into_iter().flatten().flat_map(|conflict| &conflict.signs);
            std::iter::once(self.cluster.to_string())
                .chain(ports)
                .chain(signs.map(ToString::to_string))
                .collect()
        };
        let checked = self.run_on_all(self.machines.iter(), &CHECK, arguments).await.into_iter();
        checked
            .flat_map(|(path, machine, script_output)| match script_output {
                Err(_) if self.enrolled.contains(path) => Vec::new(),
                Err(failure) => vec![failure],
                Ok(script_output) => {
                    let findings = self.findings(path, machine, &script_output.text).into_iter();
                    findings.chain(self.address_conflict(machine, &script_output)).collect()
                }
            })
            .collect()
    }
}

fn preflight_failure(machine: &ExistingMachine, line: &str) -> Failure {
    if let Some((protocol, number)) = line.strip_prefix("port ").and_then(|port| port.split_once(':')) {
        let message = format!(
            "on machine `{}`, another process already listens on port {number}/{protocol}, which the node needs",
            machine.address
        );
        return Failure::new(FailureClass::Unsupported, message).with_hint(format!(
            "find the process with `ss -lnp 'sport = :{number}'` and stop it, or use another machine"
        ));
    }
    if let Some(path) = line.strip_prefix("file ") {
        let message = format!(
            "on machine `{}`, `{path}` belongs to no cluster, and Castrum would overwrite or delete it",
            machine.address
        );
        return Failure::new(FailureClass::Unsupported, message).with_hint(
            "use another machine, or empty `/opt/castrum`, `/var/lib/castrum` and `/var/log/castrum` and remove all `castrum-*` units",
        );
    }
    let message = format!("machine `{}` lacks {line}, which nodes need", machine.address);
    Failure::new(FailureClass::Unsupported, message).with_hint("use a machine with Debian 12 and systemd")
}

fn unexpected(machine: &ExistingMachine, text: &str) -> Failure {
    let shown: String = text.chars().take(200).collect();
    let message = format!("machine `{}` returned unexpected output: {shown}", machine.address);
    Failure::new(FailureClass::Transient, message)
        .with_hint("make sure that the user's login shell prints nothing on startup")
}

/// Adds a host to `resources`. If two hosts have the same path, keeps the ready one and mentions the other in
/// its note.
fn merge(resources: &mut BTreeMap<ResourcePath, ObservedResource>, found: ObservedResource) {
    match resources.get_mut(&found.path) {
        None => {
            resources.insert(found.path.clone(), found);
        }
        // A host that moved to another node is observed under both paths.
        Some(known) if known.id == found.id => {}
        Some(known) if known.ready || !found.ready => {
            known.note = Some(format!("also found on `{}`", found.id));
        }
        Some(known) => {
            let note = format!("also declared as `{}`", known.id);
            *known = ObservedResource { note: Some(note), ..found };
        }
    }
}

/// The status of an unreachable host that was removed from the blueprint but not released.
fn unreachable_former_host(
    path: &ResourcePath,
    machine: &ExistingMachine,
    failure: &Failure,
) -> ObservedResource {
    let (path, id, note) = (path.clone(), machine.address.clone(), Some(failure.message.clone()));
    ObservedResource { path, id, spec: None, ready: false, note, machine: None }
}

fn claimed(machine: &ExistingMachine, owner: Owner, own: Option<std::net::IpAddr>) -> ObservedResource {
    let reached = machine.address.parse().ok();
    let address = machine.private_address.or(own).or(reached);
    let incarnation = Digest::of(format!("{}\0{}", machine.address, owner.claimed_at.0).as_bytes());
    ObservedResource {
        path: owner.resource,
        id: machine.address.clone(),
        spec: owner.spec,
        ready: true,
        note: None,
        machine: Some(ObservedMachine {
            address,
            public_address: reached.filter(|reached| Some(*reached) != address),
            power: PowerState::On,
            created_at: owner.claimed_at,
            incarnation: incarnation.short().to_owned(),
        }),
    }
}

/// The status of an unreachable declared host. Its owner is unknown, but it must not be reported as absent.
fn unreachable_host(
    path: &ResourcePath,
    machine: &ExistingMachine,
    failure: &Failure,
    taken_at: Timestamp,
) -> ObservedResource {
    let reached = machine.address.parse().ok();
    ObservedResource {
        path: path.clone(),
        id: machine.address.clone(),
        spec: None,
        ready: false,
        note: Some(failure.message.clone()),
        machine: Some(ObservedMachine {
            address: machine.private_address.or(reached),
            public_address: reached.filter(|_| machine.private_address.is_some()),
            power: PowerState::Unknown,
            created_at: taken_at,
            incarnation: String::new(),
        }),
    }
}
