//! Drives a node's [`NodeMachine`](castrum_agent_core::NodeMachine) as the daemon does. Actions, checks and tasks are modelled:
//! they take simulated time, and fail as the site's settings say.

mod membership;

use std::sync::Arc;

use castrum_agent_core::{Action, Now, Round, UnitState, apply_to_files, update_status};
use castrum_model::availability::{Availability, Leave, Left};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ClusterId, ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::{CheckResult, Phase, Verdict};

use crate::audit::{Happened, Happening};
use crate::events::{Agenda, What};
use crate::faults::DISK_FULL;
use crate::node::{Job, Node, System};
use crate::peers::Around;
use crate::quorum::Bench;
use crate::random::Dice;
use crate::resources::Place;
use crate::settings::{Range, Settings};

/// One node with what is around it.
pub(crate) struct Scene<'a> {
    pub(crate) cluster: &'a ClusterId,
    pub(crate) place: &'a Place,
    pub(crate) name: &'a NodeName,
    pub(crate) node: &'a mut Node,
    pub(crate) around: &'a mut Around,
    pub(crate) agenda: &'a mut Agenda,
    pub(crate) settings: &'a Settings,
    pub(crate) dice: Dice,
    pub(crate) record: &'a mut Option<Vec<Happening>>,
    pub(crate) now: Timestamp,
}

/// More rounds at one instant than any manifest needs: an action that succeeds and changes nothing would go on for ever.
const MAX_ROUNDS: u32 = 500;
/// How often a check that does not hold is run.
const CHECK_AGAIN_MS: u64 = 1_000;
/// How often the checks of a component that has some for changes are run when they hold. Of others nobody would see it.
const CHECK_CALMLY_MS: u64 = 5_000;

impl Scene<'_> {
    pub(crate) fn happens(&mut self, what: What) {
        let is_due = |at: Option<Timestamp>| at.is_some_and(|at| at <= self.now);
        match what {
            What::Ends(job) => self.finish(job),
            // The guards skip events that were cancelled, or replaced by an earlier one.
            What::Checks(name) if is_due(self.node.run.checks.get(&name).and_then(|checks| checks.next)) => {
                self.check(&name)
            }
            What::Decides if is_due(self.node.run.wake_at) => self.node.run.wake_at = None,
            What::TaskEnds(component) => self.task_ends(&component),
            What::Says => return self.says(),
            _ => return,
        }
        self.converge();
    }

    fn later(&mut self, millis: u64, what: What) {
        self.agenda.add(self.now.plus(millis), self.name, self.node.run.life, what);
    }

    fn clocks(&self) -> Now {
        Now { monotonic: self.now, wall: self.node.clock(self.now) }
    }

    /// Runs rounds until nothing more happens at this instant, and then publishes the status.
    pub(crate) fn converge(&mut self) {
        if !self.node.is_awake() {
            return;
        }
        for _ in 0..MAX_ROUNDS {
            let Some(manifest) = self.node.core.manifest().cloned() else { return self.publish(None, None) };
            let (observation, now) = (self.node.observe(manifest), self.clocks());
            let Ok(Some(round)) = self.node.core.reconcile(observation, now) else { continue };
            for name in &round.read_logs {
                let log = self.node.units.get(name).and_then(|unit| unit.log.clone());
                self.node.core.set_log(name, log.into_iter().collect());
            }
            let instant: Vec<u64> =
                round.decision.actions.iter().filter_map(|action| self.begin(&round, action)).collect();
            let checked = self.sync_checks(&round);
            if checked || !instant.is_empty() {
                for job in instant {
                    self.finish(job);
                }
                continue;
            }
            let pending = self
                .node
                .run
                .checks
                .values()
                .any(|checks| checks.next.is_some() && checks.results.is_empty());
            let warm_up_until = self.node.core.warming_up(&round, pending, self.now);
            if let Some(at) = round.wake_at.into_iter().chain(warm_up_until).min()
                && self.node.run.wake_at.is_none_or(|planned| at < planned)
            {
                self.node.run.wake_at = Some(at);
                self.later(at.since(self.now), What::Decides);
            }
            return self.publish(warm_up_until.is_none().then_some(&round), None);
        }
        self.publish(
            None,
            Some("the node does not settle: some action succeeds and changes nothing".to_owned()),
        );
    }

    /// Begins an action, if the state machine allows it. Returns its job if that takes no time; otherwise schedules its end.
    fn begin(&mut self, round: &Round, action: &Action) -> Option<u64> {
        let Ok(true) = self.node.core.begin_action(round, action) else { return None };
        match action {
            Action::Restart { component, process } => {
                let before =
                    round.facts.components.get(component).and_then(|held| held.unit.started_with.clone());
                self.note(|| Happened::Restarting(component.clone(), before, process.clone()));
            }
            Action::Start { component, .. } => self.note(|| Happened::Starting(component.clone())),
            _ => {}
        }
        if let Action::Start { component, .. } | Action::Restart { component, .. } = action {
            let unit = self.node.set_unit(component, UnitState::Activating, self.now);
            (unit.starts, unit.started_since_boot) = (unit.starts + 1, true);
        }
        let run = &mut self.node.run;
        if action.starts() || matches!(action, Action::Stop { .. }) {
            // systemd cancels a start that a previous agent process requested.
            run.jobs.retain(|_, job| !(job.action.starts() && job.action.component() == action.component()));
        }
        run.last_job += 1;
        let job = run.last_job;
        run.jobs.insert(job, Job { action: action.clone(), manifest: Arc::clone(&round.manifest) });

        let pace = action.component().map(|component| self.settings.pace(component));
        let range = match (action, pace) {
            (Action::Fetch { .. }, Some(pace)) => pace.fetch,
            (Action::Start { .. } | Action::Restart { .. }, Some(pace)) => pace.start,
            (Action::Join { .. } | Action::Ask { .. } | Action::Seat { .. }, Some(pace)) => pace.join,
            _ => Range::exactly(0),
        };
        let failures = round.facts.attempts.iter().filter(|attempt| attempt.error.is_some()).count();
        let millis = self.dice.within(range, (action.as_str(), self.name, action.component(), failures));
        if millis > 0 {
            self.later(millis, What::Ends(job));
        }
        (millis == 0).then_some(job)
    }

    /// Ends a job, unless it was cancelled: changes the host, and tells the state machine.
    fn finish(&mut self, job: u64) {
        let Some(Job { action, manifest }) = self.node.run.jobs.remove(&job) else { return };
        let error = self.fails(&action, &manifest);
        if let Action::Start { component, .. } | Action::Restart { component, .. } = &action {
            let state = if error.is_some() { UnitState::Failed } else { UnitState::Active };
            self.node.set_unit(component, state, self.now).log.clone_from(&error);
        }
        let now = self.clocks();
        self.node.core.finish_action(&action, error.clone().map_or(Ok(None), Err), now);
        match error {
            None => self.succeeded(&action, &manifest),
            Some(error) => self.note(|| Happened::Failed(action, error)),
        }
    }

    /// Why the action fails, if it does.
    fn fails(&mut self, action: &Action, manifest: &Manifest) -> Option<String> {
        let trouble = self.node.trouble;
        match action {
            Action::Fetch { .. }
            | Action::Unpack { .. }
            | Action::Configure { .. }
            | Action::Activate { .. }
                if trouble.disk_full =>
            {
                Some(DISK_FULL.to_owned())
            }
            Action::Fetch { .. } if trouble.cut_off => Some("no master answers".to_owned()),
            Action::Fetch { blob, .. } if !self.around.serves(&blob.digest) => {
                Some(format!("no master serves {}", blob.digest.short()))
            }
            Action::Start { component, .. }
            | Action::Restart { component, .. }
            | Action::ReloadUnit { component, .. } => {
                let failures = &mut self.node.units.entry(component.clone()).or_default().failures;
                let fails = *failures < self.settings.pace(component).failing_starts;
                *failures += u32::from(fails);
                fails.then(|| "simulated: the unit did not start".to_owned())
            }
            Action::Join { component } => {
                let of = manifest.components.iter().find(|c| c.name == *component);
                let from = of.and_then(|c| c.membership.as_ref()?.facts_from.clone())?;
                let members = self.around.members.get(component).filter(|_| !trouble.cut_off);
                let answers = members.is_some_and(|members| members.contains(&from.name));
                (!answers).then(|| format!("{} does not answer as a member", from.name))
            }
            Action::Seat { component, .. } => {
                let (bench, order) = (self.around.benches.get(component)?, manifest.orders.get(component)?);
                bench.refuses(order, &self.around.connected).map(str::to_owned)
            }
            Action::Ask { .. } if self.around.masters.is_empty() => Some("no master answers".to_owned()),
            Action::Restore { component, .. }
                if self.settings.pace(component).unrestorable_on.contains(self.name) =>
            {
                Some("simulated: the snapshot was not laid down".to_owned())
            }
            _ => None,
        }
    }

    fn succeeded(&mut self, action: &Action, manifest: &Manifest) {
        apply_to_files(manifest, &mut self.node.files, action);
        match action {
            Action::Fetch { .. } if self.node.role == Role::Master => self.around.serve(self.name, self.node),
            Action::Start { component, .. } | Action::Restart { component, .. } => {
                for dependent in manifest.standing_on(component) {
                    self.node.run.checks.remove(dependent);
                }
                self.note(|| Happened::Started(component.clone()));
                self.sits(manifest, component, Bench::begins);
            }
            Action::Stop { component } => {
                self.node.set_unit(component, UnitState::Inactive, self.now);
            }
            Action::Forget { component } => {
                self.node.tasks.remove(component);
            }
            Action::Join { component } => self.joined(component),
            Action::Restore { component, id } => {
                self.restored(component);
                self.sits(manifest, component, |bench, member| bench.restored(id, member));
            }
            Action::Leave { component } => self.left(component),
            Action::Ask { component, want } => self.granted(component, *want),
            Action::Seat { component, .. } => self.seated(manifest, component),
            Action::Equip { .. } => {
                if let Some(credentials) = manifest.credentials.clone() {
                    self.note(|| Happened::Equipped(credentials));
                }
                // The daemon exits, and systemd starts it again with the new credentials.
                self.node.start_agent(self.cluster, self.now);
                self.later(0, What::Pulls);
            }
            _ => {}
        }
    }

    /// A master has set the node's availability. The tasks of a drained node end one by one.
    fn granted(&mut self, component: &ComponentName, want: Availability) {
        self.note(|| Happened::Granted(component.clone(), want));
        if want == Availability::Drained {
            self.node.tasks.entry(component.clone()).or_insert(self.settings.pace(component).tasks);
            self.await_end(component);
        } else {
            self.node.tasks.remove(component);
        }
    }

    /// A master sees the node off. What is left of it: who is down has nothing that is waited for.
    pub(crate) fn leaves(&mut self, leave: Leave) -> Left {
        let manifest = self.node.core.manifest().cloned();
        let components = manifest.iter().flat_map(|manifest| &manifest.components);
        let names = components.filter(|component| component.availability.is_some()).map(|c| c.name.clone());
        let mut left = Left::default();
        for component in names {
            let held = self.node.core.state().components.get(&component).is_some_and(|held| held.member);
            let is_member = held && !self.node.run.left.contains(&component);
            if !is_member || leave <= Leave::Cordon {
                left.members += u32::from(is_member);
                continue;
            }
            if leave == Leave::Drain && self.node.is_heard() {
                self.granted(&component, Availability::Drained);
            }
            let tasks = self.node.tasks.get(&component).copied();
            match tasks.filter(|_| leave == Leave::Drain && self.node.system == System::Up) {
                Some(tasks @ 1..) => {
                    (left.members, left.workload) = (left.members + 1, left.workload + tasks);
                }
                _ => drop(self.node.run.left.insert(component)),
            }
        }
        left
    }

    fn await_end(&mut self, component: &ComponentName) {
        let left = self.node.tasks.get(component).copied();
        if left.is_some_and(|left| left > 0) && self.node.run.ending.insert(component.clone()) {
            let range = self.settings.pace(component).end;
            let millis = self.dice.within(range, ("end", self.name, component, left)).max(1);
            self.later(millis, What::TaskEnds(component.clone()));
        }
    }

    fn task_ends(&mut self, component: &ComponentName) {
        self.node.run.ending.remove(component);
        if let Some(left) = self.node.tasks.get_mut(component) {
            *left = left.saturating_sub(1);
            self.await_end(component);
        }
    }

    /// Schedules the checks that are due, and drops all others. Returns whether some returned a result at once.
    fn sync_checks(&mut self, round: &Round) -> bool {
        let (mut previous, mut checked) = (std::mem::take(&mut self.node.run.checks), false);
        for component in &round.manifest.components {
            if !self.node.core.runs_checks(round, component) {
                continue;
            }
            let name = &component.name;
            let checks =
                self.node.run.checks.entry(name.clone()).or_insert(previous.remove(name).unwrap_or_default());
            let healthy =
                round.decision.phases.get(name).is_some_and(|progress| progress.phase == Phase::Healthy);
            // Nothing would observe further runs of a healthy component's health checks.
            if checks.next.is_some() || (healthy && !component.checks.iter().any(|check| check.for_changes)) {
                continue;
            }
            let duration =
                self.dice.within(self.settings.pace(name).check, ("check", self.name, name, 0_u32));
            let millis = match round.facts.components.get(name).filter(|held| !held.checks.is_empty()) {
                None => duration,
                Some(_) if healthy => CHECK_CALMLY_MS,
                Some(_) => duration.max(CHECK_AGAIN_MS),
            };
            if millis == 0 {
                self.check(name);
                checked = true;
            } else {
                checks.next = Some(self.now.plus(millis));
                self.later(millis, What::Checks(name.clone()));
            }
        }
        checked
    }

    /// Runs the checks of a component.
    fn check(&mut self, name: &ComponentName) {
        let at = self.node.clock(self.now);
        let component = self.node.core.manifest().and_then(|m| m.components.iter().find(|c| c.name == *name));
        let (Some(component), Some(checks)) = (component, self.node.run.checks.get_mut(name)) else { return };
        let pace = self.settings.pace(name);
        let broken =
            pace.broken_on.contains(self.name) || pace.breaks_with.iter().any(|text| reads(component, text));
        let alarmed = pace.alarmed_on.contains(self.name);
        let previous = checks.results_of(component);
        let was_healthy = component
            .health_checks()
            .all(|check| previous.get(&check.name).is_some_and(|result| result.verdict == Verdict::Ok));
        let results = component.checks.iter().map(|check| {
            let (verdict, seen) = match check.for_changes {
                true if alarmed => (Verdict::Critical, "simulated: an alarm"),
                false if broken => (Verdict::Critical, "simulated: broken"),
                _ => (Verdict::Ok, "ok"),
            };
            let since = previous
                .get(&check.name)
                .filter(|result| result.verdict == verdict)
                .map_or(at, |result| result.since);
            (check.clone(), CheckResult { verdict, since, at, seen: seen.to_owned(), leads: false })
        });
        (checks.next, checks.results) = (None, results.collect());
        if !broken && !was_healthy {
            self.note(|| Happened::Healthy(name.clone()));
        }
    }

    /// Updates the status, and sends it to the masters if it has changed.
    fn publish(&mut self, round: Option<&Round>, problem: Option<String>) {
        let now = self.node.clock(self.now);
        let Node { core, files, given_up, run, .. } = &mut *self.node;
        let Some(status) = &mut run.status else { return };
        let changed = update_status(status, problem, now, |status| {
            status.given_up.clone_from(given_up);
            match round {
                Some(round) => core.write_status(round, status, now),
                None => status.blobs.clone_from(&files.blobs),
            }
        });
        if !changed || run.reporting {
            return;
        }
        let millis = self.dice.within(self.settings.latency.report, ("report", self.name, status.sequence));
        if millis == 0 {
            return self.says();
        }
        run.reporting = true;
        self.later(millis, What::Says);
    }

    /// Its word is heard.
    pub(crate) fn says(&mut self) {
        self.node.run.reporting = false;
        if !self.node.is_heard() {
            return;
        }
        self.node.run.said = self.around.tell(self.name, self.node.run.said);
    }

    fn note(&mut self, what: impl FnOnce() -> Happened) {
        if let Some(record) = self.record {
            record.push(Happening { at: self.now, node: self.name.clone(), what: what() });
        }
    }
}

/// Whether the component's process reads `text` in its config.
fn reads(component: &ComponentManifest, text: &str) -> bool {
    component.config.values().any(|file| file.contains(text))
}
