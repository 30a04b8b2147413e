//! Drives a node's [`NodeMachine`](castrum_agent_core::NodeMachine) as the daemon does. Actions, checks and tasks are modelled:
//! they take simulated time, and fail as the site's settings say.

mod membership;

use std::sync::Arc;

use castrum_agent_core::{Action, Now, Round, UnitState, apply_to_files, update_status};
use castrum_model::availability::{Availability, DecommissionProgress, DecommissionStep, RemainingWorkloads};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ClusterId, ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::{CheckResult, Phase, Verdict};
use castrum_model::wireguard;

use crate::audit::{SimEvent, SimEventKind};
use crate::events::{EventQueue, NodeEvent};
use crate::node::{DISK_FULL, Job, Node, OsState};
use crate::peers::Peers;
use crate::quorum::Quorum;
use crate::resources::ResourceStore;
use crate::settings::{Range, Settings};

/// One node, together with the parts of the world that its node agent can see and change.
pub(crate) struct NodeContext<'a> {
    pub(crate) cluster: &'a ClusterId,
    pub(crate) resources: &'a ResourceStore,
    pub(crate) name: &'a NodeName,
    pub(crate) node: &'a mut Node,
    pub(crate) peers: &'a mut Peers,
    pub(crate) queue: &'a mut EventQueue,
    pub(crate) settings: &'a Settings,
    pub(crate) event_log: &'a mut Option<Vec<SimEvent>>,
    pub(crate) now: Timestamp,
}

/// The most reconcile rounds at one instant. An action that succeeds without any effect would otherwise loop
/// forever.
const MAX_ROUNDS: u32 = 500;
/// The minimum interval between runs of a failing check, in milliseconds.
const FAILING_CHECK_INTERVAL_MS: u64 = 1_000;
/// The interval between check runs of a healthy component with upgrade gates (checks that only block
/// upgrades), in milliseconds. Other healthy components are not checked again.
const HEALTHY_CHECK_INTERVAL_MS: u64 = 5_000;

impl NodeContext<'_> {
    pub(crate) fn handle(&mut self, event: NodeEvent) {
        let is_due = |at: Option<Timestamp>| at.is_some_and(|at| at <= self.now);
        let next_check = |name: &ComponentName| self.node.run.checks.get(name)?.next;
        match event {
            NodeEvent::FinishJob(job) => self.finish(job),
            // The guards skip events that were cancelled, or replaced by an earlier one.
            NodeEvent::RunChecks(name) if is_due(next_check(&name)) => self.check(&name),
            NodeEvent::Wake if is_due(self.node.run.wake_at) => self.node.run.wake_at = None,
            NodeEvent::EndTask(component) => self.end_task(&component),
            NodeEvent::ReportStatus => return self.report_status(),
            _ => return,
        }
        self.converge();
    }

    /// Continues the work that does not depend on the node agent, after the world was loaded: systemd finishes starting
    /// units, and the tasks of a drained node go on ending.
    pub(crate) fn resume_host(&mut self) {
        for component in self.node.activating_units() {
            self.node.set_unit(&component, UnitState::Active, self.now);
            self.update_quorum(&component, Quorum::record_start);
        }

        let draining: Vec<_> = self.node.tasks.keys().cloned().collect();
        for component in &draining {
            self.schedule_task_end(component);
        }
    }

    fn schedule(&mut self, millis: u64, event: NodeEvent) {
        self.queue.add(self.now.plus(millis), self.name, self.node.run.boot_count, event);
    }

    fn clocks(&self) -> Now {
        Now { monotonic: self.now, wall: self.node.clock(self.now) }
    }

    /// Runs reconcile rounds until the node is idle or [`MAX_ROUNDS`] is reached, then publishes the status.
    pub(crate) fn converge(&mut self) {
        if !self.node.is_running() {
            return;
        }

        self.node.wake();
        for _ in 0..MAX_ROUNDS {
            let Some(manifest) = self.node.core.manifest().cloned() else { return self.publish(None, None) };
            let observation = self.node.observe(manifest);
            let now = self.clocks();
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

            let mut checks = self.node.run.checks.values();
            let pending = checks.any(|checks| checks.next.is_some() && checks.results.is_empty());
            let warm_up_until = self.node.core.warming_up(&round, pending, self.now);
            if let Some(at) = round.wake_at.into_iter().chain(warm_up_until).min()
                && self.node.run.wake_at.is_none_or(|planned| at < planned)
            {
                self.node.run.wake_at = Some(at);
                self.schedule(at.since(self.now), NodeEvent::Wake);
            }
            return self.publish(warm_up_until.is_none().then_some(&round), None);
        }

        let problem = "the agent keeps repeating an action that succeeds but changes nothing";
        self.publish(None, Some(problem.to_owned()));
    }

    /// Begins an action, if the state machine allows it. Returns the job's ID if the action takes no time;
    /// otherwise schedules the job's end.
    fn begin(&mut self, round: &Round, action: &Action) -> Option<u64> {
        let Ok(true) = self.node.core.begin_action(round, action) else { return None };
        match action {
            Action::Restart { component, process } => {
                let before =
                    round.facts.components.get(component).and_then(|state| state.unit.started_with.clone());
                self.log_event(|| SimEventKind::Restarting(component.clone(), before, process.clone()));
            }
            Action::Start { component, .. } => self.log_event(|| SimEventKind::Starting(component.clone())),
            Action::UpdateOs => self.log_event(|| SimEventKind::UpdatingOs),
            _ => {}
        }
        if let Action::Start { component, .. } | Action::Restart { component, .. } = action {
            let unit = self.node.set_unit(component, UnitState::Activating, self.now);
            unit.starts += 1;
            unit.started_since_boot = true;
        }
        let run = &mut self.node.run;
        if action.starts() || matches!(action, Action::Stop { .. }) {
            // Cancel the component's pending start, as systemd does when it gets a new start or stop.
            run.jobs.retain(|_, job| !(job.action.starts() && job.action.component() == action.component()));
        }
        run.last_job += 1;
        let job = run.last_job;
        run.jobs.insert(job, Job { action: action.clone(), manifest: Arc::clone(&round.manifest) });

        let behavior = action.component().map(|component| self.settings.behavior(component));
        let range = match (action, behavior) {
            (Action::Fetch { .. }, Some(behavior)) => behavior.fetch,
            (Action::Start { .. } | Action::Restart { .. }, Some(behavior)) => behavior.start,
            (Action::SetAvailability { .. } | Action::ChangeMembers { .. }, Some(behavior)) => behavior.join,
            // Longer than the default ready timeout.
            (Action::UpdateOs, _) => Range::exactly(15 * 60_000),
            _ => Range::exactly(0),
        };
        let failures = round.facts.attempts.iter().filter(|attempt| attempt.error.is_some()).count();
        let millis =
            self.settings.rng().within(range, (action.as_str(), self.name, action.component(), failures));
        if millis > 0 {
            self.schedule(millis, NodeEvent::FinishJob(job));
        }
        (millis == 0).then_some(job)
    }

    /// Ends a job, unless it was cancelled: reports its result to the node agent, and applies it on success.
    fn finish(&mut self, job: u64) {
        let Some(Job { action, manifest }) = self.node.run.jobs.remove(&job) else { return };
        let error = self.failure_of(&action, &manifest);
        if let Action::Start { component, .. } | Action::Restart { component, .. } = &action {
            let state = if error.is_some() { UnitState::Failed } else { UnitState::Active };
            self.node.set_unit(component, state, self.now).log.clone_from(&error);
        }
        let now = self.clocks();
        self.node.core.finish_action(&action, error.clone().map_or(Ok(None), Err), now);
        match error {
            None => self.apply_success(&action, &manifest),
            Some(error) => self.log_event(|| SimEventKind::Failed(action, error)),
        }
    }

    /// The simulated error with which the action ends; `None` if it succeeds.
    fn failure_of(&mut self, action: &Action, manifest: &Manifest) -> Option<String> {
        let faults = self.node.faults;
        match action {
            Action::Fetch { .. }
            | Action::Unpack { .. }
            | Action::Configure { .. }
            | Action::WriteLiveConfig { .. }
            | Action::Activate { .. }
                if faults.disk_full =>
            {
                Some(DISK_FULL.to_owned())
            }
            Action::UpdateOs if faults.no_package_mirror => Some("no package mirror is reachable".to_owned()),
            Action::Fetch { .. } if faults.cut_off => Some("no master is reachable".to_owned()),
            Action::Fetch { blob, .. } if !self.peers.serves(&blob.digest) => {
                Some(format!("no master serves {}", blob.digest.short()))
            }
            Action::Start { component, .. } | Action::Restart { component, .. } => {
                let failures = &mut self.node.units.entry(component.clone()).or_default().failures;
                let fails = *failures < self.settings.behavior(component).failing_starts;
                *failures += u32::from(fails);
                fails.then(|| "simulated: the unit did not start".to_owned())
            }
            Action::ChangeMembers { component, .. } => {
                let quorum = self.peers.quorums.get(component)?;
                let operation = manifest.member_operations.get(component)?;
                quorum.rejection(operation, &self.peers.connected).map(str::to_owned)
            }
            Action::SetAvailability { .. } if self.peers.masters.is_empty() => {
                Some("no master is reachable".to_owned())
            }
            Action::SetAvailability { .. } | Action::RunHook { .. }
                if self.peers.lacks_majority(manifest.masters.len()) =>
            {
                Some("simulated: the control plane is down".to_owned())
            }
            Action::Restore { component, .. }
                if self.settings.behavior(component).unrestorable_on.contains(self.name) =>
            {
                Some("simulated: the restore failed".to_owned())
            }
            _ => None,
        }
    }

    fn apply_success(&mut self, action: &Action, manifest: &Manifest) {
        apply_to_files(manifest, &mut self.node.files, action);
        match action {
            Action::Fetch { .. } if self.node.role == Role::Master => self.peers.serve(self.name, self.node),
            Action::Start { component, .. } | Action::Restart { component, .. } => {
                for dependent in manifest.dependents(component) {
                    self.node.run.checks.remove(dependent);
                }
                self.log_event(|| SimEventKind::Started(component.clone()));
                self.update_quorum(component, Quorum::record_start);
            }
            Action::Stop { component } => {
                self.node.set_unit(component, UnitState::Inactive, self.now);
            }
            Action::ReloadLiveConfig { component, .. } => {
                self.log_event(|| SimEventKind::LiveConfigReloaded(component.clone()));
            }
            Action::Forget { component } => {
                self.node.tasks.remove(component);
            }
            Action::Restore { component, id } => {
                self.update_quorum(component, |quorum, member| quorum.record_restore(id, member));
            }
            Action::SetAvailability { component, desired } => self.set_availability(component, *desired),
            Action::ChangeMembers { component, .. } => self.apply_member_operation(manifest, component),
            Action::InstallCredentials { .. } => {
                if let Some(credentials) = manifest.credentials.clone() {
                    self.log_event(|| SimEventKind::CredentialsInstalled(credentials));
                }
                // The daemon exits, and systemd starts it again with the new credentials.
                self.node.start_agent(self.cluster, self.now);
                self.schedule(0, NodeEvent::PullManifest);
            }
            _ => {}
        }
    }

    /// Simulates a master setting the node's availability. On a drained node, the tasks then end one by one.
    fn set_availability(&mut self, component: &ComponentName, desired: Availability) {
        self.log_event(|| SimEventKind::AvailabilitySet(component.clone(), desired));
        if desired == Availability::Drained {
            let behavior = self.settings.behavior(component);
            let initial = RemainingWorkloads { count: behavior.tasks, blocker: None };
            let left = self.node.tasks.entry(component.clone()).or_insert(initial);
            let is_blocked = left.count > 0 && behavior.undrainable_on.contains(self.name);
            left.blocker = is_blocked.then(|| "simulated: a disruption budget blocks the drain".to_owned());
            self.schedule_task_end(component);
        } else {
            self.node.tasks.remove(component);
        }
    }

    /// Applies `step` in each drainable component, and counts the memberships and tasks left. `Cordon` and
    /// `Cancel` only count. `Drain` removes the node once it has no tasks or is down, `Force` at once.
    pub(crate) fn decommission(&mut self, step: DecommissionStep) -> DecommissionProgress {
        let manifest = self.node.core.manifest().cloned();
        let components = manifest.iter().flat_map(|manifest| &manifest.components);

        let mut progress = DecommissionProgress::default();
        for declared in components.filter(|component| component.availability.is_some()) {
            let component = declared.name.clone();
            let is_member = !self.node.run.removed_from.contains(&component);
            if !is_member || step <= DecommissionStep::Cordon {
                progress.members += u32::from(is_member);
                continue;
            }

            if step == DecommissionStep::Drain && self.node.is_reporting() {
                self.set_availability(&component, Availability::Drained);
            }

            let waits_for_tasks = step == DecommissionStep::Drain && self.node.system == OsState::Up;
            match self.node.tasks.get(&component).cloned() {
                Some(RemainingWorkloads { count: count @ 1.., blocker }) if waits_for_tasks => {
                    progress.members += 1;
                    progress.workload += count;
                    progress.blocker = progress.blocker.or(blocker);
                }
                _ => {
                    self.node.run.removed_from.insert(component);
                }
            }
        }
        progress
    }

    fn schedule_task_end(&mut self, component: &ComponentName) {
        let left =
            self.node.tasks.get(component).filter(|left| left.blocker.is_none()).map(|left| left.count);
        if left.is_some_and(|left| left > 0) && self.node.run.ending.insert(component.clone()) {
            let range = self.settings.behavior(component).end;
            let millis = self.settings.rng().within(range, ("end", self.name, component, left)).max(1);
            self.schedule(millis, NodeEvent::EndTask(component.clone()));
        }
    }

    fn end_task(&mut self, component: &ComponentName) {
        self.node.run.ending.remove(component);
        if let Some(left) = self.node.tasks.get_mut(component) {
            left.count = left.count.saturating_sub(1);
            self.schedule_task_end(component);
        }
    }

    /// Schedules the checks that the node agent would run, and drops others. Returns whether any ran at once.
    fn sync_checks(&mut self, round: &Round) -> bool {
        let mut previous = std::mem::take(&mut self.node.run.checks);
        let mut checked = false;
        for component in &round.manifest.components {
            if !self.node.core.runs_checks(round, component) {
                continue;
            }

            let name = &component.name;
            let checks =
                self.node.run.checks.entry(name.clone()).or_insert(previous.remove(name).unwrap_or_default());
            let healthy =
                round.decision.phases.get(name).is_some_and(|progress| progress.phase == Phase::Healthy);
            let has_gates = component.checks.iter().any(|check| check.upgrade_gate);
            // Skip a healthy component without upgrade gates: further check runs would change nothing.
            if checks.next.is_some() || (healthy && !has_gates) {
                continue;
            }

            let range = self.settings.behavior(name).check;
            let duration = self.settings.rng().within(range, ("check", self.name, name, 0_u32));
            let millis = match round.facts.components.get(name).filter(|state| !state.checks.is_empty()) {
                None => duration,
                Some(_) if healthy => HEALTHY_CHECK_INTERVAL_MS,
                Some(_) => duration.max(FAILING_CHECK_INTERVAL_MS),
            };

            if millis == 0 {
                self.check(name);
                checked = true;
            } else {
                checks.next = Some(self.now.plus(millis));
                self.schedule(millis, NodeEvent::RunChecks(name.clone()));
            }
        }
        checked
    }

    fn check(&mut self, name: &ComponentName) {
        let at = self.node.clock(self.now);
        let Some(manifest) = self.node.core.manifest() else { return };
        let component = manifest.component(name);
        let (Some(component), Some(checks)) = (component, self.node.run.checks.get_mut(name)) else { return };

        let behavior = self.settings.behavior(name);
        let is_configured = |text: &String| {
            let is_bundle = component.bundle.as_ref().is_some_and(|bundle| bundle.digest.as_str() == text);
            is_bundle || component.config.values().chain(&component.unit).any(|file| file.contains(text))
        };
        let mut broken =
            behavior.broken_on.contains(self.name) || behavior.breaks_with.iter().any(is_configured);
        let alarmed = behavior.alarmed_on.contains(self.name);

        if behavior.needs_majority {
            if broken {
                self.peers.broken_members(name).insert(self.name.clone());
            } else {
                self.peers.broken_members(name).remove(self.name);
            }
            broken |= self.peers.lacks_majority(manifest.masters.len());
        }

        let previous = checks.results_of(component);
        let was_healthy = component
            .health_checks()
            .all(|check| previous.get(&check.name).is_some_and(|result| result.verdict == Verdict::Ok));

        let results = component.checks.iter().map(|check| {
            let (verdict, output) = match check.upgrade_gate {
                true if alarmed => (Verdict::Critical, "simulated: an alarm"),
                false if broken => (Verdict::Critical, "simulated: broken"),
                _ => (Verdict::Ok, "ok"),
            };
            let unchanged = previous.get(&check.name).filter(|result| result.verdict == verdict);
            let since = unchanged.map_or(at, |result| result.since);
            (check.clone(), CheckResult { verdict, since, at, output: output.to_owned(), is_leader: false })
        });
        checks.results = results.collect();
        checks.next = None;

        if !broken && !was_healthy {
            self.log_event(|| SimEventKind::Healthy(name.clone()));
        }
    }

    /// Updates the status, and sends it to the masters if it has changed.
    fn publish(&mut self, round: Option<&Round>, problem: Option<String>) {
        let now = self.node.clock(self.now);
        let Node { core, files, failed_agent_update, run, .. } = &mut *self.node;
        let Some(status) = &mut *run.status else { return };
        let changed = update_status(status, problem, now, |status| {
            status.failed_agent_update.clone_from(failed_agent_update);
            match round {
                Some(round) => core.write_status(round, status, now),
                None => status.blobs.clone_from(&files.blobs),
            }

            // The simulated network needs no tunnel, so a node counts as having every list.
            let has_tunnel = status.components.contains_key(wireguard::COMPONENT);
            status.wireguard = has_tunnel.then(|| wireguard::Report::assumed(&status.node, u64::MAX));
        });
        if !changed || run.report_scheduled {
            return;
        }
        let millis =
            self.settings.rng().within(self.settings.latency.report, ("report", self.name, status.sequence));
        if millis == 0 {
            return self.report_status();
        }
        run.report_scheduled = true;
        self.schedule(millis, NodeEvent::ReportStatus);
    }

    /// Delivers the node's status to the masters, if it can reach them.
    pub(crate) fn report_status(&mut self) {
        self.node.run.report_scheduled = false;
        if !self.node.is_reporting() {
            return;
        }
        self.node.run.reported_version = self.peers.record_update(self.name, self.node.run.reported_version);
    }

    fn log_event(&mut self, event: impl FnOnce() -> SimEventKind) {
        if let Some(record) = self.event_log {
            record.push(SimEvent { at: self.now, node: self.name.clone(), kind: event() });
        }
    }
}
