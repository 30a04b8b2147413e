//! Finds the cluster again after `.castrum/` was lost: fetches the state and the keyring. If no backup store has that, installs
//! a new one on the nodes.
//!
//! ```text
//! labels, agents' answers ──▶ findings ──▶ nothing to do
//!                                │  └────▶ ambiguous: refused
//!                                ▼
//!                keyring missing, or not on every node ──▶ plan ──▶ approval ──▶ new keyring ──▶ readmit each node
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{Digest, ResourcePath, Role};
use castrum_model::resource::PowerState;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_planner::recover::{
    Confidence, Finding, OldCaNodes, ProbeResult, ProbeResults, assess, forecast_recover, is_refused,
    old_ca_nodes,
};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::files::cannot_write;
use castrum_project::pin::pin_agent;
use castrum_project::providers::ssh_options;
use castrum_provider::{Fleet, NodeEndpoint};
use castrum_provider_ssh::SshOptions;
use castrum_reconcile::fleet::identify::{
    IdentifyOptions, IdentifyResults, fingerprint, identify_all, identity_from_status,
};
use castrum_reconcile::reach;
use castrum_state::keyring::Seeds;
use castrum_state::keyring::trust::{Trust, unix_seconds};

use crate::access::context::ClusterAccess as _;
use crate::access::environment::artifact_cache;
use crate::access::fleet::real_fleet;
use crate::access::preview::{Preview, preview};
use crate::access::state_copy::newer_copy;
use crate::backup::recovery::try_fetch_keyring;
use crate::backup::stages::bucket::update_keyring;
use crate::change::administrators::writable_keyring;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend, Report};
use crate::change::operation::{Operation, RunResult, classify_progress};

/// The state collected while identifying the cluster's machines.
struct Discovery<'a> {
    context: &'a Context,
    /// The user's own SSH login. `None` for simulated machines, which have no SSH server.
    login: Option<SshOptions>,
    record: ClusterRecord,
    preview: Preview,
    trust: Option<Arc<Trust>>,
    responses: ProbeResults,
    identified: IdentifyResults,
}

/// Replaces missing or stale state with the masters' copy, and re-enrolls the nodes that trust a lost keyring. `None` if no
/// node needs that.
pub async fn recover(context: &Context, frontend: &dyn Frontend) -> Result<Option<RunResult>, Error> {
    let mut discovery = Discovery::with_stored_keyring(context, frontend).await?;
    let Preview { desired, observed, .. } = &discovery.preview;
    let findings = assess(desired, observed, &discovery.responses);
    let to_readmit = old_ca_nodes(desired, observed, &discovery.responses);
    let is_ambiguous = is_refused(desired, &findings);
    let is_intact = discovery.trust.is_some() && to_readmit.reachable.is_empty();

    frontend.report(Report::Recovery {
        findings: &findings,
        has_keyring: discovery.trust.is_some(),
        is_final: is_ambiguous || is_intact,
        now: discovery.preview.clock.now(),
    });
    if is_ambiguous {
        return Err(ambiguity_error(&findings));
    }

    let has_machines = observed.resources.values().any(|entry| entry.machine.is_some());
    if is_intact {
        if !discovery.recover_state(frontend)? {
            frontend.note(
                "nothing to recover: the state is current, and every reachable node trusts the keyring\n",
            );
        }
        return Ok(None);
    }
    if discovery.trust.is_none() && !has_machines {
        frontend
            .note("the cluster has no machines; `castrum apply` creates them together with a new keyring\n");
        return Ok(None);
    }

    discovery.check_access(&to_readmit)?;
    // A dry run ends at its first approval, and the new keyring is the larger change.
    if frontend.is_dry_run() {
        frontend.note("Missing or stale state is first replaced with the masters' copy.\n");
    } else {
        discovery.recover_state(frontend)?;
    }
    discovery.readmit(frontend, &to_readmit).await.map(Some)
}

fn ambiguity_error(findings: &[Finding]) -> Error {
    let ambiguous = findings.iter().filter(|finding| finding.confidence == Confidence::Ambiguous);
    let mut error =
        Error::refused("recovery is refused because some resources are ambiguous; nothing was changed");
    for finding in ambiguous {
        error.causes.push(format!("{}: {}", finding.resource, finding.evidence));
        error.hints.extend(finding.hint.clone());
    }
    error
}

impl<'a> Discovery<'a> {
    /// Begins with the keyring of the backup store, if the project has none and the nodes still trust that one.
    async fn with_stored_keyring(context: &'a Context, frontend: &dyn Frontend) -> Result<Self, Error> {
        let project = &context.project;
        let may_fetch = context.has_machines() && project.remote().is_none() && !project.has_keyring()?;
        let mut has_fetched = false;
        if may_fetch && frontend.is_dry_run() {
            frontend.note(
                "If the backup store has the keyring, that is fetched instead of creating a new one.\n",
            );
        } else if may_fetch {
            let _operation = Operation::begin(context, frontend, "state recover")?;
            has_fetched = try_fetch_keyring(context, frontend).await?;
        }

        let discovery = Box::pin(Self::begin(context, frontend)).await?;
        let Preview { desired, observed, .. } = &discovery.preview;
        if !has_fetched || old_ca_nodes(desired, observed, &discovery.responses).reachable.is_empty() {
            return Ok(discovery);
        }

        // The nodes must not return to keys that a rotation has revoked.
        frontend.note("warning: the nodes do not trust the fetched keyring, so it is discarded\n");
        let keyring = project.keyring(&discovery.record.pins.cluster_id)?;
        drop(discovery);
        std::fs::remove_file(keyring.path()).map_err(|error| cannot_write(keyring.path(), &error))?;
        Box::pin(Self::begin(context, frontend)).await
    }

    async fn begin(context: &'a Context, frontend: &dyn Frontend) -> Result<Self, Error> {
        let record = context.existing_record()?;
        let preview = preview(context, frontend, Some(record.clone())).await?;
        let trust =
            context.project.has_keyring()?.then(|| context.trust(&record.pins.cluster_id)).transpose()?;
        let authority = trust.as_ref().and_then(|trust| fingerprint(&trust.ca_pem()));
        let has_machines = context.has_machines();
        let mut discovery = Self {
            responses: ProbeResults { answers: BTreeMap::new(), authority },
            identified: IdentifyResults::default(),
            login: has_machines.then(|| ssh_options(context.base_dir.clone())).transpose()?,
            context,
            record,
            preview,
            trust,
        };
        discovery.record_reachable_nodes();

        // Private agents show their host keys only once a master's is accepted.
        let mut accepted = BTreeMap::new();
        loop {
            discovery.identify_over_ssh(&accepted).await;
            let mut unknown = discovery.identified.unknown_host_keys.clone();
            unknown.retain(|path, _| !accepted.contains_key(path));
            if unknown.is_empty() || !frontend.accept_host_keys(&fingerprints(&unknown))? {
                return Ok(discovery);
            }
            accepted.extend(unknown);
        }
    }

    /// Records the identity of nodes that already report their status.
    fn record_reachable_nodes(&mut self) {
        let Preview { desired, observed, .. } = &self.preview;
        for (name, node) in desired.nodes.iter() {
            let entry = observed.heartbeat(name);
            let is_on = power(observed, &node.machine) == Some(PowerState::On);
            if let Some(heartbeat) = entry.filter(|_| is_on) {
                let answer = identity_from_status(&heartbeat.status, self.responses.authority.as_ref());
                self.responses.answers.insert(node.machine.clone(), answer);
            }
        }
    }

    /// Identifies over SSH every machine that is still unidentified and not known to be off or paused.
    async fn identify_over_ssh(&mut self, accepted: &BTreeMap<ResourcePath, String>) {
        let Some(ssh) = &self.login else { return };
        let mut machines = endpoints(&self.preview.desired, &self.preview.observed);
        let mut masters = machines.clone();
        masters.retain(|_, endpoint| endpoint.role == Role::Master);
        machines
            .retain(|path, _| !matches!(self.responses.answers.get(path), Some(ProbeResult::Identified(_))));

        let trust = self.trust.as_deref();
        let bastions = self.context.bastions(&self.record);
        let cluster = &self.record.pins.cluster_id;
        let options = IdentifyOptions { cluster, ssh, bastions, trust, masters: &masters, accepted };
        identify_all(&options, &machines, &mut self.identified).await;
        self.responses.answers.append(&mut self.identified.answers);
    }

    /// Fails if a machine's SSH host key is unverified, or if the keyring is missing and no node can be
    /// reached to install a new one, or no master to read the seeds from.
    fn check_access(&self, to_readmit: &OldCaNodes) -> Result<(), Error> {
        if !self.identified.unknown_host_keys.is_empty() {
            let text = "some machines have unknown SSH host keys; nothing was changed";
            return Err(Error::refused(text).hint(
                "compare the fingerprints above with those on the machines, then pass `--accept-host-keys`",
            ));
        }
        if self.login.is_some() && self.trust.is_none() && to_readmit.reachable.is_empty() {
            let text = "SSH login failed on every machine, so a new keyring cannot be installed";
            return Err(Error::refused(text)
                .hint("make a key from `access.authorizedKeys` available in `ssh-agent` or `~/.ssh`"));
        }
        let needs_seeds =
            self.login.is_some() && self.trust.is_none() && self.context.stack.has_credentials();
        if needs_seeds && self.identified.seeds.is_empty() {
            let text = "the keys of the stack's CAs and secrets could not be read from any master; nothing was changed";
            return Err(Error::refused(text)
                .hint("start a master and make it reachable over SSH, or restore `.castrum/keyring` from a copy")
                .hint("if all masters are lost too, run `castrum destroy` and create a new cluster"));
        }
        Ok(())
    }

    /// Replaces missing or stale state with the newest copy on the masters. Returns whether it did.
    fn recover_state(&mut self, frontend: &dyn Frontend) -> Result<bool, Error> {
        let context = self.context;
        let _operation = Operation::begin(context, frontend, "state recover")?;
        let copies = self.identified.state_copies.drain(..).chain(self.preview.newer_state.take());
        let Some(copy) = newer_copy(&context.project, copies)? else {
            return self.preview.refuse_outdated_state(&context.project).map(|()| false).map_err(|error| {
                Error::refused(format!("{}, and no reachable master has a copy", error.message))
                    .hint("start a master; if all are lost, run `castrum backup restore` with a backup, or `castrum destroy`")
            });
        };

        let recovered = ClusterRecord::from_text(&copy.text).with_class(ErrorClass::Other)?;
        let found = &recovered.pins.cluster_id;
        if *found != self.record.pins.cluster_id {
            return Err(Error::refused(format!("the masters have the state of the cluster {found}")));
        }
        // Castrum opens every recorded site with the user's credentials, so a master must not choose their endpoints.
        for (name, site) in &recovered.pins.sites {
            let known = self.record.pins.sites.get(name);
            let is_locked =
                known.is_some_and(|known| known.provider == site.provider && known.settings == site.settings);
            if !is_locked && !context.blueprint.sites.get(name).is_some_and(|declared| site.matches(declared))
            {
                return Err(Error::refused(format!(
                    "the masters' state has a site `{name}` with settings that this checkout does not know"
                ))
                .hint("pull the blueprint and the lock file that were last applied"));
            }
        }

        approve(frontend, Confirmation::RecoverState)?;
        context.project.replace_state(&recovered)?;
        frontend.note(&format!("recovered `{}` from the masters\n", context.project.state_path().display()));
        self.record = context.existing_record()?;
        Ok(true)
    }

    /// Creates the keyring if necessary, and re-enrolls the nodes that do not trust it yet.
    async fn readmit(mut self, frontend: &dyn Frontend, to_readmit: &OldCaNodes) -> Result<RunResult, Error> {
        let operation = Operation::begin(self.context, frontend, "state recover")?;
        let seeds = Seeds::most_recent(std::mem::take(&mut self.identified.seeds));

        let Preview { desired, observed, clock, .. } = &self.preview;
        let plan = self.preview.report(forecast_recover(desired, observed, to_readmit, clock.now()));
        frontend.report(Report::Plan { plan: &plan, for_approval: true });
        if seeds.is_none() && self.trust.is_none() && !self.context.blueprint.software.is_empty() {
            frontend.note("warning: the masters of this stack keep no copy of the keyring's seeds, so every `generated:` password changes\n");
        }
        let approval = approve(frontend, Confirmation::Recover)?;

        let trust = self.new_keyring(seeds)?;
        let events = operation.start_run(&self.record.pins.cluster_id, clock)?;

        // Use the local node agent binary, because the installed ones may be too old to switch keyrings.
        let Self { context, mut record, preview, identified, .. } = self;
        if let Some(cache) = artifact_cache(&context.blueprint)? {
            pin_agent(&mut record.pins, &cache)?;
        }
        let record = context.platform().record_with_placeholders(Some(record));
        let desired = context.desired(&record, &preview.sites)?;

        let fleet: Arc<dyn Fleet> = if let Some(fleet) = preview.sites.simulated_fleet() {
            fleet
        } else {
            let fleet = real_fleet(context, &record, &trust)?;
            fleet.adopt_sessions(identified.sessions, identified.node_states).await;
            Arc::new(fleet)
        };

        let engine = operation.engine(&approval, preview.sites, fleet, Some(trust), events);
        let outcome = operation.run(&engine, engine.recover(desired, to_readmit)).await?;
        update_keyring(context, frontend, None).await;
        let failure = classify_progress(&outcome);
        Ok(RunResult::finish(&engine, outcome, failure, &[]))
    }

    /// Opens the keyring, creating it if it is missing. Components keep trusting the CAs of the lost keyring.
    fn new_keyring(&self, seeds: Option<Seeds>) -> Result<Arc<Trust>, Error> {
        if self.trust.is_none() {
            let agreed: BTreeSet<Digest> = self.responses.accepted_cas(&self.record.pins.cluster_id);
            let former = agreed.iter().filter_map(|known| self.identified.authorities.get(known).cloned());
            let file = writable_keyring(self.context, &self.record)?;
            file.create_replacement(former.collect(), seeds, unix_seconds())?;
        }
        self.context.trust(&self.record.pins.cluster_id)
    }
}

fn power(observed: &Observed, machine: &ResourcePath) -> Option<PowerState> {
    Some(observed.machine(machine)?.power)
}

/// The SSH endpoints of the machines that may be running.
fn endpoints(desired: &Desired, observed: &Observed) -> BTreeMap<ResourcePath, NodeEndpoint> {
    let may_run = |machine| matches!(power(observed, machine), Some(PowerState::On | PowerState::Unknown));
    let nodes = desired.nodes.iter().filter(|(_, node)| may_run(&node.machine));
    nodes
        .filter_map(|(name, node)| Some((node.machine.clone(), reach(name, node, desired, observed)?)))
        .collect()
}

/// The fingerprint of each host key, or the key itself if it cannot be parsed.
fn fingerprints(keys: &BTreeMap<ResourcePath, String>) -> BTreeMap<ResourcePath, String> {
    let to_fingerprint = |line: &String| {
        let key = castrum_transport::parse_public_key(line);
        key.map_or_else(|_| line.clone(), |key| castrum_transport::fingerprint(&key))
    };
    keys.iter().map(|(path, line)| (path.clone(), to_fingerprint(line))).collect()
}
