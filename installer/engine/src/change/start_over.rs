//! Corrects a failed first `apply` by removing the unfinished installation, if it cannot be changed in place.
//!
//! The state must say that the platform has never converged. It may be stale, and an unfinished cluster may be in use, so the
//! masters' disks must also show that nothing was deployed.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::names::{NodeName, ResourceKind, Role};
use castrum_planner::destroy::plan_destroy;
use castrum_planner::lock::{ClusterRecord, existing_machines};
use castrum_planner::plan::{Forecast, Plan, Progress};
use castrum_state::keyring::{Keyring, KeyringError};
use castrum_state::store::Project;
use castrum_state::text::clean;
use castrum_transport::Limits;

use super::approve::approve_start_over;
use super::frontend::{Confirmation, Frontend, Report};
use super::intent::Intent;
use super::operation::{Operation, RunResult, classify_progress};
use super::prepare::prepare;
use super::report::{PlanReport, removed_paths};
use crate::access::environment::real_fleet;
use crate::access::kubeconfig::remove_kubeconfigs;
use crate::access::kubernetes::SIMULATED_RELEASES_FILE;
use crate::access::moved_hosts::{find_moved_hosts, member_address};
use crate::access::preview::{Preview, preview};
use crate::access::site_preflight::preflight;
use crate::cancel::Cancel;
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::reconcile::{Noop, machine_endpoint};

const FIND_WORKLOAD: &str = include_str!("find-workload.sh");
const SEARCH_TIMEOUT: Duration = Duration::from_mins(1);

/// An unfinished installation that `apply` removes before it installs the cluster again.
pub(crate) struct StartOver<'a> {
    context: &'a Context,
    record: ClusterRecord,
    preview: Preview,
}

impl<'a> StartOver<'a> {
    /// Returns `None` if the blueprint can be applied in place, or if the cluster may have data. Writes nothing.
    pub(crate) async fn find(context: &'a Context, frontend: &dyn Frontend) -> Result<Option<Self>, Error> {
        let Some(mut record) = context.record()? else { return Ok(None) };
        if !record.state.is_installing() || context.stack.kubernetes().is_none() {
            return Ok(None);
        }

        for host in Box::pin(find_moved_hosts(context, &record)).await?.0 {
            host.record(&mut record);
        }
        let preview = Box::pin(preview(context, &Silent, Some(record.clone()))).await?;
        if preview.newer_state.is_some() || !preview.observed.unobserved.is_empty() {
            return Ok(None);
        }

        let found = Self { context, record, preview };
        let Some(obstacle) = Box::pin(found.find_obstacle()).await else { return Ok(None) };
        if let Err(error) = Box::pin(found.require_unused()).await {
            frontend.note(&format!(
                "note: the first `apply` never finished, but Castrum does not start over: {}\n",
                error.summary()
            ));
            return Ok(None);
        }

        frontend.note(&format!(
            "The first `apply` never finished, and cannot be corrected in place: {obstacle}.\n\
             Nothing was deployed, so Castrum starts over. This plan removes the installation, and a second one installs the cluster.\n"
        ));
        Ok(Some(found))
    }

    /// Why an ordinary `apply` would be refused, or would need a quorum that may never have formed.
    async fn find_obstacle(&self) -> Option<String> {
        let Preview { desired, observed, .. } = &self.preview;
        let has_other_masters = !desired.masters().map(|(name, _)| name).eq(self.record.state.masters());
        let has_other_address = desired.masters().any(|(name, node)| {
            let current = observed.machine(&node.machine).and_then(|machine| machine.address);
            member_address(&self.record, name).is_some_and(|recorded| current != Some(recorded))
        });
        if has_other_masters || has_other_address {
            return Some("the masters or their addresses have changed".to_owned());
        }

        let plan = Box::pin(prepare(self.context, &Silent, Intent::default())).await;
        let error = plan.and_then(|plan| plan.report.check()).err()?;
        (error.class == ErrorClass::Refused).then(|| error.summary())
    }

    /// Fails unless a majority of the masters has stored no workload. Every write to etcd reaches a majority.
    async fn require_unused(&self) -> Result<(), Error> {
        let Preview { desired, observed, .. } = &self.preview;
        let has_disks = observed
            .resources
            .keys()
            .any(|path| matches!(path.kind, ResourceKind::Machine | ResourceKind::Volume));
        if !has_disks {
            return Ok(());
        }

        let masters = self.record.state.masters();
        let mut failures = Vec::new();
        for master in masters {
            match Box::pin(self.find_workload(master)).await {
                Ok(None) => {}
                Ok(Some(key)) => {
                    return Err(Error::refused(format!("the cluster was used; {master} stores `{key}`")));
                }
                Err(error) => failures.push(format!("{master}: {}", error.summary())),
            }
        }

        // etcd starts only after its members are recorded, and a master that answers has confirmed the state.
        let has_never_started =
            !desired.is_bootstrapped() && masters.iter().any(|master| observed.heartbeat(master).is_some());
        if has_never_started || failures.len() * 2 < masters.len() {
            return Ok(());
        }
        Err(Error { causes: failures, ..Error::refused("too few masters can be checked for data") })
    }

    /// The etcd key of one workload on the disk of `master`, which the blueprint may now list under another name.
    async fn find_workload(&self, master: &NodeName) -> Result<Option<String>, Error> {
        let Self { context, record, preview } = self;
        let missing = || Error::other("its machine is missing or unreachable");
        let path =
            preview.observed.machine_paths().find(|path| path.name == master.as_str()).ok_or_else(missing)?;
        if !context.environment().has_machines() {
            let has_releases = context.project.work_dir().join(SIMULATED_RELEASES_FILE).exists();
            return Ok(has_releases.then(|| SIMULATED_RELEASES_FILE.to_owned()));
        }

        let resource = &preview.observed.resources[path];
        let declared = existing_machines(&context.blueprint, &record.pins.sites, &path.site);
        let former = preview.desired.undeclared_hosts.get(path).and_then(|host| host.ssh().cloned());
        let host = declared.into_values().chain(former).find(|host| host.id() == resource.id);
        let endpoint = machine_endpoint(master, Role::Master, resource, host).ok_or_else(missing)?;
        let fleet = real_fleet(context, record, &context.trust(&record.pins.cluster_id)?)?;
        let session = fleet.session(&endpoint).await?;

        let shell = if session.user() == "root" { "sh -s" } else { "sudo -n sh -s" };
        let output = session
            .check(shell, FIND_WORKLOAD, &Limits::time_limit(SEARCH_TIMEOUT))
            .await
            .with_class(ErrorClass::Other)?;
        Ok(String::from_utf8_lossy(&output.stdout).lines().next().map(clean))
    }

    /// The plan that deletes every resource.
    pub(crate) fn report(&self) -> PlanReport {
        let Preview { observed, clock, .. } = &self.preview;
        let rounds = vec![plan_destroy(observed, clock.now()), Plan::default()];
        let forecast = Forecast { rounds, classes: [].into(), progress: Progress::Converged };

        let later =
            observed.resources.keys().filter(|path| !removed_paths(&forecast).any(|first| first == *path));
        let blocked_removals = later.cloned().collect();
        PlanReport { blocked_removals, ..self.preview.report(forecast) }
    }

    /// Asks for approval, deletes the resources and empties the state.
    pub(crate) async fn remove(self, operation: &Operation<'_>) -> Result<(), Error> {
        preflight(&self.preview).await?;
        let approval = approve_start_over(operation.frontend, &self.report())?;
        // The prompt may have been open for long.
        Box::pin(self.require_unused()).await?;

        let Self { context, record, preview } = self;
        let operation = operation.nested(context, "start-over");
        let events = operation.start_run(&record.pins.cluster_id, &preview.clock)?;
        let engine = operation.engine(&approval, preview.sites, Arc::new(Noop), None, events);
        let outcome = operation.run(&engine, engine.destroy()).await?;

        let failure = classify_progress(&outcome);
        RunResult::finish(&engine, outcome, failure, &[]);
        if let Some(class) = failure {
            return Err(Error::new(class, "the unfinished installation was only partly removed")
                .hint("run `castrum destroy` to remove the rest, and then `castrum apply`"));
        }
        clear_node_state(&context.project, operation.frontend, record)
    }
}

/// Hides the notes of a trial plan, which the real plan repeats.
struct Silent;

impl Notifier for Silent {
    fn note(&self, _text: &str) {}
}

impl Frontend for Silent {
    fn report(&self, _report: Report<'_>) {}

    fn confirm(&self, _request: Confirmation<'_>) -> Result<(), Error> {
        Err(Error::end_of_dry_run())
    }

    fn cancellation(&self) -> Cancel {
        Cancel::new().1
    }
}

/// Forgets the destroyed nodes in the keyring, and empties the state. The lock file stays, and so do the keys, which backups need.
pub(crate) fn clear_node_state(
    project: &Project,
    frontend: &dyn Frontend,
    mut record: ClusterRecord,
) -> Result<(), Error> {
    if let Err(error) = remove_kubeconfigs(project, &record) {
        frontend.note(&format!("warning: failed to remove the cluster's kubeconfig: {error}\n"));
    }

    record.reset();
    record.serial += 1;
    project.replace_state(&record)?;
    let _ = std::fs::remove_file(project.work_dir().join(SIMULATED_RELEASES_FILE));

    if project.has_keyring()? {
        let file = project.keyring(&record.pins.cluster_id)?;
        if let Err(error) = file.open() {
            let path = file.path().display();
            // All nodes are deleted, so an unreadable keyring is only a warning.
            frontend.note(&format!(
                "warning: {error}\nhint: this keyring is no longer needed, unless you have backups; remove `{path}` before the next `castrum apply`\n"
            ));
            return Ok(());
        }

        file.update(|keyring: &mut Keyring| {
            let nodes: Vec<_> = keyring.enrollments().map(|(node, _)| node.clone()).collect();
            for node in nodes {
                keyring.forget(&node);
            }
            Ok::<(), KeyringError>(())
        })?;
    }
    Ok(())
}
