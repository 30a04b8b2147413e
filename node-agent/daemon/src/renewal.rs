//! Renews the certificates of this node's components, without the CLI and without any component.
//!
//! ```text
//! due? ──▶ an agent asks a master; a master signs for itself ──▶ replace the files ──▶ reload or restart the unit
//! ```
//!
//! A renewal keeps the private key, so that no process can read a certificate with the wrong key. It changes no
//! manifest, so it appears in no plan and is never rolled back.

pub(crate) mod files;
pub(crate) mod issuer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castrum_agent_core::renewal::{Urgency, urgency};
use castrum_model::manifest::{ComponentManifest, Manifest, Peer};
use castrum_model::names::Role;
use castrum_model::secrets::OnRenewal;
use castrum_model::status::CertificateUse;
use castrum_model::trust::Validity;
use castrum_model::wire::{Certificates, RenewalRequest};
use hyper::{Method, StatusCode};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::api::Context;
use crate::client::Call;
use crate::clock::wall_clock;
use crate::cluster::MasterRequestError;
use crate::error::chain;
use crate::host::files::FileError;
use crate::host::systemd::Systemd;
use crate::http::HttpError;
use crate::state_file::{StateFileError, read_state};
use crate::sync::lock;
use files::SecretsDir;
use issuer::IssueError;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failure, unless a certificate is overdue.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// After a rollback or a failed update, the manifest may name another node agent permanently.
const AGENT_UPDATE_TIMEOUT: Duration = Duration::from_mins(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a component's certificates were not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    State(#[from] StateFileError),
    #[error(transparent)]
    Masters(#[from] MasterRequestError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("no other master confirms this master's clock")]
    Clock(#[source] HttpError),
}

/// The part of the node's status that describes its certificates.
#[derive(Debug, Clone, Default)]
pub(crate) struct CertificateReport {
    /// The certificate of each kind that expires first.
    pub(crate) first_to_expire: BTreeMap<CertificateUse, Validity>,
    pub(crate) error: Option<String>,
}

/// Keeps the certificates of the manifest in effect valid. Never returns.
pub async fn run(
    context: Arc<Context>,
    systemd: Systemd,
    mut accepted: watch::Receiver<Option<Arc<Manifest>>>,
) {
    // A manifest that names another node agent is about to be replaced, or else this process is. A renewal could then
    // stop halfway.
    let own_binary = context.status.borrow().agent.clone();
    let update = accepted
        .wait_for(|manifest| manifest.as_ref().map(|manifest| &manifest.agent.digest) == own_binary.as_ref());
    drop(tokio::time::timeout(AGENT_UPDATE_TIMEOUT, update).await);

    let mut failed_at: Option<Instant> = None;
    loop {
        let manifest = accepted.borrow().clone();
        if let Some(manifest) = manifest {
            let is_paused = failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL);
            let threshold = if is_paused { Urgency::Overdue } else { Urgency::Due };
            let error = renew_all(&context, &systemd, &manifest, threshold).await;

            let mut report = lock(&context.certificates);
            report.first_to_expire = first_to_expire(&context, &manifest);
            if !is_paused {
                failed_at = error.is_some().then(Instant::now);
                report.error = error;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Renews overdue certificates before a process reads them: those of a node that was off, or of a release that a
/// rollback restores. After a failure, [`run`] tries again and restarts the process.
pub(crate) async fn renew_before_start(
    context: &Context,
    manifest: &Manifest,
    component: &ComponentManifest,
) {
    if let Err(error) = Renewer::new(context, manifest).renew(component, Urgency::Overdue).await {
        warn!(component = %component.name, error = chain(&error), "failed to renew certificates");
    }
}

/// Returns the first error.
async fn renew_all(
    context: &Context,
    systemd: &Systemd,
    manifest: &Manifest,
    threshold: Urgency,
) -> Option<String> {
    let mut renewer = Renewer::new(context, manifest);
    let mut first_error = None;
    for component in &manifest.components {
        match renewer.renew(component, threshold).await {
            Ok(Urgency::NotDue) => {}
            // A restart may wait for a component that is still to be renewed.
            Ok(urgency) => drop(tokio::spawn(notify(systemd.clone(), Arc::clone(component), urgency))),
            Err(error) => _ = first_error.get_or_insert(format!("{}: {}", component.name, chain(&error))),
        }
    }

    first_error.inspect(|error| warn!(error, "failed to renew certificates"))
}

/// Makes a running component use its renewed certificates.
async fn notify(systemd: Systemd, component: Arc<ComponentManifest>, urgency: Urgency) {
    let Some(secrets) = &component.secrets else { return };
    if component.unit.is_none() || component.is_oneshot() {
        return;
    }

    let action = if urgency == Urgency::Overdue { OnRenewal::Restart } else { secrets.on_renewal };
    let result = match action {
        OnRenewal::None => return,
        OnRenewal::Reload => systemd.try_reload(&component.name).await,
        OnRenewal::Restart => systemd.try_restart(&component.name).await,
    };
    if let Err(error) = result {
        warn!(component = %component.name, error = chain(&error), "failed to load the renewed certificates");
    }
}

fn first_to_expire(context: &Context, manifest: &Manifest) -> BTreeMap<CertificateUse, Validity> {
    let paths = context.identity.paths();
    let directories =
        manifest.components.iter().filter_map(|component| SecretsDir::active(&paths, component));

    let mut first = context.identity.certificates();
    for (usage, validity) in directories.flat_map(|directory| directory.validities()) {
        if first.get(&usage).is_none_or(|known| validity.until < known.until) {
            first.insert(usage, validity);
        }
    }
    first
}

/// Renews certificates of one manifest, and remembers meanwhile which masters are of no use.
pub struct Renewer<'a> {
    context: &'a Context,
    manifest: &'a Manifest,
    /// The other masters, in the order in which they are asked.
    masters: Vec<Peer>,
}

impl<'a> Renewer<'a> {
    pub fn new(context: &'a Context, manifest: &'a Manifest) -> Self {
        Self { context, manifest, masters: context.cluster.masters.all() }
    }

    /// Replaces all certificates of the component if one of them has reached `threshold`, and returns how urgent
    /// that was. Otherwise returns [`Urgency::NotDue`].
    pub async fn renew(
        &mut self,
        component: &ComponentManifest,
        threshold: Urgency,
    ) -> Result<Urgency, RenewalError> {
        let paths = self.context.identity.paths();
        let Some(directory) = SecretsDir::active(&paths, component) else { return Ok(Urgency::NotDue) };

        let at = wall_clock();
        let certificates = directory.certificates()?;
        let validities = certificates.values().filter_map(|pem| files::validity(pem));
        let highest = validities.map(|validity| urgency(validity, self.manifest, at)).max();
        let Some(highest) = highest.filter(|highest| *highest >= threshold) else {
            return Ok(Urgency::NotDue);
        };

        let mut request =
            RenewalRequest { at, component: component.name.clone(), certificates, manifest: None };
        let renewed = if self.manifest.role == Role::Master {
            self.confirm_clock(&request).await?;
            issuer::issue(&paths, self.manifest, &request)?
        } else {
            request.manifest = read_state(&paths.state_file())?.manifest;
            self.ask_masters(&request).await?
        };

        // The loop and the start of a unit may both have asked. Only one of them must notify the unit.
        if directory.certificates()? != request.certificates {
            return Ok(Urgency::NotDue);
        }
        directory.replace(&renewed)?;
        info!(component = %component.name, "renewed certificates");
        Ok(highest)
    }

    async fn ask_masters(&mut self, request: &RenewalRequest) -> Result<Certificates, MasterRequestError> {
        let mut last_error = MasterRequestError::NoMaster;
        for _ in 0..self.masters.len() {
            match self.ask(&self.masters[0], request).await {
                Ok(certificates) => return Ok(certificates),
                Err(error) => last_error = MasterRequestError::Refused(error),
            }
            self.masters.rotate_left(1);
        }
        Err(last_error)
    }

    /// Fails if another master has a different time, and none has the same. A master that is alone trusts its clock.
    async fn confirm_clock(&mut self, request: &RenewalRequest) -> Result<(), RenewalError> {
        let empty = RenewalRequest { certificates: Certificates::new(), ..request.clone() };

        let mut outcome = Ok(());
        for master in &self.masters {
            match self.ask(master, &empty).await {
                Ok(_) => {
                    outcome = Ok(());
                    break;
                }
                Err(error @ HttpError::Status { status, .. }) if StatusCode::CONFLICT == status => {
                    outcome = Err(RenewalError::Clock(error));
                }
                Err(_) => {}
            }
        }

        // One confirmation is enough for all components.
        outcome.inspect(|()| self.masters.clear())
    }

    async fn ask(&self, master: &Peer, request: &RenewalRequest) -> Result<Certificates, HttpError> {
        let call = Call::with_body(Method::POST, "/v1/certificates", request, CALL_TIMEOUT);
        self.context.cluster.client.json(master, call).await
    }
}
