//! The life of one node: the real decision over modelled facts, and actions that take their time.

mod members;

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_agent_core::{
    Action, Attempt, Decision, HeldFacts, Progress, Standing, UnitState, apply, begin, decide, runs,
};
use castrum_model::availability::{Availability, Leave, Left};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, Role, Timestamp};
use castrum_model::status::{CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};

use crate::audit::{Happened, Happening};
use crate::chance::Dice;
use crate::node::{Node, System, failed_start};
use crate::place::Place;
use crate::settings::Settings;
use crate::state::{Agenda, Around, What};
use crate::trouble::DISK_FULL;

pub(crate) use members::Bench;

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
/// With the backoff between them, this many failed starts take as long as a real agent needs to report a crash loop.
const CRASH_LOOP_STARTS: u32 = 8;

impl Scene<'_> {
    pub(crate) fn happens(&mut self, what: What) {
        match what {
            What::Ends(action, manifest) => {
                if self.node.run.in_flight.remove(&*action) {
                    self.end(&action, &manifest);
                    self.decides();
                }
            }
            What::Checks(component, process) => {
                self.node.run.checking.remove(&component);
                self.check(&component, process.as_ref());
                // Also where it was for a process that is gone: those of the next one have waited for it.
                self.decides();
            }
            What::TaskEnds(component) => {
                self.task_ends(&component);
                self.decides();
            }
            // Of several that were asked for, the earliest asks for the next: else they would become ever more.
            What::Decides if self.node.run.wake_at.is_some_and(|at| at <= self.now) => {
                self.node.run.wake_at = None;
                self.decides();
            }
            What::Says => self.says(),
            What::Decides | What::Booted | What::Hangs | What::Joins | What::Pulls | What::Succeeds(_) => {}
        }
    }

    fn later(&mut self, millis: u64, what: What) {
        self.agenda.add(self.now.plus(millis), (self.name, self.node.run.life), what);
    }

    /// Decides, begins what is due, and goes on until nothing more happens at this instant.
    pub(crate) fn decides(&mut self) {
        if !self.node.is_awake() {
            return;
        }
        for _ in 0..MAX_ROUNDS {
            let Some(manifest) = self.node.manifest.clone() else { return self.speaks() };
            self.node.facts.on_probation = self.node.probation.is_some();
            let decision = decide(&manifest, &self.node.facts, self.now);
            if self.falls_back(&manifest, &decision) {
                continue;
            }
            let mut moved = false;
            for action in &decision.actions {
                moved |= self.begin(action, &manifest);
            }
            moved |= self.begin_checks(&manifest, &decision);
            if !moved {
                return self.settle(&manifest, &decision);
            }
        }
        self.say(Some("the node does not settle: some action succeeds and changes nothing".to_owned()), None);
    }

    /// Judges the change on probation. Whether the node goes back.
    fn falls_back(&mut self, manifest: &Manifest, decision: &Decision) -> bool {
        let node = &mut *self.node;
        let (Some(probation), Some(before)) = (&mut node.probation, &node.before) else { return false };
        match probation.judge((before, manifest), (&node.facts, decision), self.now) {
            Standing::GoesOn(until) => self.wakes(until),
            Standing::Passed | Standing::Stays(_) => (node.probation, node.before) = (None, None),
            Standing::Failed(ill) => {
                node.fall_back(ill, self.now);
                return true;
            }
        }
        false
    }

    fn wakes(&mut self, at: Timestamp) {
        if self.node.run.wake_at.is_none_or(|held| at < held) {
            self.node.run.wake_at = Some(at);
            self.later(at.since(self.now), What::Decides);
        }
    }

    /// Begins an action that is not under way. True if it ended at once.
    fn begin(&mut self, action: &Action, manifest: &Arc<Manifest>) -> bool {
        if self.node.run.in_flight.iter().any(|other| other == action || members::exclude(other, action)) {
            return false;
        }
        begin(manifest, &mut self.node.facts, action);
        let pace = action.component().map(|component| self.settings.pace(component));
        let range = match (action, pace) {
            (Action::Fetch { .. }, Some(pace)) => pace.fetch,
            (Action::Start { .. } | Action::Restart { .. }, Some(pace)) => pace.start,
            (Action::Join { .. } | Action::Ask { .. } | Action::Seat { .. }, Some(pace)) => pace.join,
            _ => crate::settings::Range::exactly(0),
        };
        let key = (action.as_str(), self.name, action.component(), self.node.facts.attempts.len());
        let millis = self.dice.within(range, key);
        match action {
            Action::Restart { component, process } => {
                let held = self.node.facts.components.get(component);
                let before = held.and_then(|held| held.unit.started_with.clone());
                self.note(|| Happened::Restarting(component.clone(), before, process.clone()));
            }
            Action::Start { component, .. } => self.note(|| Happened::Starting(component.clone())),
            _ => {}
        }
        if millis == 0 {
            self.end(action, manifest);
            return true;
        }
        if let Action::Start { component, process } | Action::Restart { component, process } = action {
            let held = self.node.facts.components.entry(component.clone()).or_default();
            held.unit.state = UnitState::Activating;
            held.unit.started_with = Some(process.clone());
        }
        self.node.run.in_flight.insert(action.clone());
        self.later(millis, What::Ends(Box::new(action.clone()), Arc::clone(manifest)));
        false
    }

    fn end(&mut self, action: &Action, manifest: &Manifest) {
        let attempts = &mut self.node.facts.attempts;
        let before = attempts.iter().position(|attempt| attempt.action == *action);
        let before = before.map(|index| attempts.swap_remove(index));
        match self.fails(action, manifest) {
            None => {
                apply(manifest, &mut self.node.facts, action);
                self.asked(action, before.map_or(0, |attempt| attempt.count));
                self.succeeded(action, manifest);
            }
            Some(error) => {
                // A process that could not be told to read again runs on.
                let ends = action.starts() && !matches!(action, Action::ReloadUnit { .. });
                if let (true, Some(component)) = (ends, action.component())
                    && let Some(held) = self.node.facts.components.get_mut(component)
                {
                    held.unit.state = UnitState::Failed;
                }
                let of = action.component().map(ToString::to_string).unwrap_or_default();
                self.note(|| Happened::Failed(format!("{} {of}: {error}", action.as_str())));
                let count = before.map_or(0, |attempt| attempt.count) + 1;
                let (action, last) = (action.clone(), self.now);
                self.node.facts.attempts.push(Attempt { action, count, last, error: Some(error) });
            }
        }
    }

    /// Who is granted something and has workload all the same asks again, by and by.
    fn asked(&mut self, action: &Action, before: u32) {
        if let Action::Ask { component, .. } = action {
            let attempts = &mut self.node.facts.attempts;
            attempts.retain(
                |other| !matches!(&other.action, Action::Ask { component: of, .. } if of == component),
            );
            attempts.push(Attempt { action: action.clone(), count: before + 1, last: self.now, error: None });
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
                let failures = self.node.failed_starts.entry(component.clone()).or_insert(0);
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
        match action {
            Action::Fetch { .. } if self.node.role == Role::Master => {
                self.around.serve(self.name, self.node);
            }
            Action::Start { component, .. } | Action::Restart { component, .. } => {
                self.note(|| Happened::Started(component.clone()));
                self.sits(manifest, component, Bench::begins);
            }
            Action::Join { component } => self.joined(component),
            Action::Restore { component, id } => {
                self.restored(component);
                self.sits(manifest, component, |bench, member| bench.restored(id, member));
            }
            Action::Leave { component } => {
                // What it has founded within that is no part of what it joins.
                let manifest = self.node.manifest.clone();
                let above = manifest.iter().flat_map(|manifest| manifest.founded_on(component));
                for left in above.chain([component]) {
                    self.around.members.entry(left.clone()).or_default().remove(self.name);
                }
                for left in manifest.iter().flat_map(|manifest| manifest.founded_on(component)) {
                    self.around.founders.entry(left.clone()).or_default().retain(|node| node != self.name);
                }
            }
            Action::Ask { component, want } => self.granted(component, *want),
            Action::Seat { component, .. } => self.seated(manifest, component),
            Action::Equip { credentials } => self.equipped(credentials),
            _ => {}
        }
    }

    fn equipped(&mut self, digest: &Digest) {
        let manifest = self.node.manifest.as_ref();
        let credentials = manifest.and_then(|manifest| manifest.credentials.clone());
        if let Some(credentials) = credentials.filter(|credentials| credentials.digest == *digest) {
            self.note(|| Happened::Equipped(credentials));
        }
    }

    /// A drained node's workload ends by and by, and an active one gets some.
    fn granted(&mut self, component: &ComponentName, want: Availability) {
        self.note(|| Happened::Granted(component.clone(), want));
        let drained = want == Availability::Drained;
        let tasks = self.settings.pace(component).tasks;
        let Some(held) = self.node.facts.components.get_mut(component) else { return };
        held.workload = drained.then(|| held.workload.unwrap_or(tasks));
        self.await_end(component);
    }

    /// A master sees the node off. What is left of it: who is down has nothing that is waited for.
    pub(crate) fn leaves(&mut self, leave: Leave) -> Left {
        let manifest = self.node.manifest.clone();
        let components = manifest.iter().flat_map(|manifest| &manifest.components);
        let names = components.filter(|component| component.availability.is_some()).map(|c| c.name.clone());
        let mut left = Left::default();
        for component in names {
            let held = self.node.facts.components.get(&component).is_some_and(|held| held.member);
            let is_member = held && !self.node.run.left.contains(&component);
            if !is_member || leave <= Leave::Cordon {
                left.members += u32::from(is_member);
                continue;
            }
            if leave == Leave::Drain && self.node.is_heard() {
                self.granted(&component, Availability::Drained);
            }
            let tasks = self.node.facts.components.get(&component).and_then(|held| held.workload);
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
        let left = self.node.facts.components.get(component).and_then(|held| held.workload);
        if left.is_some_and(|left| left > 0) && self.node.run.ending.insert(component.clone()) {
            let range = self.settings.pace(component).end;
            let millis = self.dice.within(range, ("end", self.name, component, left)).max(1);
            self.later(millis, What::TaskEnds(component.clone()));
        }
    }

    fn task_ends(&mut self, component: &ComponentName) {
        self.node.run.ending.remove(component);
        if let Some(held) = self.node.facts.components.get_mut(component) {
            held.workload = held.workload.map(|left| left.saturating_sub(1));
            self.await_end(component);
        }
    }

    /// Lets the checks of whatever waits for them run. True if some gave a result at once.
    fn begin_checks(&mut self, manifest: &Manifest, decision: &Decision) -> bool {
        let mut moved = false;
        for component in &manifest.components {
            let phase = decision.phases.get(&component.name).map(|progress| progress.phase);
            let calm =
                phase == Some(Phase::Healthy) && component.checks.iter().any(|check| check.for_changes);
            if !(calm || matches!(phase, Some(Phase::Settling | Phase::Failing)))
                || self.node.run.checking.contains(&component.name)
            {
                continue;
            }
            let Some(held) = self.node.facts.components.get(&component.name) else { continue };
            if component.unit.is_some() && !runs(component, held) {
                continue;
            }
            let process = held.unit.started_with.clone();
            let again = !held.checks.is_empty();
            let key = ("check", self.name, &component.name, held.unit.restarts);
            let millis = self.dice.within(self.settings.pace(&component.name).check, key);
            let millis = match again {
                _ if calm => CHECK_CALMLY_MS,
                true => millis.max(CHECK_AGAIN_MS),
                false => millis,
            };
            if millis == 0 {
                moved |= self.check(&component.name, process.as_ref());
            } else {
                self.node.run.checking.insert(component.name.clone());
                self.later(millis, What::Checks(component.name.clone(), process));
            }
        }
        moved
    }

    /// Runs the checks of a component. False if the process that they were for is gone.
    fn check(&mut self, name: &ComponentName, process: Option<&Digest>) -> bool {
        let (manifest, shown) = (self.node.manifest.clone(), self.node.clock(self.now));
        let component = manifest.iter().flat_map(|m| &m.components).find(|c| c.name == *name);
        let (Some(component), Some(held)) = (component, self.node.facts.components.get_mut(name)) else {
            return false;
        };
        if held.unit.started_with.as_ref() != process
            || (component.unit.is_some() && held.unit.state != UnitState::Active)
        {
            return false;
        }
        let pace = self.settings.pace(name);
        let broken =
            pace.broken_on.contains(self.name) || pace.breaks_with.iter().any(|text| reads(component, text));
        let alarmed = pace.alarmed_on.contains(self.name);
        let was_well = component
            .health_checks()
            .all(|check| held.checks.get(&check.name).is_some_and(|result| result.verdict == Verdict::Ok));
        for check in &component.checks {
            let (verdict, seen) = match check.for_changes {
                true if alarmed => (Verdict::Critical, "simulated: an alarm"),
                false if broken => (Verdict::Critical, "simulated: broken"),
                _ => (Verdict::Ok, "ok"),
            };
            let since = held.checks.get(&check.name).filter(|c| c.verdict == verdict).map(|c| c.since);
            let since = since.unwrap_or(shown);
            let result = CheckResult { verdict, since, at: shown, seen: seen.to_owned(), leads: false };
            held.checks.insert(check.name.clone(), result);
        }
        if !broken && !was_well {
            self.note(|| Happened::Healthy(name.clone()));
        }
        true
    }

    /// Remembers who is healthy, asks to be woken, and says how it is.
    fn settle(&mut self, manifest: &Manifest, decision: &Decision) {
        for component in &manifest.components {
            let healthy = decision.phases.get(&component.name).is_some_and(|p| p.phase == Phase::Healthy);
            if let (true, Some(held)) = (healthy, self.node.facts.components.get_mut(&component.name)) {
                let process = component.process_digest();
                if held.settled.as_ref() != Some(&process) {
                    held.settled = Some(process);
                    let attempts = &mut self.node.facts.attempts;
                    attempts.retain(|attempt| attempt.action.component() != Some(&component.name));
                }
            }
        }
        if let Some(at) = decision.wake_at {
            self.wakes(at);
        }
        self.say(None, Some((manifest, decision)));
    }

    /// Says how it is before there is anything to converge to.
    pub(crate) fn speaks(&mut self) {
        if self.node.manifest.is_none() {
            self.say(None, None);
        }
    }

    fn say(&mut self, problem: Option<String>, known: Option<(&Manifest, &Decision)>) {
        let components = known.map_or_else(BTreeMap::new, |(m, decision)| self.components(m, decision));
        let availability = known.and_then(|(_, decision)| decision.availability.clone());
        let run = &self.node.run;
        let (generation, content) = (self.node.generation(), self.node.content.as_ref());
        let same = run.status.as_ref().is_some_and(|status| {
            status.started_at == run.started_at
                && status.generation == generation
                && status.content.as_ref() == content
                && status.given_up == self.node.given_up
                && status.problem == problem
                && status.preflight == self.node.facts.preflight
                && status.fell_back == self.node.fell_back
                && status.way_back == self.node.way_back
                && status.components == components
                && status.availability == availability
                && status.credentials == self.node.facts.credentials
                && status.blobs == self.node.facts.blobs
        });
        if same {
            return;
        }
        self.node.run.sequence += 1;
        let since = self.node.run.status.as_ref().and_then(|status| status.problem_since);
        let status = NodeStatus {
            format_version: 1,
            cluster: self.cluster.clone(),
            node: self.name.clone(),
            incarnation: self.node.incarnation.clone(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            agent: self.node.program.clone(),
            given_up: self.node.given_up.clone(),
            boot_id: format!("{}-{}", self.node.incarnation, self.node.run.life),
            sequence: self.node.run.sequence,
            started_at: self.node.run.started_at,
            at: self.node.clock(self.now),
            generation,
            content: content.cloned(),
            components,
            blobs: self.node.facts.blobs.clone(),
            certificates: BTreeMap::new(),
            credentials: self.node.facts.credentials.clone(),
            preflight: self.node.facts.preflight.clone(),
            fell_back: self.node.fell_back.clone(),
            way_back: self.node.way_back.clone(),
            availability,
            problem_since: problem.as_ref().map(|_| since.unwrap_or_else(|| self.node.clock(self.now))),
            problem,
        };
        self.node.run.status = Some(Arc::new(status));
        if self.node.run.reporting {
            return;
        }
        let millis =
            self.dice.within(self.settings.latency.report, ("report", self.name, self.node.run.sequence));
        if millis == 0 {
            return self.says();
        }
        self.node.run.reporting = true;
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

    fn components(
        &mut self,
        manifest: &Manifest,
        decision: &Decision,
    ) -> BTreeMap<ComponentName, ComponentStatus> {
        let shown = self.node.clock(self.now);
        let Node { facts, run, .. } = &mut *self.node;
        run.since.retain(|name, _| decision.phases.contains_key(name));
        let mut components = BTreeMap::new();
        for (name, progress) in &decision.phases {
            let since = run.since.entry(name.clone()).or_insert((progress.phase, shown));
            if since.0 != progress.phase {
                *since = (progress.phase, shown);
            }
            let component = manifest.components.iter().find(|component| component.name == *name);
            let status =
                status(component, progress, since.1, facts.components.get(name), failed_start(facts, name));
            components.insert(name.clone(), status);
        }
        components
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

fn status(
    component: Option<&Arc<ComponentManifest>>,
    progress: &Progress,
    since: Timestamp,
    held: Option<&HeldFacts>,
    failed_start: Option<&Attempt>,
) -> ComponentStatus {
    ComponentStatus {
        applied: component.map_or_else(|| Digest::of(b""), |component| component.digest.clone()),
        phase: progress.phase,
        since,
        note: progress.note.clone(),
        checks: held.map(|held| held.checks.clone()).unwrap_or_default(),
        restarts: held.map_or(0, |held| held.unit.restarts),
        crash_loop: failed_start.is_some_and(|attempt| attempt.count >= CRASH_LOOP_STARTS),
        log: failed_start.and_then(|attempt| attempt.error.clone()).into_iter().collect(),
        restored: held.and_then(|held| held.restored.as_ref()).map(|restored| restored.id.clone()),
        seated: held.and_then(|held| held.seated),
        founding: held.filter(|held| held.member).map_or(0, |held| held.founding),
    }
}
