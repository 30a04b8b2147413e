//! The passes of `watch`. Each pass repairs drift, replaces at most one dead agent, and checks the masters'
//! backups. A pass that finds nothing to do starts no run, so it adds nothing to the journal.

mod policy;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use castrum_kube_api::backups::{BackupProblem, ProblemKind};
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::data_loss::{ObservedVolume, lost_with_resources};
use castrum_planner::health::{ClusterHealth, ObservedApi};
use castrum_planner::lock::{ClusterRecord, NodeLifecycle, StateChange};
use castrum_planner::plan::Action;
use castrum_planner::software::{ReleaseChange, SoftwarePlan};
use itertools::Itertools;

use crate::access::health::observe_api;
use crate::access::preview::{Preview, preview};
use crate::change::applied::unapplied_input;
use crate::change::backups::health::BackupHealth;
use crate::change::checked_plan;
use crate::change::data_loss::observe_volumes;
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::intent::{Goal, Intent};
use crate::change::operation::Operation;
use crate::change::out_of_service::taint_stopped_nodes;
use crate::change::prepare::Plan;
use crate::change::report::PlanReport;
use crate::error::{Error, ErrorClass};
use crate::project::context::Context;
use crate::project::variables::refuse_omitted_variables;
use crate::software::Software;
use policy::WatchedNode;

pub use policy::MaxUnhealthy;

/// After repeated failures, a repair is retried every 2 to the power of this many passes.
const MAX_BACKOFF_EXPONENT: u32 = 6;

#[derive(Debug, Clone, Copy)]
pub struct WatchOptions {
    /// How long an agent must be down before its machine is replaced. `None` replaces none.
    pub replace_after: Option<Duration>,
    /// Also replace agents whose machines may hold workload data, and restore lost volumes from their backups.
    pub allow_data_loss: bool,
    pub max_unhealthy: MaxUnhealthy,
}

/// A condition that may need a person.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum WatchAlert {
    Paused,
    Waiting,
    NodeDown(NodeName),
    NodeUnhealthy(NodeName),
    ComponentUnhealthy(NodeName, ComponentName),
    ApiUnavailable,
    ReleaseUnhealthy(String),
    RepairFailed,
    /// A problem with the backups of the named subject.
    Backup(ProblemKind, String),
    CheckFailed,
}

impl WatchAlert {
    /// The stable name for scripts.
    pub fn name(&self) -> &'static str {
        if let Self::Backup(kind, _) = self { kind.into() } else { self.into() }
    }
}

/// The result of one pass.
#[derive(Debug, Default)]
pub struct WatchPass {
    /// One sentence for each completed action.
    pub actions: Vec<String>,
    /// The conditions that hold now, with their messages.
    pub alerts: BTreeMap<WatchAlert, String>,
    /// Whether every condition was checked. If not, an alert that is absent may still hold.
    pub is_complete: bool,
    /// Whether the health of the nodes and their components was checked.
    pub has_checked_nodes: bool,
    /// Whether the health of the Node objects and the releases was checked.
    pub has_checked_api: bool,
    /// The health problems that this pass saw, including those that need a second pass to become alerts.
    pub problems: BTreeSet<WatchAlert>,
}

/// The state that `watch` keeps between passes.
pub struct Watch {
    options: WatchOptions,
    /// The incarnation of each unreachable machine, and when a pass first found it unreachable.
    down_since: BTreeMap<NodeName, (String, Instant)>,
    /// The health problems in the last pass that checked the nodes.
    unhealthy: BTreeSet<WatchAlert>,
    repairs: Backoff,
    /// Whether the last pass completed a repair.
    has_repaired: bool,
    /// The problems that the masters last reported. They keep firing while the report cannot be read.
    backup_problems: Vec<BackupProblem>,
}

/// Consecutive failures. Retries back off, because each one holds the lock and adds a run.
#[derive(Default)]
struct Backoff {
    /// The last error, until an attempt succeeds.
    failure: Option<String>,
    count: u32,
    passes_to_skip: u32,
}

impl Backoff {
    /// Counts one pass, and returns whether it may make an attempt.
    fn take_turn(&mut self) -> bool {
        let is_due = self.passes_to_skip == 0;
        self.passes_to_skip = self.passes_to_skip.saturating_sub(1);
        is_due
    }

    fn record_failure(&mut self, error: &Error) {
        self.failure = Some(error.summary());
        self.passes_to_skip = (1 << self.count.min(MAX_BACKOFF_EXPONENT)) - 1;
        self.count += 1;
    }
}

/// The work for one run.
enum Repair {
    Platform,
    Software,
    Replace(NodeName),
}

impl Watch {
    /// Fails if the cluster does not exist, or if an applied variable is not set.
    pub fn new(context: &Context, options: WatchOptions) -> Result<Self, Error> {
        let record = context.existing_record()?;
        refuse_omitted_variables(&context.document, &record.pins)?;
        Ok(Self {
            options,
            down_since: BTreeMap::new(),
            unhealthy: BTreeSet::new(),
            repairs: Backoff::default(),
            has_repaired: false,
            backup_problems: Vec::new(),
        })
    }

    /// Runs one pass, or does nothing if another command holds the cluster's lock. Errors become alerts.
    pub async fn pass(&mut self, context: &Context, frontend: &dyn Frontend) -> WatchPass {
        let mut pass = WatchPass::default();
        // The timers survive only a pass that sees the nodes down again.
        let down_since = std::mem::take(&mut self.down_since);
        match Box::pin(self.check_and_repair(context, frontend, &down_since, &mut pass)).await {
            Ok(()) => pass.is_complete = true,
            Err(error) if matches!(error.class, ErrorClass::Locked | ErrorClass::Interrupted) => return pass,
            Err(error) => drop(pass.alerts.insert(WatchAlert::CheckFailed, error.summary())),
        }
        self.account_for_repairs(&mut pass);

        if context.has_kubernetes_api() {
            let health = BackupHealth::observe(context).await;
            if health.unobserved.is_none() {
                self.backup_problems = health.problems;
            }
        }
        for BackupProblem { kind, subject, message } in &self.backup_problems {
            pass.alerts.insert(WatchAlert::Backup(*kind, subject.clone()), format!("{subject}: {message}"));
        }
        pass
    }

    /// Reports a failed repair until a pass succeeds or finds nothing to repair. After a successful one, unready
    /// releases get another pass to recover, but not twice in a row, or constant repairs would silence their alerts.
    fn account_for_repairs(&mut self, pass: &mut WatchPass) {
        pass.alerts.extend(self.repairs.failure.clone().map(|message| (WatchAlert::RepairFailed, message)));

        let has_repaired = !pass.actions.is_empty();
        if has_repaired && !self.has_repaired {
            let is_release = |alert: &WatchAlert| matches!(alert, WatchAlert::ReleaseUnhealthy(_));
            self.unhealthy.retain(|alert| !is_release(alert) || pass.alerts.contains_key(alert));
        }
        self.has_repaired = has_repaired;
    }

    async fn check_and_repair(
        &mut self,
        context: &Context,
        frontend: &dyn Frontend,
        down_since: &BTreeMap<NodeName, (String, Instant)>,
        pass: &mut WatchPass,
    ) -> Result<(), Error> {
        let operation = Operation::begin(context, frontend, "watch")?;
        let record = context.existing_record()?;
        if let Some(input) = unapplied_input(context, &record)? {
            pass.alerts.extend([waiting(input)]);
            return Ok(());
        }
        let preview = preview(context, frontend, Some(record.clone())).await?;
        let mut nodes = watched_nodes(&preview);
        let plan = preview.plan(context.platform(), &context.document, Some(&record))?;
        pass.alerts.extend(hold(&preview, &plan, &nodes, self.options.max_unhealthy));
        let root_causes =
            |health: &ClusterHealth| health.root_causes(&preview.desired, &preview.observed, &[], plan.now);
        if let Some(message) = pass.alerts.get_mut(&WatchAlert::Paused) {
            let health =
                ClusterHealth::new(&preview.desired, &preview.observed, &ObservedApi::Skipped, plan.now);
            if let Some(cause) = root_causes(&health).first() {
                *message = format!("{message}; {}", policy::cause_message(cause));
            }
            return Ok(());
        }

        Box::pin(taint_stopped_nodes(&operation, &preview.sites, &preview.desired, &preview.observed)).await;

        let api = observe_api(context, &preview.desired, &preview.observed, plan.now).await;
        let health = ClusterHealth::new(&preview.desired, &preview.observed, &api, plan.now);
        pass.alerts.extend(policy::health_alerts(&health, &mut self.unhealthy));
        policy::merge_component_alerts(&mut pass.alerts, &root_causes(&health));
        for (name, release) in &context.blueprint.software {
            if let Some(message) = pass.alerts.get_mut(&WatchAlert::ReleaseUnhealthy(name.to_string())) {
                *message = format!("{message} (in the namespace `{}`)", release.namespace);
            }
        }
        pass.has_checked_api = health.api_error.is_none();
        pass.problems.clone_from(&self.unhealthy);

        if self.options.replace_after.is_some()
            && nodes.iter().any(|node| node.is_down)
            && let Some(volumes) = observe_volumes(context, &preview.desired).await
        {
            name_lost_data(&volumes, &preview, &mut nodes);
        }
        let dead_agent = self.dead_agent(&preview, &nodes, down_since, pass);
        pass.has_checked_nodes = true;
        if pass.alerts.contains_key(&WatchAlert::Waiting) {
            return Ok(());
        }
        let repair = if let Some(node) = dead_agent {
            Repair::Replace(node)
        } else if has_possible_steps(&preview, &plan, &nodes) {
            Repair::Platform
        } else {
            let software = Software::load(context, record.pins.software.clone()).await?;
            let mut software = software.plan(context, &preview, false).await?;
            software.postpone_changes_that_need_approval();
            pass.alerts.extend(waiting_releases(&software));
            if let Some(alert) = software_hold(&software) {
                pass.alerts.extend([alert]);
                return Ok(());
            }
            if software.changes.is_empty() {
                self.repairs = Backoff::default();
                return Ok(());
            }
            Repair::Software
        };
        // A simulated site saves its state when it is dropped, which after the run would undo the repair.
        drop(preview);
        if self.repairs.take_turn() {
            match self.run(&operation, record, &repair).await {
                Ok(action) => {
                    self.repairs = Backoff::default();
                    pass.actions.push(action);
                }
                Err(error) if error.class == ErrorClass::Interrupted => return Err(error),
                Err(error) => self.repairs.record_failure(&error),
            }
        }
        Ok(())
    }

    /// Raises an alert for each node that is down, and returns the first one that is due for replacement.
    fn dead_agent(
        &mut self,
        preview: &Preview,
        nodes: &[WatchedNode],
        down_since: &BTreeMap<NodeName, (String, Instant)>,
        pass: &mut WatchPass,
    ) -> Option<NodeName> {
        let mut due = None;
        for node in nodes.iter().filter(|node| node.is_down) {
            let mut message = format!("{} is down", node.name);
            let machine = preview.observed.machine(&preview.desired.nodes[&node.name].machine);
            if let Some((machine, limit)) = machine.zip(self.options.replace_after) {
                let earlier = down_since.get(&node.name).filter(|(seen, _)| *seen == machine.incarnation);
                let since = earlier.map_or_else(Instant::now, |(_, since)| *since);
                self.down_since.insert(node.name.clone(), (machine.incarnation.clone(), since));

                let is_waiting = pass.alerts.contains_key(&WatchAlert::Waiting);
                let obstacle = policy::replacement_obstacle(node, nodes, self.options.allow_data_loss)
                    .or_else(|| is_waiting.then(|| "repairs wait for `castrum apply`".to_owned()));
                match obstacle {
                    Some(obstacle) => message = format!("{message} and is not replaced: {obstacle}"),
                    None if since.elapsed() >= limit => due = due.or_else(|| Some(node.name.clone())),
                    None => {}
                }
            }

            pass.alerts.insert(WatchAlert::NodeDown(node.name.clone()), message);
        }
        due
    }

    /// Runs a repair, and returns a sentence that describes it.
    async fn run(
        &self,
        operation: &Operation<'_>,
        mut record: ClusterRecord,
        repair: &Repair,
    ) -> Result<String, Error> {
        let (replaced, action) = match repair {
            Repair::Platform => (None, "repaired the cluster".to_owned()),
            Repair::Software => (None, "repaired the software".to_owned()),
            Repair::Replace(node) => {
                record.state.apply(StateChange::MarkForReplacement { node: node.clone(), requested: true });
                (Some(node), format!("replaced {node}"))
            }
        };
        let goal =
            if matches!(repair, Repair::Software) { Goal::RepairSoftware } else { Goal::RepairPlatform };
        let allows_restores = self.options.allow_data_loss;
        let intent = Intent { goal, allows_restores, next: Some(record), ..Intent::default() };
        let checked = checked_plan(operation, intent).await?;

        // This plan is from a new observation, so the policy must hold for it too.
        let Plan { preview, report, .. } = checked.plan();
        let nodes = watched_nodes(preview);
        if let Some(node) = nodes.iter().find(|node| Some(&node.name) == replaced && !node.is_down) {
            return Err(Error::refused(format!("{} is reachable again and was not replaced", node.name)));
        }
        let alert = hold(preview, report, &nodes, self.options.max_unhealthy)
            .or_else(|| software_hold(&report.software));
        if let Some((_, message)) = alert {
            return Err(Error::refused(message));
        }

        let approved =
            checked.approve(operation.frontend, Confirmation::Implied("This repairs the cluster."))?;
        let result = Box::pin(approved.execute(operation)).await?;
        let Some(class) = result.run.failure else { return Ok(action) };
        let platform = result.run.outcome.plan.failures.iter();
        let platform = platform.map(|failure| format!("{}: {}", failure.subject, failure.reason));
        let software = result.errors.iter().map(Error::summary);
        let causes = platform.chain(software).take(1).collect();
        Err(Error { causes, ..Error::new(class, "the repair did not complete") })
    }
}

fn watched_nodes(preview: &Preview) -> Vec<WatchedNode> {
    let Preview { desired, observed, clock, .. } = preview;
    let health = ClusterHealth::new(desired, observed, &ObservedApi::Skipped, clock.now());
    let nodes = desired.nodes.iter().map(|(name, node)| WatchedNode {
        name: name.clone(),
        role: node.role,
        is_down: health.nodes[name].is_down(),
        is_cordoned: desired.state.cordons().contains_key(name),
        is_being_replaced: desired.state.lifecycles().get(name).is_some_and(NodeLifecycle::is_requested),
        is_replaceable: !desired.is_existing_host(node) && !desired.warnings.contains_key(&node.machine),
        data_loss: desired.data_loss(&node.machine),
    });
    nodes.collect()
}

/// Replaces the general warning of each node that is down with the data that it holds.
fn name_lost_data(volumes: &[ObservedVolume], preview: &Preview, nodes: &mut [WatchedNode]) {
    let Preview { desired, observed, .. } = preview;
    for node in nodes.iter_mut().filter(|node| node.is_down) {
        let machine = desired.nodes[&node.name].machine.clone();
        let losses = lost_with_resources(desired, observed, &[machine].into(), Some(volumes));
        let names = losses.iter().map(|loss| &loss.data).join(", ");
        node.data_loss = (!names.is_empty()).then(|| format!("loses {names}"));
    }
}

/// Whether `plan` has steps other than those for SSH hosts that do not answer. A run for those would fail in every
/// pass, and its backoff would delay later repairs.
fn has_possible_steps(preview: &Preview, plan: &PlanReport, nodes: &[WatchedNode]) -> bool {
    let is_unreachable_host = |health: &&WatchedNode| {
        let node = &preview.desired.nodes[&health.name];
        preview.desired.is_existing_host(node)
            && preview.observed.resources.get(&node.machine).is_some_and(|host| !host.ready)
    };
    let unreachable: Vec<_> = nodes.iter().filter(is_unreachable_host).collect();
    // Later rounds assume that the steps of the first one succeeded.
    let first_round = plan.forecast.rounds.iter().find(|round| !round.steps.is_empty());
    first_round.into_iter().flat_map(|round| &round.steps).any(|step| {
        let name = step.action.node();
        // A node agent that still reports can receive a new certificate or manifest without SSH.
        let host = unreachable.iter().find(|host| Some(&host.name) == name.as_ref());
        host.is_none_or(|host| !host.is_down && !matches!(step.action, Action::Ensure(_)))
    })
}

fn waiting(reason: &str) -> (WatchAlert, String) {
    (WatchAlert::Waiting, format!("waiting for `castrum apply`: {reason}"))
}

/// The alert that explains why `plan` must not run unattended.
fn hold(
    preview: &Preview,
    plan: &PlanReport,
    nodes: &[WatchedNode],
    limit: MaxUnhealthy,
) -> Option<(WatchAlert, String)> {
    let site = preview.observed.unobserved.first();
    let site = site.map(|site| format!("site `{}` cannot be observed: {}", site.site, site.reason));
    if let Some(reason) = site.or_else(|| policy::pause_reason(nodes, limit)) {
        return Some((WatchAlert::Paused, format!("repairs are paused: {reason}")));
    }
    if !preview.desired.state.restores().is_empty() {
        return Some(waiting("a restore is not finished"));
    }
    if let Some(path) = plan.blocked_removals.iter().find(|path| !policy::may_delete(path.node(), nodes)) {
        return Some(waiting(&format!("the deletion of {path} needs approval")));
    }
    let step = plan.forecast.steps().find(|step| policy::needs_approval(step, nodes))?;
    Some(waiting(&format!("the step `{}` needs approval", step.id)))
}

/// Like [`hold`], for releases.
fn software_hold(plan: &SoftwarePlan) -> Option<(WatchAlert, String)> {
    if let Some(reason) = &plan.unobserved {
        return Some((WatchAlert::CheckFailed, format!("the software cannot be observed: {reason}")));
    }
    (!plan.lost_fields.is_empty()).then(|| waiting("the repair of a release would delete data"))
}

/// The alert for the releases that `watch` leaves as they are.
fn waiting_releases(plan: &SoftwarePlan) -> Option<(WatchAlert, String)> {
    let postponed = plan.postponed.iter().map(|ReleaseChange { action, name, namespace, .. }| {
        format!(
            "in the namespace `{namespace}`, the {} of the release `{name}` needs approval",
            action.as_str()
        )
    });
    let reasons: Vec<_> = postponed.chain(plan.skipped.iter().map(ToString::to_string)).collect();
    (!reasons.is_empty()).then(|| waiting(&reasons.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_gives_an_unready_release_more_time_only_once() {
        let mut watch = Watch {
            options: WatchOptions {
                replace_after: None,
                allow_data_loss: false,
                max_unhealthy: MaxUnhealthy::Nodes(1),
            },
            down_since: BTreeMap::new(),
            unhealthy: BTreeSet::new(),
            repairs: Backoff::default(),
            has_repaired: false,
            backup_problems: Vec::new(),
        };

        for is_forgotten in [true, false] {
            watch.unhealthy.insert(WatchAlert::ReleaseUnhealthy("shop".to_owned()));
            watch.account_for_repairs(&mut WatchPass {
                actions: vec!["repaired".to_owned()],
                ..WatchPass::default()
            });
            assert_eq!(watch.unhealthy.is_empty(), is_forgotten);
        }
    }

    #[test]
    fn failure_stays_reported_while_its_retries_back_off() {
        let mut backoff = Backoff::default();
        let mut attempts = Vec::new();
        for pass in 0..200 {
            if backoff.take_turn() {
                attempts.push(pass);
                backoff.record_failure(&Error::other("the disk is full"));
            }
            assert!(backoff.failure.is_some());
        }
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 127, 191]);
    }
}
