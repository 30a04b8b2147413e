//! Implements the `Provider` trait for existing hosts. `ensure` claims a host, and `remove` releases it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, Timestamp};
use castrum_model::network::{ContainerRange, Ipv4Net, Port};
use castrum_model::os::Architecture;
use castrum_model::preflight::{PreflightCategory, Requirements};
use castrum_model::resource::{ExistingMachine, FirewallRule};
use castrum_provider::{
    Capabilities, Change, EnsureRequest, EnsureResponse, Failure, MachineSpec, Observation, ObservedMachine,
    ObservedResource, PowerState, Provider, RemoveOutcome, ResourceSpec, SettingsSchema, Validation,
    ValidationRequest, now, resource_status, settings,
};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use schemars::JsonSchema;

use crate::machine::{ScriptOutput, SshOptions, run_script};
use crate::owner::Owner;

const OBSERVE: &str = include_str!("scripts/read-owner.sh");
const CLAIM: &str = concat!(include_str!("scripts/layout.sh"), include_str!("scripts/claim.sh"));
const RELEASE: &str = concat!(include_str!("scripts/layout.sh"), include_str!("scripts/release.sh"));

/// The provider for the existing hosts of one site.
#[derive(Debug)]
pub struct SshProvider {
    pub cluster: ClusterId,
    pub hosts: ExistingHosts,
    pub options: SshOptions,
}

/// A site's existing hosts (machines that the user provides), and what `preflight` requires of them.
#[derive(Debug, Default)]
pub struct ExistingHosts {
    /// The hosts that the blueprint declares.
    pub machines: BTreeMap<ResourcePath, ExistingMachine>,
    /// Hosts that were removed from the blueprint. They are only observed and released.
    pub former: BTreeMap<ResourcePath, ExistingMachine>,
    /// Hosts that are already nodes. `preflight` reports no error if it cannot log in to one of them.
    pub enrolled: BTreeSet<ResourcePath>,
    /// The recorded node addresses. `observe` reports them for hosts that still have them, and for unreachable hosts.
    pub last_addresses: BTreeMap<ResourcePath, IpAddr>,
    /// The ports that components will listen on, which must be free.
    pub listening: BTreeMap<ResourcePath, BTreeSet<Port>>,
    /// The requirements that each host must meet before it is claimed.
    pub requirements: BTreeMap<ResourcePath, Requirements>,
    /// The IP ranges that containers use, which must not overlap a host's addresses or routes.
    pub container_ranges: Vec<ContainerRange>,
    /// The networks of the nodes of all sites, as far as the blueprint determines them.
    pub node_ranges: Vec<Ipv4Net>,
    /// The site's `admin` setting.
    pub admin_ranges: Vec<Ipv4Net>,
    /// The inbound traffic that each host's firewall must allow.
    pub firewall_rules: BTreeMap<ResourcePath, Vec<FirewallRule>>,
    /// The blueprint's `preflight.ignore`.
    pub ignored: BTreeSet<PreflightCategory>,
}

/// Set connection options under `machines` or in `~/.ssh/config`, and a jump host as the site's `bastion`.
#[derive(JsonSchema)]
#[schemars(deny_unknown_fields)]
struct SiteSettings {
    /// The IPv4 and IPv6 ranges from which operators reach the Kubernetes API and the other `admin` ports without SSH.
    #[schemars(rename = "admin")]
    _admin: Option<Vec<String>>,
}

/// Returns the schema of an `ssh` site's settings.
pub fn validate(_: &ValidationRequest) -> Validation {
    let site = Some(settings::schema::<SiteSettings>());
    Validation { schema: SettingsSchema { site, ..SettingsSchema::default() }, ..Validation::default() }
}

impl SshProvider {
    /// Reads the owner file of every host, including those removed from the blueprint.
    async fn read_owners(&self) -> Vec<(&ResourcePath, &ExistingMachine, Result<ScriptOutput, Failure>)> {
        self.run_on_all(self.hosts.machines.iter().chain(&self.hosts.former), OBSERVE, |_| Vec::new()).await
    }

    /// Runs a script on several hosts, on at most `SshOptions::parallel` at once.
    pub(crate) async fn run_on_all<'m>(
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
        let output = run_script(&self.options, machine, RELEASE, &[self.cluster.as_str(), &resource]).await?;
        match output.text.split_once('\n').map(|(outcome, _)| outcome) {
            Some("removed") => Ok(RemoveOutcome::Removed),
            // `refused`: another cluster or node has claimed the host, so this resource is absent.
            Some("absent" | "refused") => Ok(RemoveOutcome::Absent),
            _ => Err(unexpected(machine, &output.text)),
        }
    }

    /// The failure for a host that is already claimed. `owner` is `None` if its owner file is invalid.
    pub(crate) fn not_owned(
        &self,
        path: &ResourcePath,
        machine: &ExistingMachine,
        owner: Option<Owner>,
    ) -> Failure {
        let (reason, hint) = match owner {
            Some(owner) if owner.cluster == self.cluster => (
                format!("is already claimed by this cluster as `{}`", owner.resource),
                "run the command again after the host has been released from that node",
            ),
            Some(owner) => (
                format!("belongs to the cluster {}, as `{}`", owner.cluster, owner.resource),
                "use another machine, or release this one: remove it from that cluster's blueprint and run `castrum apply` there",
            ),
            None => (
                "has an owner file that cannot be parsed".to_owned(),
                "inspect `/etc/castrum/owner` on the host, and remove the file if the host is unused",
            ),
        };
        let message = format!("machine `{}` cannot become `{path}`: it {reason}", machine.address);
        Failure::not_owned(message).with_hint(hint)
    }

    /// Parses the output of the read-owner script. Returns `None` unless this cluster owns the host.
    pub(crate) fn own_claim(&self, output: &ScriptOutput) -> Option<Owner> {
        Owner::parse(&output.text).filter(|owner| owner.cluster == self.cluster)
    }

    /// The node address of a host without a `privateAddress`. Only a host that carries a node's claim keeps that node's address.
    pub(crate) fn own_address(&self, machine: &ExistingMachine, output: &ScriptOutput) -> Option<IpAddr> {
        let recorded =
            self.own_claim(output).and_then(|owner| self.hosts.last_addresses.get(&owner.resource));
        output.addresses.node_address(machine, recorded.copied())
    }

    fn claimed(&self, machine: &ExistingMachine, owner: Owner, output: &ScriptOutput) -> ObservedResource {
        let (address, public_address) = addresses(machine, self.own_address(machine, output));
        let incarnation = Digest::of(format!("{}\0{}", machine.address, owner.claimed_at.0).as_bytes());
        ObservedResource {
            machine: Some(ObservedMachine {
                address,
                public_address,
                power: PowerState::On,
                created_at: owner.claimed_at,
                incarnation: incarnation.short().to_owned(),
                instance: None,
            }),
            ..resource_status(owner.resource, machine.id(), owner.spec, None)
        }
    }
}

#[async_trait]
impl Provider for SshProvider {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            provider: "ssh".to_owned(),
            architectures: Architecture::ALL.into(),
            kinds: vec![ResourceKind::Machine],
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let taken_at = now();

        // Root on a host can write any node into its owner file, so the host that is listed for a node comes first.
        let mut answers = self.read_owners().await;
        answers.sort_by_key(|(path, _, output)| {
            let claim = output.as_ref().ok().and_then(|output| self.own_claim(output));
            claim.is_some_and(|owner| owner.resource != **path)
        });

        let mut resources = BTreeMap::new();
        for (path, machine, output) in answers {
            let last_address = self.hosts.last_addresses.get(path).copied();
            let unreachable = |failure| unreachable_host(path, machine, last_address, failure, taken_at);
            let found = match output {
                Ok(output) => match self.own_claim(&output) {
                    Some(owner) => self.claimed(machine, owner, &output),
                    None => continue,
                },
                Err(failure) if self.hosts.former.contains_key(path) => {
                    ObservedResource { machine: None, ..unreachable(failure) }
                }
                Err(failure) => unreachable(failure),
            };
            merge(&mut resources, found);
        }
        Observation { resources, unobserved: Vec::new(), identity: None, taken_at }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let existing = match &request.spec {
            ResourceSpec::Machine(spec) => spec.existing.as_ref(),
            _ => None,
        };
        let Some(machine) = existing else {
            let message = format!(
                "cannot create `{}`: provider `ssh` only supports hosts that the blueprint lists",
                request.path
            );
            return Err(Failure::unsupported(message)
                .with_hint("list the machines of the group with their addresses"));
        };

        let path = request.path.to_string();
        let spec = request.spec.digest();
        let now = now().0.to_string();
        let arguments = [self.cluster.as_str(), &path, spec.as_str(), &now];
        let output = run_script(&self.options, machine, CLAIM, &arguments).await?;

        let (outcome, owner_file) = output.text.split_once('\n').unwrap_or((&output.text, ""));
        let change = match outcome {
            "created" => Change::Created,
            "changed" => Change::Changed,
            "unchanged" => Change::Unchanged,
            "refused" => return Err(self.not_owned(&request.path, machine, Owner::parse(owner_file))),
            _ => return Err(unexpected(machine, &output.text)),
        };
        let owner = Owner::parse(owner_file).ok_or_else(|| unexpected(machine, &output.text))?;
        Ok(EnsureResponse { change, resource: self.claimed(machine, owner, &output) })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let former = match self.hosts.former.get(path) {
            None => Ok(RemoveOutcome::Absent),
            Some(machine) => self.release(path, machine).await.map_err(|failure| {
                let advice =
                    format!("if the host is permanently gone, run `castrum state forget {}`", path.name);
                Failure { message: format!("{}; {advice}", failure.message), ..failure }
            }),
        };
        if matches!(former, Ok(RemoveOutcome::Removed)) {
            return former;
        }

        if let Some(machine) = self.hosts.machines.get(path)
            && self.release(path, machine).await? == RemoveOutcome::Removed
        {
            return Ok(RemoveOutcome::Removed);
        }

        // The blueprint may have reordered the hosts, so look for another one claimed under this path.
        for (other, machine, output) in self.read_owners().await {
            if other != path && self.own_claim(&output?).is_some_and(|owner| owner.resource == *path) {
                return self.release(path, machine).await;
            }
        }
        former
    }

    async fn preflight(&self, _machines: &[MachineSpec]) -> Vec<Failure> {
        self.check_hosts().await
    }
}

fn unexpected(machine: &ExistingMachine, text: &str) -> Failure {
    let shown: String = text.chars().take(200).collect();
    let message = format!("machine `{}` returned unexpected output: {shown}", machine.address);
    Failure::transient(message)
        .with_hint("make sure that `sudo` and the background jobs of the user's login shell print nothing")
}

/// Adds a host to `resources`. If two hosts have the same path, keeps the one that answered (the first, if
/// both or neither did), and mentions the other in its note.
fn merge(resources: &mut BTreeMap<ResourcePath, ObservedResource>, found: ObservedResource) {
    match resources.get_mut(&found.path) {
        None => {
            resources.insert(found.path.clone(), found);
        }
        // Ignore a second sighting of one host, which is listed twice after moving to another node.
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

/// A host's node address, and the IPv4 address that the blueprint lists if it differs. `own_address` applies
/// without a `privateAddress`.
pub(crate) fn addresses(
    machine: &ExistingMachine,
    own_address: Option<IpAddr>,
) -> (Option<IpAddr>, Option<IpAddr>) {
    let declared_address = machine.address.parse().ok().filter(IpAddr::is_ipv4);
    let address = machine.private_address.or(own_address).or(declared_address);
    (address, declared_address.filter(|declared_address| Some(*declared_address) != address))
}

/// Reports an unreachable host as existing but not ready, so that the host does not count as absent and the
/// rest of the site stays observed.
fn unreachable_host(
    path: &ResourcePath,
    machine: &ExistingMachine,
    last_address: Option<IpAddr>,
    failure: Failure,
    taken_at: Timestamp,
) -> ObservedResource {
    let (address, public_address) = addresses(machine, last_address);
    ObservedResource {
        machine: Some(ObservedMachine {
            address,
            public_address,
            power: PowerState::Unknown,
            created_at: taken_at,
            incarnation: String::new(),
            instance: None,
        }),
        ..resource_status(path.clone(), machine.id(), None, Some(failure.message))
    }
}
