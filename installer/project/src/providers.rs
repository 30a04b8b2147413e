//! Opens a provider by name: a built-in one, or an executable `castrum-provider-NAME`.

use std::path::PathBuf;
use std::sync::{Arc, LazyLock};

use castrum_artifacts::Cache;
use castrum_config::blueprint::Blueprint;
use castrum_config::hints;
use castrum_config::watch::SSH_KEY_VARIABLE;
use castrum_model::diagnostic::did_you_mean;
use castrum_provider::conformance::ProviderInstance;
use castrum_provider::{
    CallTimeouts, EXECUTABLE_PREFIX, Executable, Failure, Hello, ProcessProvider, search_dirs,
};
use castrum_provider_sim::{Sim, World};
use castrum_provider_ssh::{ExistingHosts, SshOptions, SshProvider};
use castrum_reconcile::HOST_DEADLINE;
use castrum_transport::{Bastion, Pool};
use itertools::Itertools;

use crate::error::{Error, ErrorClass, WithClass as _};
use crate::installation;

/// The name of the provider whose time is virtual.
pub const SIM: &str = "sim";
/// The built-in providers. They take precedence over executables with the same name.
pub const BUILT_IN: [&str; 2] = [SIM, "ssh"];
/// Castrum's own providers that are separate executables, and so may not be installed.
const SEPARATE: [&str; 7] = ["aws", "azure", "gcp", "libvirt", "local", "metal", "openstack"];

/// Whether machines stand behind the nodes' addresses. A blueprint with a `sim` site runs in virtual time, its nodes need no
/// software, and their addresses may belong to unrelated hosts.
pub fn has_machines(blueprint: &Blueprint) -> bool {
    blueprint.sites.values().all(|site| site.provider != SIM)
}

/// An error from opening a provider.
pub enum OpenError {
    /// There is no such provider. Holds its name.
    Missing(String),
    /// The provider failed to start or rejected the site.
    Failed(Failure),
    Other(Error),
}

impl OpenError {
    /// Converts to an operation error. `prefix` says what the provider was needed for.
    pub fn into_error(self, prefix: &str) -> Error {
        match self {
            Self::Missing(name) => {
                Error::other(format!("{prefix}{}", missing_message(&name))).hint(missing_hint(&name))
            }
            Self::Failed(failure) => Error::from_failure(prefix, failure),
            Self::Other(error) => error,
        }
    }
}

/// Fails unless `name` is one of Castrum's own providers, or an installed one.
pub fn check_provider_name(name: &str) -> Result<(), Error> {
    let is_own = BUILT_IN.contains(&name) || SEPARATE.contains(&name);
    if is_own || Executable::find(name, &search_dirs()).is_some() {
        return Ok(());
    }
    Err(Error::usage(missing_message(name)).hint(missing_hint(name)))
}

pub fn missing_message(name: &str) -> String {
    let dirs = search_dirs().iter().map(|dir| format!("`{}`", dir.display())).join(", ");
    let state = if SEPARATE.contains(&name) { "missing" } else { "unknown" };
    format!("{state} provider `{name}`: `{EXECUTABLE_PREFIX}{name}` was not found in {dirs}")
}

pub fn missing_hint(name: &str) -> String {
    if SEPARATE.contains(&name) {
        return installation::provider_hint(name);
    }

    let install =
        "put the executable next to `castrum` or in a directory on `PATH`; see `castrum provider list`";
    let known = hints::lookup("a provider", name).map(str::to_owned);
    known.or_else(|| did_you_mean(name, BUILT_IN.into_iter().chain(SEPARATE))).unwrap_or_else(|| {
        format!("create the servers yourself and use the provider `ssh`, as `castrum init root@HOST` does; or {install}")
    })
}

/// Opens the provider `name` for the site of `hello`. All simulated sites of a cluster must share one `world`.
pub async fn open(
    name: &str,
    hello: Hello,
    hosts: ExistingHosts,
    bastion: Option<Arc<Bastion>>,
    world: &Arc<World>,
) -> Result<ProviderInstance, OpenError> {
    let cluster = hello.cluster.clone();
    let site = hello.site.clone();
    match name {
        "ssh" => {
            let options = ssh_options(hello.base_dir.unwrap_or_default()).map_err(OpenError::Other)?;
            let options = SshOptions { bastion, ..options };
            Ok(ProviderInstance::in_process(SshProvider { cluster, hosts, options }))
        }
        SIM => {
            let sim = Sim::new(world, site, &hello.settings).with_class(ErrorClass::InvalidBlueprint);
            Ok(ProviderInstance::in_process(sim.map_err(OpenError::Other)?))
        }
        _ => {
            let executable =
                Executable::find(name, &search_dirs()).ok_or_else(|| OpenError::Missing(name.to_owned()))?;

            let mut timeouts = CallTimeouts::default();
            if !hello.hosts.is_empty() {
                timeouts.mutation = HOST_DEADLINE;
            }
            let started = ProcessProvider::start(executable, hello, timeouts).await;
            Ok(ProviderInstance::process(started.map_err(OpenError::Failed)?))
        }
    }
}

/// The SSH connections of this process. A command loads its blueprint and opens its providers many times, and `watch` does so
/// in each pass.
pub static SSH_POOL: LazyLock<Pool> = LazyLock::new(|| Pool::with_history(Cache::default_root().join("ssh")));

/// The user's SSH configuration and identities, for the blueprint in `base_dir`.
pub fn ssh_options(base_dir: PathBuf) -> Result<SshOptions, Error> {
    let options = SshOptions::from_environment(base_dir).with_class(ErrorClass::Other)?;
    Ok(SshOptions { key: std::env::var(SSH_KEY_VARIABLE).ok(), pool: SSH_POOL.clone(), ..options })
}

/// Ends all SSH connections. Call it before the process ends, because a `ProxyCommand` would outlive it.
pub fn close_ssh_connections() {
    SSH_POOL.close();
}
