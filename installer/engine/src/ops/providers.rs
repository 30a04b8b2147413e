//! Opens a provider by name: a built-in one, or an executable `castrum-provider-NAME`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use castrum_model::names::{ClusterId, ResourcePath, SiteName};
use castrum_model::network::{ContainerRange, Port};
use castrum_model::preflight::Conflict;
use castrum_model::resource::ExistingMachine;
use castrum_provider::conformance::ProviderInstance;
use castrum_provider::{CallTimeouts, EXECUTABLE_PREFIX, Executable, Failure, Hello, ProcessProvider};
use castrum_provider_local::{LocalOptions, LocalProvider};
use castrum_provider_sim::{Sim, World};
use castrum_provider_ssh::{SshOptions, SshProvider};
use serde_json::Value;

use super::error::{Error, ErrorClass};

/// The name of the provider whose time is virtual.
pub(super) const SIM: &str = "sim";
/// The built-in providers. They take precedence over executables with the same name.
pub(super) const BUILT_IN: [&str; 3] = ["local", SIM, "ssh"];

/// Whether a provider is built in.
pub(super) fn is_built_in(name: &str) -> bool {
    BUILT_IN.contains(&name)
}

/// The parameters for opening the provider of one site.
pub(super) struct ProviderParams<'a> {
    /// The cluster.
    pub(super) cluster: &'a ClusterId,
    /// The site.
    pub(super) site: &'a SiteName,
    /// The site's settings from the blueprint.
    pub(super) settings: &'a BTreeMap<String, Value>,
    /// The site's existing hosts.
    pub(super) machines: BTreeMap<ResourcePath, ExistingMachine>,
    /// Existing hosts that are no longer declared but may not have been released yet.
    pub(super) former: BTreeMap<ResourcePath, ExistingMachine>,
    /// Existing hosts that are already nodes.
    pub(super) known: BTreeSet<ResourcePath>,
    /// The ports that components will listen on, by host.
    pub(super) listening: BTreeMap<ResourcePath, BTreeSet<Port>>,
    /// Software that must not be installed, by host.
    pub(super) conflicts: BTreeMap<ResourcePath, Vec<Conflict>>,
    /// The container address ranges, which host addresses must not overlap.
    pub(super) container_ranges: Vec<ContainerRange>,
    /// The world that simulated sites share.
    pub(super) world: &'a Arc<World>,
}

/// An error from opening a provider.
pub(super) enum OpenError {
    /// There is no such provider.
    Missing(MissingProvider),
    /// The provider failed to start or rejected the site.
    Failed(Failure),
    /// Anything else.
    Other(Error),
}

impl OpenError {
    /// Converts to an operation error. `prefix` says what the provider was needed for.
    pub(super) fn into_error(self, prefix: &str) -> Error {
        match self {
            Self::Missing(missing) => {
                Error::new(ErrorClass::Other, format!("{prefix}{missing}")).hint(missing_hint())
            }
            Self::Failed(failure) => {
                Error::from(Failure { message: format!("{prefix}{}", failure.message), ..failure })
            }
            Self::Other(err) => err,
        }
    }
}

/// A provider that is neither built in nor installed as an executable.
#[derive(Debug, thiserror::Error)]
#[error("unknown provider `{name}`: `{EXECUTABLE_PREFIX}{name}` was not found in {}", format_paths(.places))]
pub(super) struct MissingProvider {
    name: String,
    places: Vec<PathBuf>,
}

/// The hint for an unknown provider.
pub(super) fn missing_hint() -> String {
    format!(
        "use {}, or put the executable next to `castrum` or in a directory on `PATH`; see `castrum provider list`",
        BUILT_IN.map(|name| format!("`{name}`")).join(", ")
    )
}

fn format_paths(paths: &[PathBuf]) -> String {
    paths.iter().map(|path| format!("`{}`", path.display())).collect::<Vec<_>>().join(", ")
}

/// The directories to search for provider executables: next to this executable, then `PATH`. Relative `PATH`
/// entries are skipped because they are not trustworthy.
pub(super) fn search_dirs() -> Vec<PathBuf> {
    let own = std::env::current_exe().ok().and_then(|executable| Some(executable.parent()?.to_owned()));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = own.into_iter().collect();
    for dir in std::env::split_paths(&path).filter(|dir| dir.is_absolute()) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    dirs
}

/// Opens the provider `name` for one site.
pub(super) async fn open(name: &str, params: ProviderParams<'_>) -> Result<ProviderInstance, OpenError> {
    let (cluster, site) = (params.cluster.clone(), params.site.clone());
    match name {
        "local" => {
            Ok(ProviderInstance::in_process(LocalProvider::new(cluster, site, LocalOptions::default())))
        }
        "ssh" => {
            let options = ssh_options().map_err(OpenError::Other)?;
            let ssh = SshProvider::new(cluster, params.machines, options)
                .former(params.former)
                .enrolled(params.known);
            let ssh = ssh.listening(params.listening).conflicts(params.conflicts);
            Ok(ProviderInstance::in_process(ssh.container_ranges(params.container_ranges)))
        }
        SIM => {
            let sim = Sim::new(params.world, site, params.settings);
            let err = |error| OpenError::Other(Error::from_error(ErrorClass::InvalidBlueprint, &error));
            Ok(ProviderInstance::in_process(sim.map_err(err)?))
        }
        other => {
            let places = search_dirs();
            let Some(executable) = Executable::find(other, &places) else {
                return Err(OpenError::Missing(MissingProvider { name: other.to_owned(), places }));
            };
            let hello = Hello::new(cluster, site, params.settings.clone());
            let started = ProcessProvider::start(executable, hello, CallTimeouts::default()).await;
            Ok(ProviderInstance::process(started.map_err(OpenError::Failed)?))
        }
    }
}

/// The user's SSH configuration and identities.
pub(super) fn ssh_options() -> Result<SshOptions, Error> {
    SshOptions::from_environment().map_err(|error| Error::from_error(ErrorClass::Other, &error))
}
