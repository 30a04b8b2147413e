//! Implements the provider contract for any [`Cloud`].

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::MachineProperty;
use castrum_provider::settings::parse;
use castrum_provider::{
    BootLog, Capabilities, Change, Console, EnsureRequest, EnsureResponse, Failure, Hello, ImageLookup,
    MachineSpec, Observation, ObservedResource, PowerControl, PowerState, Provider, ProviderMetadata,
    RemoveOutcome, ResourceSpec, StorageCredentials, UnobservedSite, now,
};
use futures_util::future::try_join_all;
use tokio::sync::{Mutex, OnceCell, OwnedMutexGuard};

use crate::cloud::{Cloud, PowerAction};
use crate::site::Site;
use crate::wait::Backoff;
use crate::{billing, preflight, validation};

/// The most console lines that a provider reports.
const CONSOLE_LINES: usize = 1000;

/// Serves the provider for `C` on standard input and output. A provider's `main` needs to call nothing else.
pub fn run<C: Cloud>() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(StorageCredentials::ARGUMENT) {
        print_storage_credentials::<C>();
        return ExitCode::SUCCESS;
    }

    let metadata = ProviderMetadata {
        name: C::NAME,
        version: env!("CARGO_PKG_VERSION"),
        validate: validation::validate::<C>,
    };
    castrum_provider::run(
        metadata,
        async |Hello { cluster, site, settings, container_ranges, offline, .. }| {
            if settings.is_empty() {
                let hint = format!("run `castrum explain sites.settings --provider {}`", C::NAME);
                return Err(Failure::invalid(
                    "this cloud's capabilities depend on the site's settings, and none were given",
                )
                .with_hint(hint));
            }
            let mut site = Site::new(cluster, site, parse("the site", &settings)?);
            site.container_ranges = container_ranges;
            site.is_offline = offline;
            let cloud = C::open(site, parse("the site", &settings)?).await?;
            Ok(CloudProvider { cloud, identity: OnceCell::new(), locks: Mutex::default() })
        },
    )
}

#[tokio::main(flavor = "current_thread")]
async fn print_storage_credentials<C: Cloud>() {
    println!("{}", serde_json::json!(C::storage_credentials().await));
}

struct CloudProvider<C> {
    cloud: C,
    identity: OnceCell<String>,
    locks: Mutex<BTreeMap<ResourcePath, Arc<Mutex<()>>>>,
}

fn power_state(machine: &ObservedResource) -> PowerState {
    machine.machine.as_ref().map_or(PowerState::Unknown, |machine| machine.power)
}

impl<C: Cloud> CloudProvider<C> {
    /// Serializes the calls that change one resource. A machine and its leftovers share a lock.
    async fn lock(&self, path: &ResourcePath) -> OwnedMutexGuard<()> {
        let kind = if path.kind == ResourceKind::Leftover { ResourceKind::Machine } else { path.kind };
        let lock =
            Arc::clone(self.locks.lock().await.entry(ResourcePath { kind, ..path.clone() }).or_default());
        lock.lock_owned().await
    }

    /// The cloud's identity, with the settings that cannot change in an existing site. The lock file pins both.
    async fn identity(&self) -> Result<String, Failure> {
        let settings = &self.cloud.site().settings;
        let mut parts = vec![self.identity.get_or_try_init(|| self.cloud.identity()).await?.clone()];
        parts.extend(settings.network.as_ref().map(|network| format!("existing network {}", network.id)));
        parts.extend(settings.private.then(|| "private".to_owned()));
        Ok(parts.join(", "))
    }

    async fn wait_until_ready(&self, path: &ResourcePath) -> Result<ObservedResource, Failure> {
        let mut backoff = Backoff::new();
        loop {
            let note = match self.cloud.observe_one(path).await? {
                Some(observed) if observed.ready => return Ok(observed),
                observed => observed.and_then(|observed| observed.note),
            };
            let note = note.as_deref().unwrap_or("the cloud does not list it yet");
            backoff.wait(|| format!("`{path}` is not ready: {note}")).await?;
        }
    }

    async fn machine(&self, path: &ResourcePath) -> Result<ObservedResource, Failure> {
        let missing = || {
            Failure::invalid(format!("machine `{path}` does not exist"))
                .with_hint("apply the blueprint first")
        };
        self.cloud.observe_one(path).await?.ok_or_else(missing)
    }

    async fn set_power(&self, path: &ResourcePath, action: PowerAction) -> Result<(), Failure> {
        let _guard = self.lock(path).await;
        let machine = self.machine(path).await?;
        match (action, power_state(&machine)) {
            (PowerAction::Start, PowerState::On) | (PowerAction::Stop, PowerState::Off) => Ok(()),
            _ => self.cloud.set_power(&machine, action).await,
        }
    }
}

#[async_trait]
impl<C: Cloud> Provider for CloudProvider<C> {
    fn capabilities(&self) -> Capabilities {
        use MachineProperty::{Cpus, Disks, Memory, Zone};
        use ResourceKind::{Address, Firewall, LoadBalancer, Machine, Network, Volume};

        let settings = &self.cloud.site().settings;
        let mut kinds = vec![Network, Address, Firewall, Volume, LoadBalancer, Machine];
        kinds.retain(|kind| match kind {
            Network => settings.network.is_none(),
            Address => !settings.private,
            LoadBalancer => settings.load_balancers != Some(false),
            _ => true,
        });

        let mut variables = self.cloud.variables();
        variables.push(("clusterName", self.cloud.site().cluster_name()));

        let mut capabilities = Capabilities {
            provider: C::NAME.to_owned(),
            architectures: Architecture::ALL.into(),
            kinds,
            user_data: true,
            power: true,
            console: true,
            image_names: true,
            // Changing the machine type requires a stop, and user data mounts the data disks.
            immutable: [Cpus, Memory, Disks, Zone].into(),
            identity: true,
            machine_settings: Role::ALL.map(|role| (role, settings.machine_settings(role))).into(),
            zones: settings.zones.clone(),
            variables: variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
            ..Capabilities::default()
        };
        self.cloud.adjust_capabilities(&mut capabilities);
        capabilities
    }

    async fn observe(&self) -> Observation {
        let site = &self.cloud.site().name;
        let taken_at = now();
        let identity = match self.identity().await {
            Ok(identity) => Some(identity),
            Err(failure) => return Observation::failed(site, with_hint(failure), taken_at),
        };

        let listings = self.cloud.observe().await;
        let has_failed = listings.iter().all(|(_, listing)| listing.is_err());
        let mut observation = Observation { identity, taken_at, ..Observation::default() };
        for (kind, listing) in listings {
            match listing {
                Ok(found) => {
                    observation.resources.extend(found.into_iter().map(|one| (one.path.clone(), one)));
                }
                Err(failure) if has_failed => return Observation::failed(site, with_hint(failure), taken_at),
                Err(failure) => {
                    let reason = with_hint(failure);
                    let unobserved = UnobservedSite { site: site.clone(), kind: Some(kind), reason };
                    observation.unobserved.push(unobserved);
                }
            }
        }
        observation
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let path = &request.path;
        let kind = request.spec.kind();
        if path.kind != kind {
            return Err(Failure::invalid(format!(
                "`{path}` does not match its spec, which is of kind {kind}"
            )));
        }
        if !self.capabilities().kinds.contains(&kind) {
            let text = format!("provider `{}` cannot create `{path}` with this site's settings", C::NAME);
            return Err(Failure::unsupported(text));
        }
        let _guard = self.lock(path).await;
        let mut change = self.cloud.ensure(request).await?;
        let mut resource = self.wait_until_ready(path).await?;
        if power_state(&resource) == PowerState::Off {
            self.cloud.set_power(&resource, PowerAction::Start).await?;
            resource = self.wait_until_ready(path).await?;
            change = crate::status::change_of(change == Change::Created, true);
        }
        // Report the requested digest, because an eventually consistent listing may still show the old one.
        resource.spec = Some(request.spec.digest());
        Ok(EnsureResponse { change, resource })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let _guard = self.lock(path).await;
        Ok(if self.cloud.remove(path).await? { RemoveOutcome::Removed } else { RemoveOutcome::Absent })
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn console(&self) -> Option<&dyn Console> {
        Some(self)
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        Some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        preflight::check(&self.cloud, machines).await
    }

    async fn billing(&self, resources: &[ResourceSpec]) -> Result<Vec<Vec<String>>, Failure> {
        try_join_all(resources.iter().map(|spec| billing::items(&self.cloud, spec))).await
    }
}

/// The message and the hint as one line, because an observation has no field for hints.
fn with_hint(Failure { message, hint, .. }: Failure) -> String {
    match hint {
        Some(hint) => format!("{message} ({hint})"),
        None => message,
    }
}

#[async_trait]
impl<C: Cloud> PowerControl for CloudProvider<C> {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        Ok(power_state(&self.machine(machine).await?))
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        match desired {
            PowerState::On => self.set_power(machine, PowerAction::Start).await,
            PowerState::Off => self.set_power(machine, PowerAction::Stop).await,
            PowerState::Paused | PowerState::Unknown => {
                let text = format!("provider `{}` can only power `{machine}` on or off", C::NAME);
                Err(Failure::unsupported(text))
            }
        }
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        self.set_power(machine, PowerAction::ForceStop).await
    }
}

#[async_trait]
impl<C: Cloud> ImageLookup for CloudProvider<C> {
    async fn find(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        self.cloud.find_image(release, architecture).await
    }
}

#[async_trait]
impl<C: Cloud> Console for CloudProvider<C> {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog, Failure> {
        let output = self.cloud.console_output(&self.machine(machine).await?).await?;
        let earlier = output.lines().count().saturating_sub(CONSOLE_LINES);
        Ok(BootLog { stages: Vec::new(), console: output.lines().skip(earlier).map(str::to_owned).collect() })
    }
}
