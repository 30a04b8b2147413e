//! Backs up and restores the data of releases whose package has `backup` hooks. The hooks run through `kubectl exec`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castrum_config::blueprint::Blueprint;
use castrum_kube_api::pods;
use castrum_model::names::{Digest, NodeName, ReleaseName};
use castrum_planner::backup::{Backup, BackupSubject, SnapshotSummary, is_newer};
use castrum_planner::software::ObservedRelease;
use castrum_provider::Clock as _;
use castrum_provider::poll::Poller;
use castrum_software::chart::Chart;
use castrum_software::kubernetes::Kubernetes;
use castrum_software::kubernetes::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use castrum_software::kubernetes::health::node_of;
use castrum_software::sources::Charts;
use castrum_software::{Deployment, Installer as _, helm};
use castrum_state::backup::{BackupStore, backup_name};
use castrum_state::clock::SystemClock;
use k8s_openapi::api::core::v1::Pod;
use tokio::process::Command;

use super::ReleaseHooks;
use super::cluster::refuse_during_rebuild;
use crate::access::health::API_POLL_INTERVAL;
use crate::access::kubeconfig::kubectl_program;
use crate::access::kubernetes::kubernetes;
use crate::access::volumes::ready_timeout;
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::software::Software;

/// A hook may take this many times its release's `timeout`.
const HOOK_TIMEOUT_FACTOR: u64 = 12;

/// Backs up every declared and installed release that has hooks. One failure does not stop the others.
pub(crate) async fn back_up_releases(
    context: &Context,
    notifier: &dyn Notifier,
    store: &BackupStore,
    verify: bool,
    skipped: &BTreeSet<BackupSubject>,
) -> Result<Vec<Result<Backup, Error>>, Error> {
    let mut charts = charts(context).await?;
    charts.retain(|name, chart| {
        chart.package.backup.is_some() && !skipped.contains(&BackupSubject::Release(name.to_string()))
    });
    let mut results = Vec::new();
    if !charts.is_empty() {
        let releases = Releases::connect(context, notifier).await?;
        for (name, chart) in charts.iter().filter(|(name, _)| releases.installed(name.as_str()).is_some()) {
            results.push(releases.back_up(name.as_str(), chart, store, verify).await);
        }
    }
    Ok(results)
}

/// Takes a verified backup of the running release, with the hooks of the chart that replaces it.
pub(crate) async fn back_up_before_upgrade(
    context: &Context,
    notifier: &dyn Notifier,
    name: &ReleaseName,
    deployment: &Deployment,
) -> Result<(), Error> {
    let store = BackupStore::for_project(&context.project, None);
    let releases = Releases::connect(context, notifier).await?;
    let backup =
        releases.back_up(name.as_str(), &deployment.chart, &store, true).await.map_err(|error| Error {
            message: format!(
                "`{name}` was not upgraded, because its data format changes and the backup failed"
            ),
            causes: error.lines().into_iter().map(str::to_owned).collect(),
            ..error
        })?;
    notifier.note(&format!(
        "{name}: backed up before the upgrade; `castrum backup restore {}` restores this data\n",
        backup.name
    ));
    Ok(())
}

/// Test-restores a stored backup beside the data of its running release.
pub(crate) async fn verify_release(
    context: &Context,
    notifier: &dyn Notifier,
    store: &BackupStore,
    backup: &Backup,
) -> Result<(), Error> {
    let charts = charts(context).await?;
    let releases = Releases::connect(context, notifier).await?;
    let release = releases.target_of(backup, backup.component.as_str(), &charts).await?;
    notifier.note(&format!("{}: verifying {} on {}\n", backup.component, backup.name, release.node));
    let (path, file) = store.open(&backup.name)?;
    Ok(release.hooks.verify(backup, &path, file).await?)
}

pub(crate) async fn charts(context: &Context) -> Result<Charts, Error> {
    Ok(Software::load(context, context.existing_record()?.pins.software).await?.charts)
}

/// The releases in a Kubernetes cluster.
pub(crate) struct Releases<'a> {
    context: &'a Context,
    notifier: &'a dyn Notifier,
    cluster: Kubernetes,
    kubectl: PathBuf,
    observed: Vec<ObservedRelease>,
}

/// A release with a ready pod for its hooks.
pub(crate) struct RunningRelease<'a> {
    observed: &'a ObservedRelease,
    pub(crate) node: NodeName,
    pub(crate) hooks: ReleaseHooks<'a>,
}

impl<'a> Releases<'a> {
    pub(crate) async fn connect(context: &'a Context, notifier: &'a dyn Notifier) -> Result<Self, Error> {
        let kubectl = kubectl_program(context, notifier).await?;
        let cluster = kubernetes(context).await?;
        Ok(Self { context, notifier, observed: cluster.observe().await?, cluster, kubectl })
    }

    pub(crate) fn installed(&self, name: &str) -> Option<&ObservedRelease> {
        self.observed.iter().find(|release| release.name == name && release.is_managed())
    }

    /// Fails if [`Self::back_up_installed`] cannot work now.
    pub(crate) async fn check_installed(&self, name: &str) -> Result<(), Error> {
        self.running(name, &*self.installed_chart(name).await?).await.map(drop)
    }

    /// Takes a verified backup with the hooks of the installed chart, which the blueprint may no longer declare.
    pub(crate) async fn back_up_installed(&self, name: &str) -> Result<Backup, Error> {
        let store = BackupStore::for_project(&self.context.project, None);
        self.back_up(name, &*self.installed_chart(name).await?, &store, true).await
    }

    async fn installed_chart(&self, name: &str) -> Result<Arc<Chart>, Error> {
        let missing = || Error::refused(format!("`{name}` is not installed"));
        let release = self.installed(name).ok_or_else(missing)?;
        if !release.is_trusted() {
            // A tenant could have written the stored hooks.
            return charts(self.context).await?.remove(name).ok_or_else(missing);
        }
        self.cluster.installed_chart(release).await?.map(Arc::new).ok_or_else(missing)
    }

    async fn back_up(
        &self,
        name: &str,
        chart: &Chart,
        store: &BackupStore,
        verify: bool,
    ) -> Result<Backup, Error> {
        refuse_during_rebuild(&self.context.existing_record()?)?;
        let RunningRelease { observed, node, hooks } = self.running(name, chart).await?;
        self.notifier.note(&format!("{name}: taking a backup in the pod {} on {node}\n", hooks.pod));

        let pins = self.context.existing_record()?.pins;
        let now = SystemClock.now();
        let keyring = self.context.project.keyring(&pins.cluster_id)?;
        let component = name.parse().with_class(ErrorClass::Other)?;
        let suffix = if self.context.stack.components.contains_key(name) { "-release" } else { "" };
        let backup = Backup {
            name: backup_name(&component, now) + suffix,
            cluster: pins.cluster_id,
            cluster_name: pins.cluster_name,
            component,
            chart: Some(observed.chart.clone()),
            version: observed.data_format.clone().unwrap_or_default(),
            node,
            members: Vec::new(),
            taken_at: now,
            size: 0,
            sha256: Digest::of(&[]),
            content: SnapshotSummary::new(),
            verified: verify,
            seed: None,
            files: None,
        };

        Ok(hooks.create(backup, &keyring, store).await?)
    }

    /// The release with the name `release`, into which `backup` can be restored.
    pub(crate) async fn target_of<'s>(
        &'s self,
        backup: &Backup,
        release: &str,
        charts: &Charts,
    ) -> Result<RunningRelease<'s>, Error> {
        self.running(release, self.compatible_chart(backup, release, charts)?).await
    }

    /// Like [`Self::target_of`], but waits until the release's pod is ready.
    pub(crate) async fn await_target<'s>(
        &'s self,
        backup: &Backup,
        release: &str,
        charts: &Charts,
    ) -> Result<RunningRelease<'s>, Error> {
        self.notifier.note(&format!("{release}: waiting for its pod\n"));
        let poller = Poller::new(API_POLL_INTERVAL, ready_timeout(&self.context.blueprint));
        loop {
            let target = self.target_of(backup, release, charts).await;
            let is_pending = target.as_ref().is_err_and(|error| error.class == ErrorClass::Software);
            if !is_pending || !poller.wait().await {
                return target;
            }
        }
    }

    /// The chart of `release`. Refuses a backup of another chart or of a newer data format.
    fn compatible_chart<'c>(
        &self,
        backup: &Backup,
        release: &str,
        charts: &'c Charts,
    ) -> Result<&'c Chart, Error> {
        let Backup { name, version, .. } = backup;
        let origin = backup.chart.as_deref().unwrap_or_default();
        let Some(chart) = charts.get(release).filter(|chart| chart.metadata.name == origin) else {
            let text = format!(
                "`{name}` is a backup of the chart `{origin}`, but the blueprint has no release `{release}` of that chart"
            );
            return Err(Error::refused(text).hint(format!(
                "declare `software.{release}` with that chart, and run `castrum apply` first"
            )));
        };

        let format = self.installed(release).and_then(|installed| installed.data_format.as_ref());
        if let Some(format) = format.filter(|format| is_newer(version, format)) {
            let text = format!(
                "`{name}` has the data format {version}, but `{release}` runs the older format {format}"
            );
            return Err(Error::refused(text).hint("upgrade the release first, or use an older backup"));
        }
        Ok(chart)
    }

    /// Finds the pod in which the hooks of `chart` run.
    async fn running<'s>(&'s self, name: &str, chart: &Chart) -> Result<RunningRelease<'s>, Error> {
        let observed = self.installed(name);
        let observed = observed.ok_or_else(|| {
            Error::refused(format!("`{name}` is not installed")).hint("run `castrum apply` first")
        })?;
        let Some(hooks) = chart.package.backup.as_ref().filter(|_| chart.metadata.name == observed.chart)
        else {
            let text = format!(
                "`{name}` runs the chart `{}`, for which the blueprint's chart has no backup hooks",
                observed.chart
            );
            return Err(Error::refused(text).hint(format!(
                "revert `software.{name}.chart`, and declare the other chart under a new name"
            )));
        };

        let script = |path: &String| {
            let text = chart.files.get(path).map(|text| String::from_utf8_lossy(text).into_owned());
            text.ok_or_else(|| {
                Error::other(format!(
                    "the chart of `{name}` lacks the hook `{path}` that its `castrum.yaml` names"
                ))
            })
        };
        let take = script(&hooks.take)?;
        let verify = script(&hooks.verify)?;
        let restore = script(&hooks.restore)?;

        let selector = format!("app.kubernetes.io/instance={name}");
        let pods = self.cluster.client.within::<Pod>(&observed.namespace).list_labeled(&selector).await?;
        let container = hooks.container.clone();
        let Some(pod) = pods.iter().find(|pod| is_ready_with(pod, &container)) else {
            return Err(Error::new(
                ErrorClass::Software,
                format!("`{name}` has no ready pod with the container `{container}`"),
            )
            .hint("check the release with `castrum status`"));
        };
        let node = node_of(&self.cluster.client, pod).await?;
        let pod_name = pod.name().to_owned();
        let pod = format!("{}/{pod_name}", observed.namespace);

        // A release that is being removed has no entry.
        let Blueprint { software, limits, .. } = &self.context.blueprint;
        let seconds = software.get(name).map_or(limits.ready_seconds, |entry| entry.timeout_seconds);
        let time_limit = Duration::from_secs(u64::from(seconds) * HOOK_TIMEOUT_FACTOR);

        let kubectl = &self.kubectl;
        let kubeconfig = helm::inherited_path(&self.cluster.kubeconfig);
        let exec = Box::new(move || -> Command {
            let mut command = helm::command(kubectl);
            command.env("KUBECONFIG", &kubeconfig).env("NO_PROXY", "*");
            command.args(["exec", "--stdin", "--namespace", &observed.namespace, &pod_name]);
            command.args(["--container", &container, "--"]);
            command
        });

        let hooks = ReleaseHooks { release: &observed.name, pod, time_limit, exec, take, verify, restore };
        Ok(RunningRelease { observed, node, hooks })
    }
}

fn is_ready_with(pod: &Pod, container: &str) -> bool {
    let mut containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    pods::is_ready(pod) && containers.any(|known| known.name == container)
}
