//! Takes and tests the snapshots of components on a master, over SSH. Their plaintext never touches the local disk.

use async_trait::async_trait;
use bytes::Bytes;
use castrum_backup::Store;
use castrum_backup::snapshot::{self, Origin, Script, Scripts};
use castrum_config::stack::ScriptKind;
use castrum_model::backup::{Backup, BackupReason};
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::backup::{healthy_masters, running_version, script};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::record::Pins;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_reconcile::fleet::RealFleet;
use castrum_reconcile::reach;
use castrum_reconcile::script::{ScriptError, ScriptRunner};
use castrum_state::text::chain;
use castrum_transport::Stdin;
use tokio::sync::mpsc;

use crate::access::fleet::real_fleet;
use crate::access::preview::{Preview, preview};
use crate::notifier::Notifier;

/// The observed masters of a cluster.
pub(crate) struct Snapshotter<'a> {
    notifier: &'a dyn Notifier,
    desired: Desired,
    observed: Observed,
    pins: Pins,
    fleet: RealFleet,
}

impl<'a> Snapshotter<'a> {
    pub(crate) async fn observe(context: &Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let current = preview(context, notifier, Some(context.existing_record()?)).await?;
        Self::new(context, notifier, &current)
    }

    /// Refuses the machines of a cluster that has since been rebuilt elsewhere.
    pub(crate) fn new(
        context: &Context,
        notifier: &'a dyn Notifier,
        current: &Preview,
    ) -> Result<Self, Error> {
        current.refuse_abandoned_machines(&context.project)?;

        let Preview { desired, observed, .. } = current;
        let record = context.existing_record()?;
        let fleet = real_fleet(context, &record, &context.trust(&record.pins.cluster_id)?)?;
        Ok(Self { notifier, desired: desired.clone(), observed: observed.clone(), pins: record.pins, fleet })
    }

    pub(super) async fn take(
        &self,
        store: &Store,
        component: &ComponentName,
        reason: BackupReason,
    ) -> Result<Backup, Error> {
        let master = self.connect(component).await?;
        let node = master.runner.node;
        self.notifier.note(&format!("{component}: taking a snapshot on {node}, and verifying it\n"));

        Ok(snapshot::take(store, &master, self.origin(component, node, reason)).await?)
    }

    /// Takes a snapshot from the files on `node`. The inner error says why the scripts cannot use those files.
    pub(crate) async fn salvage(
        &self,
        store: &Store,
        component: &ComponentName,
        node: &NodeName,
    ) -> Result<Result<Backup, String>, Error> {
        let Self { desired, observed, .. } = self;
        self.notifier.note(&format!("{component}: reading the data on {node}\n"));

        let endpoint = desired.nodes.get(node).and_then(|declared| reach(node, declared, desired, observed));
        let endpoint = endpoint.ok_or_else(|| {
            Error::refused(format!("the machine of {node} is unknown"))
                .hint("keep it in the blueprint, and check its site with `castrum status`")
        })?;
        let failed = |failure| Error::from_failure(&format!("failed to connect to {node}: "), failure);
        let session = self.fleet.session(&endpoint).await.map_err(failed)?;
        let master = self.scripts(ScriptRunner { session, node, component }, ScriptKind::Salvage)?;

        match snapshot::take(store, &master, self.origin(component, node, BackupReason::Request)).await {
            Err(castrum_backup::Error::ScriptFailed { message, .. }) => Ok(Err(message)),
            taken => Ok(Ok(taken?)),
        }
    }

    fn origin(&self, component: &ComponentName, node: &NodeName, reason: BackupReason) -> Origin {
        Origin {
            component: component.clone(),
            version: running_version(&self.desired, &self.observed, &self.pins, component, node),
            node: node.clone(),
            reason,
            taken_at: castrum_backup::now(),
        }
    }

    /// Returns the record with the result of the test.
    pub(super) async fn verify(
        &self,
        store: &Store,
        component: &ComponentName,
        backup: &Backup,
    ) -> Result<Backup, Error> {
        let master = self.connect(component).await?;
        self.notifier.note(&format!("{component}: verifying {} on {}\n", backup.name, master.runner.node));
        Ok(snapshot::verify(store, &master, backup).await?)
    }

    /// Connects to the first reachable master on which the component is healthy.
    async fn connect<'s>(&'s self, component: &'s ComponentName) -> Result<SshScripts<'s>, Error> {
        let Self { desired, observed, .. } = self;
        let mut error = Error::new(ErrorClass::Platform, format!("{component} is not healthy on any master"))
            .hint(
                "run `castrum status` to see why; if the component cannot recover, `castrum backup restore` \
             re-creates it from an earlier backup",
            );

        for node in healthy_masters(desired, observed, component) {
            let Some(endpoint) = reach(node, &desired.nodes[node], desired, observed) else { continue };
            match self.fleet.session(&endpoint).await {
                Ok(session) => {
                    return self.scripts(ScriptRunner { session, node, component }, ScriptKind::Snapshot);
                }
                Err(failure) => {
                    error = Error::from_failure(&format!("failed to connect to {node}: "), failure);
                }
            }
        }
        Err(error)
    }

    fn scripts<'s>(&self, runner: ScriptRunner<'s>, snapshot: ScriptKind) -> Result<SshScripts<'s>, Error> {
        let ScriptRunner { node, component, .. } = runner;
        let render = |kind| -> Result<String, Error> {
            let text =
                script(&self.desired, &self.observed, node, component, kind).with_class(ErrorClass::Other)?;
            text.ok_or_else(|| {
                Error::refused(format!("the stack does not define how to back up {component}"))
            })
        };
        Ok(SshScripts { snapshot: render(snapshot)?, verify: render(ScriptKind::Verify)?, runner })
    }
}

struct SshScripts<'a> {
    runner: ScriptRunner<'a>,
    snapshot: String,
    verify: String,
}

#[async_trait]
impl Scripts for SshScripts<'_> {
    async fn run(
        &self,
        script: Script,
        stdin: mpsc::Receiver<Bytes>,
        stdout: mpsc::Sender<Bytes>,
    ) -> castrum_backup::Result<()> {
        let text = match script {
            Script::Snapshot => &self.snapshot,
            Script::Verify => &self.verify,
        };
        let started = self.runner.start(script.name(), text, &[], script.suffix(), Stdin::pieces(stdin));
        let mut output = started.await.map_err(|error| classify(&error))?;

        while let Some(bytes) = output.next().await.map_err(|error| classify(&error))? {
            // A receiver that has given up reports its own error.
            if stdout.send(bytes).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

fn classify(error: &ScriptError) -> castrum_backup::Error {
    let message = chain(error);
    let hint = error.hint();
    if matches!(error, ScriptError::Failed { .. }) {
        castrum_backup::Error::ScriptFailed { message, hint }
    } else {
        castrum_backup::Error::ScriptInterrupted { message, hint }
    }
}
