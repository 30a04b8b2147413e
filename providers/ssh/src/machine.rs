//! Connects to one host over SSH and runs scripts on it.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castrum_model::resource::ExistingMachine;
use castrum_provider::{Failure, FailureClass};
use castrum_transport::{
    Auth, Bastion, ClientConfig, HostKeyPolicy, Limits, Pool, Route, RouteRequest, SshError, SshErrorKind,
    command_line, parse_public_key,
};
use itertools::Itertools as _;

use crate::address::HostAddresses;

const ADDRESSES: &str = include_str!("scripts/addresses.sh");
/// Long enough for releasing a host, which stops Castrum's services.
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(3);

/// SSH identities, timeouts and concurrency for the provider.
#[derive(Debug, Clone)]
pub struct SshOptions {
    /// The user's SSH configuration.
    pub config: ClientConfig,
    /// The SSH keys to log in with. A machine's `key` in the blueprint replaces the key files among them.
    pub auth: Auth,
    /// The path of a key that takes the place of the `key` of every host.
    pub key: Option<String>,
    /// The site's bastion, through which every host is reached.
    pub bastion: Option<Arc<Bastion>>,
    /// The open connections. Options that share a pool log in to each host once.
    pub pool: Pool,
    /// The directory at which relative key paths start. Empty for the working directory.
    pub base_dir: PathBuf,
    /// The timeout for connecting and authenticating, including jump hosts.
    pub connect: Duration,
    /// How many hosts are observed or checked at once.
    pub parallel: usize,
}

impl SshOptions {
    /// Uses the SSH configuration and identities of the current user.
    pub fn from_environment(base_dir: PathBuf) -> Result<Self, SshError> {
        Ok(Self { base_dir, ..Self::new(ClientConfig::from_environment()?, Auth::from_environment()) })
    }

    /// Creates options with the default timeouts and concurrency.
    pub fn new(config: ClientConfig, auth: Auth) -> Self {
        Self {
            config,
            auth,
            key: None,
            bastion: None,
            pool: Pool::default(),
            base_dir: PathBuf::new(),
            connect: Duration::from_secs(20),
            parallel: 32,
        }
    }

    /// The SSH connection settings for a host, with jump hosts. The blueprint overrides `~/.ssh/config`.
    pub fn route(&self, machine: &ExistingMachine) -> Result<Route, SshError> {
        let auth = match self.key.as_ref().or(machine.key.as_ref()) {
            None => self.auth.clone(),
            Some(key) => {
                let home = std::env::home_dir().unwrap_or_default();
                let path =
                    key.strip_prefix("~/").map_or_else(|| self.base_dir.join(key), |rest| home.join(rest));
                self.auth.clone().with_destination_key(path)
            }
        };
        let key = machine.host_key.as_deref().map(parse_public_key).transpose()?;
        let route = self.config.route(&RouteRequest {
            name: machine.address.clone(),
            port: machine.port,
            user: machine.user.clone(),
            auth,
            policy: key.map(|key| HostKeyPolicy::Pinned(vec![key])),
        })?;
        Ok(route.behind(self.bastion.as_ref()))
    }
}

/// A script's standard output, and the addresses of its host.
#[derive(Default)]
pub(crate) struct ScriptOutput {
    /// The port on which the host has received the SSH connection.
    pub(crate) ssh_port: Option<u16>,
    pub(crate) addresses: HostAddresses,
    pub(crate) text: String,
}

impl ScriptOutput {
    /// The values of the `KEY VALUE` lines with this key.
    pub(crate) fn values(&self, key: &'static str) -> impl Iterator<Item = &str> {
        self.text.lines().filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '))
    }
}

/// Runs `script` as root on the machine, with `arguments`. The script itself goes in on standard input.
pub(crate) async fn run_script(
    options: &SshOptions,
    machine: &ExistingMachine,
    script: &'static str,
    arguments: &[&str],
) -> Result<ScriptOutput, Failure> {
    let work = async {
        let session = options.pool.session(&options.route(machine)?, options.connect).await?;
        let shell = session.as_root(&command_line(&[&["exec", "sh", "-s", "--"], arguments].concat())?)?;
        let command = format!("echo \"$SSH_CONNECTION\" && {shell}");
        let script = [ADDRESSES, script].concat();
        session.check(&command, script, &Limits::time_limit(SCRIPT_TIMEOUT)).await
    };
    let output = work.await.map_err(|error| failure(&machine.address, &error))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let (connection, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let (addresses, rest) = rest.split_once('\n').unwrap_or((rest, ""));
    Ok(ScriptOutput {
        ssh_port: connection.split(' ').nth(3).and_then(|port| port.parse().ok()),
        addresses: HostAddresses::parse(connection, addresses),
        text: rest.to_owned(),
    })
}

/// Converts and classifies an SSH error.
pub(crate) fn failure(machine: &str, error: &SshError) -> Failure {
    let class = match error.kind() {
        SshErrorKind::Refused | SshErrorKind::HostKey => FailureClass::Denied,
        SshErrorKind::Local => FailureClass::Invalid,
        SshErrorKind::Command if error.is_sudo_failure() => FailureClass::Denied,
        SshErrorKind::Unreachable | SshErrorKind::Command | SshErrorKind::TimedOut | SshErrorKind::Lost => {
            FailureClass::Transient
        }
    };
    let mut chain = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
    let message = format!("machine `{machine}`: {}", chain.join(": "));
    Failure { hint: error.hint(), ..Failure::new(class, message) }
}
