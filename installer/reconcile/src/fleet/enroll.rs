//! Enrolls a node over SSH: uploads the node agent, verifies the join token, installs the certificate and
//! starts the service.
//!
//! ```text
//! inspect ──▶ upload the agent if it differs ──▶ boot.json, unit, token ──▶ no certificate: prepare, admit, accept ──▶ start
//!                                                                           outdated certificate: renew ──────────────┘
//! ```
//!
//! Every step is idempotent. Secrets are passed only on standard input.

use std::time::Duration;

use castrum_config::user_data::AGENT_UNIT;
use castrum_model::boot::{AGENT_FILE, AGENT_UNIT_FILE, BOOT_FILE, TOKEN_FILE};
use castrum_model::manifest::PKI_DIR;
use castrum_model::names::Digest;
use castrum_model::trust::JoinRequest;
use castrum_provider::{Enrollment, Failure, FleetEvent};
use castrum_state::keyring::EnrollmentRecord;
use castrum_transport::{Limits, Session, Stdin};
use itertools::Itertools;

use super::login::classify;
use super::shared::{FleetOptions, FleetShared};
use crate::failure::denied;

const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);
const UPLOAD_TIMEOUT: Duration = Duration::from_mins(10);

/// Restarts the node agent. If it was in a crash loop and is in one again within 15 s, prints its log.
const START_AGENT: &str = r#"set -e
unit=castrum-agent.service
is_crashing() { [ "$(systemctl show --property=NRestarts --value $unit)" -ge 5 ]; }
seconds=0
if is_crashing; then seconds=15; systemctl reset-failed $unit; fi
if [ "$(systemctl show --property=NeedDaemonReload --value $unit)" != no ] || systemctl is-active --quiet $unit; then
    systemctl daemon-reload
fi
systemctl enable --quiet --no-reload $unit
systemctl restart --no-block $unit
for _ in $(seq $seconds); do
    sleep 1
    if is_crashing; then
        journalctl --unit $unit --lines=20 --output=cat | grep -vE "^(Start|Stop|$unit: Scheduled)" |
            tr -d '\000-\011\013-\037' | cut -c1-300 | awk '!seen[$0]++'
        break
    fi
done"#;

pub(super) async fn enroll(shared: &FleetShared, enrollment: &Enrollment) -> Result<(), Failure> {
    let node = EnrollSession::open(shared, enrollment).await?;
    let installed = node.install_agent().await?;
    node.configure(&installed).await?;
    if installed.certificate.is_none() {
        node.admit("").await?;
    } else {
        node.renew(&installed).await?;
    }
    node.start().await
}

/// An SSH session to a node that is being enrolled.
pub(super) struct EnrollSession<'a> {
    pub(super) shared: &'a FleetShared,
    pub(super) enrollment: &'a Enrollment,
    session: Session,
}

/// Which credentials the node already has.
pub(super) struct InstalledFiles {
    /// The digest of the node's certificate file. `None` if it has none.
    certificate: Option<String>,
    has_token: bool,
}

impl<'a> EnrollSession<'a> {
    pub(super) async fn open(shared: &'a FleetShared, enrollment: &'a Enrollment) -> Result<Self, Failure> {
        Ok(Self { shared, enrollment, session: shared.session(&enrollment.endpoint).await? })
    }

    /// Runs `script` as root, and returns its stdout. Fails on a non-zero exit or after [`COMMAND_TIMEOUT`].
    pub(super) async fn run(&self, script: &str, stdin: impl Into<Stdin>) -> Result<Vec<u8>, Failure> {
        self.run_within(COMMAND_TIMEOUT, script, stdin.into()).await
    }

    async fn run_within(&self, deadline: Duration, script: &str, stdin: Stdin) -> Result<Vec<u8>, Failure> {
        let booting = self.enrollment.endpoint.existing.is_none();
        let failed = |error| classify(&error, booting);
        let command = self.session.as_root(script).map_err(failed)?;
        let output =
            self.session.check(&command, stdin, &Limits::time_limit(deadline)).await.map_err(failed)?;
        Ok(output.stdout.to_vec())
    }

    /// Uploads the node agent unless the same binary is installed, and reports the existing credentials.
    pub(super) async fn install_agent(&self) -> Result<InstalledFiles, Failure> {
        let script = format!(
            "sha256sum {AGENT_FILE} 2>/dev/null | cut -c1-64; echo; \
             test -s {PKI_DIR}/node.crt && echo certificate $(sha256sum {PKI_DIR}/node.crt | cut -c1-64); test -s {TOKEN_FILE} && echo token; true"
        );
        let output = self.run(&script, "").await?;
        let text = String::from_utf8_lossy(&output);
        let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        if lines.first() != Some(&self.enrollment.agent.digest.as_str()) {
            self.upload_agent().await?;
        }
        let certificate = lines.iter().find_map(|line| line.strip_prefix("certificate ")).map(str::to_owned);
        Ok(InstalledFiles { certificate, has_token: lines.contains(&"token") })
    }

    async fn upload_agent(&self) -> Result<(), Failure> {
        let digest = &self.enrollment.agent.digest;
        let path = self.shared.options.blobs.blob_path(digest);
        let file = tokio::fs::File::open(&path)
            .await
            .map_err(|error| Failure::invalid(format!("cannot read `{}`: {error}", path.display())))?;
        let script = format!(
            "set -e; umask 022; mkdir -p {dir}; cat > {AGENT_FILE}.new; \
             echo '{digest}  {AGENT_FILE}.new' | sha256sum -c --status; \
             chmod 755 {AGENT_FILE}.new; mv -f {AGENT_FILE}.new {AGENT_FILE}",
            dir = AGENT_FILE.rsplit_once('/').map_or("/", |(dir, _)| dir),
        );
        self.run_within(UPLOAD_TIMEOUT, &script, Stdin::reader(file)).await.map(drop)
    }

    /// Writes the node agent's boot config and systemd unit. Without a certificate or a join token, a
    /// pre-existing host gets a token here; a machine that a provider created fails.
    async fn configure(&self, installed: &InstalledFiles) -> Result<(), Failure> {
        let endpoint = &self.enrollment.endpoint;
        let node = &endpoint.peer.name;
        let trust = &self.shared.options.trust;

        if installed.certificate.is_none() && !installed.has_token {
            if endpoint.existing.is_none() {
                let message =
                    format!("{node} has lost its join token, and no certificate has been issued to it");
                let hint = "delete the machine at its provider; the next `castrum apply` re-creates it";
                return Err(Failure::denied(message).with_hint(hint));
            }
            // The offer revokes the key with which the host may have joined before.
            self.run(&format!("rm -f {PKI_DIR}/node.key {PKI_DIR}/node.csr"), "").await?;
            let offered = trust.offer(std::slice::from_ref(node)).map_err(denied)?;
            if let Some((token, _)) = offered.get(node) {
                self.write_file(TOKEN_FILE, 600, token.expose().as_str()).await?;
            }
        }

        let record = trust.enrollment(node).map_err(denied)?;
        let record = record.ok_or_else(|| {
            Failure::denied(format!("the keyring has no entry for {node}"))
                .with_hint("if it joined with a keyring that was lost, run `castrum state recover`")
        })?;
        if installed.certificate.is_some() && record.is_revoked() {
            let message = format!("{node} was removed from the cluster, and its key is revoked");
            let hint = format!("run `castrum node replace {node}` to wipe the host and add it again");
            return Err(Failure::denied(message).with_hint(hint));
        }

        self.write_file(BOOT_FILE, 600, &self.boot_config(&record)).await?;
        self.write_file(AGENT_UNIT_FILE, 644, AGENT_UNIT).await
    }

    /// The text of the node agent's `boot.json`.
    pub(super) fn boot_config(&self, record: &EnrollmentRecord) -> String {
        let Enrollment { endpoint, masters, agent } = self.enrollment;
        let FleetOptions { trust, cluster, .. } = &self.shared.options;
        trust
            .boot_config(cluster, &endpoint.peer.name, endpoint.role, record, masters.clone(), &agent.digest)
            .to_text()
    }

    /// Replaces a file atomically. `mode` is passed to `chmod` as written, so 600 means octal 0600.
    pub(super) async fn write_file(&self, path: &str, mode: u32, text: &str) -> Result<(), Failure> {
        let dir = path.rsplit_once('/').map_or("/", |(dir, _)| dir);
        let script = format!(
            "set -e; umask 077; mkdir -p {dir}; cat > {path}.new; chmod {mode} {path}.new; mv -f {path}.new {path}"
        );
        self.run(&script, text).await.map(drop)
    }

    /// Fetches the node's join request over SSH, verifies it with the keyring, and installs the certificate.
    /// `extra_args` go before the `join` subcommand of `castrum-agent`.
    pub(super) async fn admit(&self, extra_args: &str) -> Result<(), Failure> {
        let endpoint = &self.enrollment.endpoint;
        let node = &endpoint.peer.name;
        let address = endpoint.peer.address;
        let output = self.run(&format!("{AGENT_FILE} {extra_args}join prepare"), "").await?;
        let request: JoinRequest = serde_json::from_slice(&output).map_err(|error| {
            Failure::invalid(format!("failed to parse the agent's join request: {error}"))
        })?;
        if request.statement.node != *node {
            let message = format!("the machine for {node} identifies itself as {}", request.statement.node);
            return Err(Failure::not_owned(message));
        }
        let certificate =
            self.shared.options.trust.admit(&request, endpoint.role, address).map_err(denied)?;
        self.run(&format!("{AGENT_FILE} {extra_args}join accept"), certificate).await?;
        let _ = self.shared.updates_sender.send(FleetEvent::Admitted(node.clone()));
        Ok(())
    }

    /// If the keyring holds a renewed certificate that the node lacks, installs it over SSH. A node with an
    /// expired certificate cannot reach the masters, so it cannot get the new one from a manifest.
    async fn renew(&self, installed: &InstalledFiles) -> Result<(), Failure> {
        let node = &self.enrollment.endpoint.peer.name;
        let renewed = self.shared.options.trust.renewed_certificate(node).map_err(denied)?;
        let Some(newest) = renewed else { return Ok(()) };
        if installed.certificate.as_deref() == Some(Digest::of(newest.as_bytes()).as_str()) {
            return Ok(());
        }
        self.run(&format!("{AGENT_FILE} join renew"), newest).await.map(drop)
    }

    async fn start(&self) -> Result<(), Failure> {
        let output = self.run(START_AGENT, "").await?;
        let log = String::from_utf8_lossy(&output);
        if log.trim().is_empty() {
            return Ok(());
        }
        let node = &self.enrollment.endpoint.peer.name;
        let log = log.lines().join("; ");
        Err(Failure::invalid(format!("the agent on {node} keeps crashing: {log}"))
            .with_hint(format!("see `castrum node logs {node} agent`")))
    }
}
