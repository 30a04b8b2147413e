//! Finds the cluster again after `.castrum/` was lost, and installs a new keyring on its nodes.
//!
//! ```text
//! labels, agents' answers ──▶ findings ──▶ nothing to do
//!                                │  └────▶ ambiguous: refused
//!                                ▼
//!                keyring missing, or not on every node ──▶ plan ──▶ approval ──▶ new keyring ──▶ readmit each node
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::Peer;
use castrum_model::names::{Digest, ResourcePath};
use castrum_model::resource::{PowerState, ResourceSpec};
use castrum_planner::desired::Desired;
use castrum_planner::lock::Lock;
use castrum_planner::observed::Observed;
use castrum_planner::recover::{
    Answer, Asked, Confidence, Finding, Strangers, forecast_recover, is_refused, judge, strangers,
};
use castrum_provider::{Fleet, Reach};
use castrum_provider_ssh::SshOptions;
use ring::rand::SystemRandom;

use super::context::{Context, assumed_lock};
use super::environment::{pin_local_agent, real_fleet, simulated_fleet, user_login};
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::{Operation, RunResult, classify_progress, unless_forced};
use super::preview::{Preview, preview};
use crate::fleet::identify::{Inquiry, Told, ask as ask_machines, fingerprint, heard};
use crate::keyring::trust::{Trust, unix_seconds};

/// A cluster that was looked for.
struct Search<'a> {
    context: &'a Context,
    /// The user's own SSH login, if the machines can be asked over SSH.
    login: Option<SshOptions>,
    lock: Lock,
    preview: Preview,
    trust: Option<Arc<Trust>>,
    asked: Asked,
    told: Told,
}

/// Recovers access to the cluster. Returns `None` if there is nothing to recover.
pub async fn recover(context: &Context, frontend: &dyn Frontend) -> Result<Option<RunResult>, Error> {
    let search = Search::begin(context, frontend, context.existing_lock()?).await?;
    let (desired, observed) = (&search.preview.desired, &search.preview.observed);
    let findings = judge(desired, observed, &search.asked);
    let strangers = strangers(desired, observed, &search.asked);
    let is_ambiguous = is_refused(desired, &findings);
    frontend.report(Report::Recovery {
        findings: &findings,
        has_keyring: search.trust.is_some(),
        is_final: is_ambiguous || search.is_whole(&strangers),
        now: search.preview.clock.now(),
    });
    if is_ambiguous {
        return Err(refused(&findings));
    }
    if search.is_whole(&strangers) {
        frontend.note(
            "the keyring is there, and every node that could be asked holds to it: nothing is changed\n",
        );
        return Ok(None);
    }
    if search.trust.is_none() && !observed.resources.values().any(|seen| seen.machine.is_some()) {
        frontend.note("there are no machines; `castrum apply` makes a keyring together with them\n");
        return Ok(None);
    }
    search.refuse_blindly(&strangers)?;
    search.readmit(frontend, &strangers).await.map(Some)
}

fn refused(findings: &[Finding]) -> Error {
    let ambiguous = findings.iter().filter(|finding| finding.confidence == Confidence::Ambiguous);
    let mut err = Error::new(ErrorClass::Refused, "what was found contradicts itself, so nothing is changed");
    for finding in ambiguous {
        err.causes.push(format!("{}: {}", finding.resource, finding.found));
        err.hints.extend(finding.remedy.clone());
    }
    err
}

impl<'a> Search<'a> {
    async fn begin(context: &'a Context, frontend: &dyn Frontend, lock: Lock) -> Result<Self, Error> {
        let preview = preview(context, frontend, Some(lock.clone())).await?;
        let trust = context.has_keyring()?.then(|| context.trust(&lock.pins.cluster_id)).transpose()?;
        let authority = trust.as_ref().and_then(|trust| fingerprint(&trust.ca_pem()));
        let mut search = Self {
            asked: Asked { answers: BTreeMap::new(), authority },
            told: Told::default(),
            login: user_login(context)?,
            context,
            lock,
            preview,
            trust,
        };
        search.listen();
        search.ask(&BTreeMap::new()).await;
        let unknown = search.told.unknown.clone();
        if !unknown.is_empty() && frontend.accept_host_keys(&fingerprints(&unknown))? {
            search.ask(&unknown).await;
        }
        Ok(search)
    }

    /// Takes in what is heard of nodes already.
    fn listen(&mut self) {
        let (desired, observed) = (&self.preview.desired, &self.preview.observed);
        for (name, node) in desired.nodes.iter() {
            let seen = observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
            let is_on = power(observed, &node.machine) == Some(PowerState::On);
            if let Some(word) = seen.filter(|_| is_on) {
                let answer = heard(&word.status, self.asked.authority.as_ref());
                self.asked.answers.insert(node.machine.clone(), answer);
            }
        }
    }

    /// Asks every machine that was not heard, and is not known to be off.
    async fn ask(&mut self, accepted: &BTreeMap<ResourcePath, String>) {
        let Some(ssh) = &self.login else { return };
        let known = |path: &ResourcePath| matches!(self.asked.answers.get(path), Some(Answer::Said(_)));
        let mut machines = reaches(&self.preview.desired, &self.preview.observed);
        machines.retain(|path, _| !known(path));
        let trust = self.trust.as_deref();
        let inquiry = Inquiry { cluster: &self.lock.pins.cluster_id, ssh, trust, accepted };
        let told = ask_machines(&inquiry, &machines).await;
        self.asked.answers.extend(told.answers.clone());
        self.told.sessions.extend(told.sessions);
        self.told.held.extend(told.held);
        self.told.authorities.extend(told.authorities);
        self.told.unknown = told.unknown;
    }

    /// Whether there is nothing to recover.
    fn is_whole(&self, strangers: &Strangers) -> bool {
        self.trust.is_some() && strangers.known.is_empty()
    }

    /// A keyring that no node can be brought to would only be in the way.
    fn refuse_blindly(&self, strangers: &Strangers) -> Result<(), Error> {
        if !self.told.unknown.is_empty() {
            let text = "the host keys of some machines are not known, so nothing is changed";
            return Err(Error::new(ErrorClass::Refused, text).hint(
                "compare the fingerprints above with the machines' own, and give `--accept-host-keys`",
            ));
        }
        if self.login.is_some() && self.trust.is_none() && strangers.known.is_empty() {
            let text = "no machine let us in, so no new keyring could be brought to it";
            return Err(Error::new(ErrorClass::Refused, text)
                .hint("log in with a key that `access.authorizedKeys` names, from `ssh-agent` or `~/.ssh`"));
        }
        Ok(())
    }

    /// Creates the keyring if necessary, and readmits the nodes that do not trust it yet.
    async fn readmit(self, frontend: &dyn Frontend, strangers: &Strangers) -> Result<RunResult, Error> {
        let operation = Operation::begin(self.context, frontend, "recover")?;
        let Preview { desired, observed, clock, .. } = &self.preview;
        let plan = self.preview.report(forecast_recover(desired, observed, strangers, clock.now()));
        frontend.report(Report::Plan { plan: &plan, for_approval: true });
        frontend.confirm(Confirmation::Recover)?;
        let trust = self.new_keyring()?;
        let events = operation.start_run(&self.lock.pins.cluster_id, clock)?;
        let (desired, sites) = (self.desired()?, self.preview.sites.clone());
        let fleet = self.fleet(&trust).await?;
        let engine = operation.engine(sites, fleet, Some(trust), events);
        let outcome = unless_forced(&engine.cancel, engine.recover(desired, strangers)).await?;
        let failure = classify_progress(&outcome);
        Ok(RunResult::finish(&engine, outcome, failure))
    }

    /// The keyring, made now if there is none. What the lost one vouched for stays trusted by components.
    fn new_keyring(&self) -> Result<Arc<Trust>, Error> {
        if self.trust.is_none() {
            let agreed: BTreeSet<Digest> = self.asked.agreed(&self.lock.pins.cluster_id);
            let former = agreed.iter().filter_map(|known| self.told.authorities.get(known).cloned());
            let file = self.context.keyring(&self.lock.pins.cluster_id)?;
            file.create_after(former.collect(), unix_seconds(), &SystemRandom::new())?;
        }
        self.context.trust(&self.lock.pins.cluster_id)
    }

    /// With the agent that is here: it knows how to change over, which those on the nodes may not.
    fn desired(&self) -> Result<Desired, Error> {
        let mut lock = self.lock.clone();
        pin_local_agent(self.context, &mut lock)?;
        self.context.desired(&assumed_lock(self.context, Some(lock)), &self.preview.sites)
    }

    async fn fleet(self, trust: &Arc<Trust>) -> Result<Arc<dyn Fleet>, Error> {
        if let Some(fleet) = simulated_fleet(&self.preview.sites) {
            return Ok(fleet);
        }
        let fleet = real_fleet(&self.lock.pins.cluster_id, trust)?;
        fleet.take_over(self.told.sessions, self.told.held).await;
        Ok(Arc::new(fleet))
    }
}

fn power(observed: &Observed, machine: &ResourcePath) -> Option<PowerState> {
    Some(observed.resources.get(machine)?.machine.as_ref()?.power)
}

/// The machines that can be asked.
fn reaches(desired: &Desired, observed: &Observed) -> BTreeMap<ResourcePath, Reach> {
    let one = |(name, node): (&castrum_model::names::NodeName, &castrum_planner::desired::DesiredNode)| {
        let machine = observed.resources.get(&node.machine)?.machine.as_ref()?;
        let may_answer = matches!(machine.power, PowerState::On | PowerState::Unknown);
        let peer = Peer { name: name.clone(), address: machine.address.filter(|_| may_answer)? };
        let existing = match desired.resources.get(&node.machine) {
            Some(ResourceSpec::Machine(spec)) => spec.existing.clone(),
            _ => None,
        };
        let address = machine.public_address.unwrap_or(peer.address);
        Some((node.machine.clone(), Reach { peer, role: node.role, address, existing }))
    };
    desired.nodes.iter().filter_map(one).collect()
}

/// The fingerprint of each host key, or the key itself if it cannot be parsed.
fn fingerprints(keys: &BTreeMap<ResourcePath, String>) -> BTreeMap<ResourcePath, String> {
    let of = |line: &String| {
        let key = castrum_transport::parse_public_key(line);
        key.map_or_else(|_| line.clone(), |key| castrum_transport::fingerprint(&key))
    };
    keys.iter().map(|(path, line)| (path.clone(), of(line))).collect()
}
