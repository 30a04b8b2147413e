//! Installs releases on Kubernetes with Helm.

pub mod api;
pub mod claim_access;
mod claims;
pub mod cloud;
pub mod connection;
mod crds;
mod diagnosis;
mod diff;
pub mod discovery;
pub mod ext;
pub mod health;
pub mod inventory;
mod objects;
mod ownership;
mod pending;
pub mod probe;
mod pruning;
mod releases;
pub mod removed_apis;
pub mod volume_moves;
mod volumes;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use castrum_artifacts::Cache;
use castrum_config::blueprint::StackConfig;
use castrum_config::software::Release;
use castrum_planner::data_loss::{DataLossPlan, ObservedVolume};
use castrum_planner::software::{
    ObservedRelease, ReleaseAction, ReleaseChange, ReleaseStatus, ScaledDown, Volume,
};
use futures_util::future::try_join;
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::{Mutex, OnceCell};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::chart::Chart;
use crate::helm::{self, StagedChart};
use crate::secrets::KnownSecrets;
use crate::security::needed_exceptions;
use crate::{Deployment, Error, ErrorKind, Installer, Reporter, Review};
use api::{Api, PatchType, string};
use objects::AnyObject;
use ownership::HELM;
use releases::{DATA_FORMAT_LABEL, DIGEST_LABEL, LiveObjects, Revision};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DELETION_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a rollback waits at least, because the release's own `timeout` may be why it failed.
const MIN_ROLLBACK_SECONDS: u32 = 300;

/// An administrator's connection to the Kubernetes API.
pub struct Kubernetes {
    pub api: Api,
    pub client: kube::Client,
    /// An inheritable file with the kubeconfig.
    pub kubeconfig: File,
    /// The tasks that forward the connection through SSH, if this machine cannot reach the API.
    pub tunnel: JoinSet<()>,
    /// Identifies this machine and the project's directory, as a label value.
    pub origin: String,
    /// Keeps two releases from installing the same CRD at once.
    pub crd_lock: Mutex<()>,
    pub cache: Cache,
    /// Names the channel or the mirror from which Helm is downloaded.
    pub stack: StackConfig,
    pub helm: OnceCell<PathBuf>,
}

impl Kubernetes {
    async fn helm(&self, namespace: &str) -> Result<Command, Error> {
        let program = self.helm.get_or_try_init(|| helm::program(&self.cache, &self.stack)).await?;
        let mut command = helm::command(program);
        command
            .env("KUBECONFIG", helm::inherited_path(&self.kubeconfig))
            .env("NO_PROXY", "*")
            .args(["--namespace", namespace]);
        Ok(command)
    }

    /// A `helm template` command for the cluster's version of Kubernetes.
    async fn template(&self, change: &ReleaseChange) -> Result<Command, Error> {
        let version = self.api.get("/version").await?;
        let mut command = self.helm(&change.namespace).await?;
        command.args(helm::template_args(change.name.as_str(), string(&version, "/gitVersion")));
        Ok(command)
    }

    /// The objects and hooks that a change would apply.
    async fn render(&self, change: &ReleaseChange, deployment: &Deployment) -> Result<Vec<Value>, Error> {
        let chart = StagedChart::new(&deployment.chart)?;
        let render = async |flags: &[&str]| {
            let mut command = self.template(change).await?;
            command.args(flags);
            chart
                .run(command, &deployment.values)
                .await
                .map_err(|error| Error { kind: ErrorKind::Template, ..error })
        };

        let mode = format!("--is-upgrade={}", change.action != ReleaseAction::Install);
        let text = if deployment.chart.may_read_cluster() {
            match render(&[&mode, "--dry-run=server"]).await {
                Ok(text) => text,
                // The chart itself has called `fail` or `required`.
                Err(error) if error.mentions("execution error") => return Err(error),
                // The API also rejects objects whose CRDs are not installed yet.
                Err(error) => render(&[]).await.map_err(|_| error)?,
            }
        } else {
            render(&[&mode]).await?
        };
        Ok(releases::parse_objects(&text))
    }

    /// The chart of an installed release, without its templates and values.
    pub async fn installed_chart(&self, release: &ObservedRelease) -> Result<Option<Chart>, Error> {
        let latest = Revision::latest(&self.api, Some((&release.namespace, &release.name))).await?;
        Ok(latest.first().and_then(Revision::chart))
    }

    /// Runs `helm uninstall`. A webhook without a server can reject that, so it is deleted first. A working one stays until
    /// Helm deletes it, because it may protect data.
    async fn run_uninstall(&self, change: &ReleaseChange, revisions: &[Revision]) -> Result<(), Error> {
        let live = LiveObjects::of(&self.api, revisions).await?;
        if revisions.iter().any(|revision| revision.has_stopped_workload(&live)) {
            self.delete_webhooks(change).await?;
        }

        let uninstall = async || {
            let mut command = self.helm(&change.namespace).await?;
            command.args(["uninstall", change.name.as_str(), "--ignore-not-found", "--cascade=foreground"]);
            helm::run(command, &[]).await
        };
        let mut result = uninstall().await;
        if result.as_ref().is_err_and(|error| error.mentions("failed calling webhook")) {
            self.delete_webhooks(change).await?;
            result = uninstall().await;
        }
        result
            .map_err(|error| Error { message: format!("failed to uninstall `{}`", change.name), ..error })?;

        // Helm's deletion needs the garbage collector, which such a webhook can block too.
        self.delete_webhooks(change).await
    }

    async fn delete_webhooks(&self, change: &ReleaseChange) -> Result<(), Error> {
        for kind in ["mutating", "validating"] {
            let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations");
            for AnyObject { metadata } in self.api.list_as(&path, &[]).await? {
                let annotation = |key: &str| metadata.annotations.get(key).map(String::as_str);
                if annotation("meta.helm.sh/release-name") == Some(change.name.as_str())
                    && annotation("meta.helm.sh/release-namespace") == Some(change.namespace.as_str())
                    && annotation("helm.sh/resource-policy") != Some("keep")
                {
                    self.api.delete(&format!("{path}/{}", metadata.name)).await?;
                }
            }
        }
        Ok(())
    }

    /// Helm restores the replicas only of a workload whose manifest states them.
    async fn restore_replicas(&self, workloads: &[ScaledDown]) -> Result<(), Error> {
        for ScaledDown { workload, declared, .. } in workloads {
            let kind = workload.kind.to_lowercase();
            let path =
                format!("/apis/apps/v1/namespaces/{}/{kind}s/{}/scale", workload.namespace, workload.name);
            let spec = Value::from_iter([("replicas", *declared)]);
            self.api.patch(&path, &Value::from_iter([("spec", spec)])).await?;
        }
        Ok(())
    }

    /// Creates deleted Secrets again from the last revision. The chart would generate other passwords, or refuse to render.
    async fn restore_secrets(&self, change: &ReleaseChange) -> Result<(), Error> {
        let Some(revision) = Revision::of(&self.api, &change.namespace, change.name.as_str()).await? else {
            return Ok(());
        };
        for secret in revision.objects.iter().filter(|object| object["kind"] == "Secret") {
            let Some(path) = self.api.path_of(secret, &change.namespace).await? else { continue };
            if self.api.get(&path).await?.is_null() {
                self.api.patch_as(&path, PatchType::Apply, &[("fieldManager", HELM)], secret).await?;
            }
        }
        Ok(())
    }

    /// Runs `helm upgrade --install`, and reports what it is waiting for.
    async fn upgrade(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        revision: u32,
        report: Reporter<'_>,
    ) -> Result<(), Error> {
        let name = change.name.as_str();
        let namespace = change.namespace.as_str();
        let chart = StagedChart::new(&deployment.chart)?;
        self.apply_crds(change, deployment, report).await?;
        let mut command = self.helm(namespace).await?;
        command.args(["upgrade", name, "--install", "--create-namespace", "--reset-values", "--skip-crds"]);
        command.args(apply_flags(&deployment.release));
        command.arg(format!("--timeout={}s", deployment.release.timeout_seconds));
        if deployment.release.wait {
            command.args(["--wait", "--wait-for-jobs"]);
        }
        command.arg(self.origin_flag(revision));
        command.arg(format!("--labels={DIGEST_LABEL}={}", deployment.desired.digest.short()));
        command.args(
            deployment
                .desired
                .data_format
                .iter()
                .map(|format| format!("--labels={DATA_FORMAT_LABEL}={format}")),
        );
        let watch = async {
            let mut last = String::new();
            loop {
                sleep(PROGRESS_INTERVAL).await;
                let unready = diagnosis::unready(&self.api, namespace, name).await.unwrap_or_default();
                let waiting =
                    unready.iter().map(|workload| workload.summary.as_str()).collect::<Vec<_>>().join(", ");
                if deployment.release.wait && !waiting.is_empty() && waiting != last {
                    report(format!("waiting for {waiting}"));
                }
                last = waiting;
            }
        };
        tokio::select! {
            result = chart.run(command, &deployment.values) => result.map(drop),
            never = watch => never,
        }
    }

    /// Returns a release to its last deployed revision, or uninstalls it if it has none. Describes what it did.
    async fn roll_back(
        &self,
        change: &ReleaseChange,
        release: &Release,
        stuck_pods: &[String],
    ) -> Result<String, Error> {
        let name = change.name.as_str();
        let namespace = change.namespace.as_str();
        let selector = format!("owner=helm,name={name},status in (deployed,superseded)");
        let path = format!("/api/v1/namespaces/{namespace}/secrets");
        let history = self.api.list_metadata(&path, &[("labelSelector", &selector)]).await?;
        let Some(revision) = history
            .iter()
            .filter_map(|secret| string(secret, "/metadata/labels/version").parse::<u32>().ok())
            .max()
        else {
            self.uninstall(change, false).await?;
            return Ok("was uninstalled again".to_owned());
        };
        let mut command = self.helm(namespace).await?;
        command
            .args(["rollback", name, &revision.to_string(), "--cleanup-on-fail"])
            .args(apply_flags(release));
        let seconds = release.timeout_seconds.max(MIN_ROLLBACK_SECONDS);
        command.arg(format!("--timeout={seconds}s"));
        helm::run(command, &[]).await?;
        for pod in stuck_pods {
            self.api.delete(pod).await?;
        }
        if !release.wait {
            return Ok(format!("was rolled back to revision {revision}"));
        }
        let settle = async {
            // The first wait lets the controllers notice the rollback.
            loop {
                sleep(Duration::from_secs(2)).await;
                if diagnosis::unready(&self.api, namespace, name)
                    .await
                    .is_ok_and(|unready| unready.is_empty())
                {
                    break;
                }
            }
        };
        let is_ready = timeout(Duration::from_secs(seconds.into()), settle).await.is_ok();
        Ok(format!(
            "was rolled back to revision {revision}{}",
            if is_ready { "" } else { ", which is not ready either" }
        ))
    }

    /// The next steps after Helm failed with `causes`. Must run before the rollback.
    async fn failure_hints(
        &self,
        change: &ReleaseChange,
        causes: &[String],
        workloads_ready: bool,
    ) -> Vec<String> {
        let name = change.name.as_str();
        if causes.iter().any(|line| line.contains("failed to create typed patch object")) {
            return vec![format!(
                "the chart has a duplicate or unknown field; correct it, or set `software.{name}.serverSideApply: false`"
            )];
        }
        if causes.iter().any(|line| line.contains("rollingUpdate: Forbidden")) {
            return vec![format!(
                "server-side apply cannot remove a default; set `software.{name}.serverSideApply: false`"
            )];
        }
        if causes.iter().any(|line| line.contains("invalid ownership metadata")) {
            return vec![format!(
                "remove the object from `software.{name}`, or hand it over by setting the label and annotations that the error names"
            )];
        }
        let timed_out = causes.iter().any(|line| line.contains("context deadline exceeded"));
        // The claim of a pod that cannot be scheduled is unbound too.
        if timed_out
            && workloads_ready
            && let Ok(claims) = diagnosis::unused_claims(&self.api, &change.namespace, name).await
            && !claims.is_empty()
        {
            return vec![format!(
                "Helm waits until every PersistentVolumeClaim is bound, but the StorageClass binds a claim only on first \
                 use, and no pod mounts {}. Mount each claim once, with `replicas: 1` or from a Job in `software.{name}`, \
                 or remove it from the release; then run `castrum apply` again",
                claims.join(", ")
            )];
        }
        let or_wait = if timed_out { ", or raise its `timeout`," } else { "" };
        vec![format!("correct `software.{name}` in the blueprint{or_wait} and run `castrum apply` again")]
    }
}

/// Like [`Installer::review`], for a cluster of this Kubernetes `version` that does not exist yet. `program` is Helm.
pub async fn review_without_cluster(
    program: &Path,
    version: &str,
    change: &ReleaseChange,
    deployment: &Deployment,
) -> Result<Review, Error> {
    let mut command = helm::command(program);
    command.args(helm::template_args(change.name.as_str(), version)).args([
        "--include-crds",
        "--namespace",
        &change.namespace,
    ]);
    let rendered = StagedChart::new(&deployment.chart)?.run(command, &deployment.values).await;
    let text = rendered.map_err(|error| Error { kind: ErrorKind::Template, ..error })?;
    let objects = releases::parse_objects(&text);
    Ok(Review {
        objects: diff::creations(&objects),
        exceptions: needed_exceptions(&objects, &change.namespace, &[]),
        ..Review::default()
    })
}

fn apply_flags(release: &Release) -> &'static [&'static str] {
    if release.server_side_apply {
        &["--server-side=true", "--force-conflicts"]
    } else {
        &["--server-side=false"]
    }
}

#[async_trait(?Send)]
impl Installer for Kubernetes {
    async fn observe(&self) -> Result<Vec<ObservedRelease>, Error> {
        let claims = self.api.list_metadata("/api/v1/persistentvolumeclaims", &[]);
        let (revisions, claims) = try_join(Revision::latest(&self.api, None), claims).await?;
        let live = LiveObjects::of(&self.api, &revisions).await?;
        let workloads: Vec<_> =
            revisions.iter().map(|revision| revision.workloads(&live)).collect::<Result<_, _>>()?;
        let namespaces = health::Namespaces::of(&self.api, &workloads).await?;

        let mut releases = Vec::new();
        for (revision, workloads) in revisions.iter().zip(workloads) {
            let mut release = revision.observed(&live, &claims);
            for workload in workloads {
                namespaces.inspect(&self.api, workload, &mut release).await?;
            }
            releases.push(release);
        }
        Ok(releases)
    }

    async fn deploy(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        approved: &DataLossPlan,
        report: Reporter<'_>,
    ) -> Result<(), Error> {
        let limit = Duration::from_secs(deployment.release.timeout_seconds.into());
        let number = self.await_idle(change, limit, report).await?;
        let (crds, _) = self.review_crds(change, deployment).await?;
        pruning::refuse_unapproved(&self.api, change, &crds, approved).await?;

        if change.action == ReleaseAction::Repair {
            self.restore_replicas(&change.scaled_down).await?;
        }
        if let Some(mut revision) = Revision::of(&self.api, &change.namespace, change.name.as_str()).await? {
            let handed_over = revision.handed_over(&self.api).await?;
            revision.orphan(&self.api, &handed_over).await?;
        }
        if change.restores_secret() {
            self.restore_secrets(change).await?;
        }
        if !change.edited.is_empty() {
            diff::revert_edits(&self.api, change, deployment, &self.render(change, deployment).await?)
                .await?;
        }
        let Err(mut error) = self.upgrade(change, deployment, number, report).await else { return Ok(()) };
        let failed = format!("failed to {} `{}`", change.action.as_str(), change.name);
        error.causes.extend(error.causes.is_empty().then(|| error.message.clone()));
        match self.end_own_revision(change, number).await {
            Ok(false) => {
                return Err(Error { message: format!("{failed}; no new revision was created"), ..error });
            }
            Ok(true) => {}
            Err(unreachable) => {
                error.causes.push(unreachable.message);
                return Err(Error {
                    message: format!("{failed}; it could not be rolled back"),
                    hints: unreachable.hints,
                    ..error
                });
            }
        }
        // Helm's own `--rollback-on-failure` would delete the pods before their logs can be read.
        let unready =
            diagnosis::unready(&self.api, &change.namespace, change.name.as_str()).await.unwrap_or_default();
        let hints = self.failure_hints(change, &error.causes, unready.is_empty()).await;
        let mut causes = error.causes;
        for workload in &unready {
            causes.extend(workload.explain(&self.api).await.unwrap_or_else(|error| vec![error.message]));
        }
        report("rolling back".to_owned());
        let stuck_pods: Vec<String> = unready.iter().flat_map(diagnosis::Unready::stuck_pods).collect();
        let outcome =
            self.roll_back(change, &deployment.release, &stuck_pods).await.unwrap_or_else(|error| {
                causes.extend(error.lines().iter().map(|line| format!("rollback: {line}")));
                "could not be rolled back".to_owned()
            });
        Err(Error { causes, hints, ..Error::new(ErrorKind::Release, format!("{failed}; it {outcome}")) })
    }

    async fn uninstall(&self, change: &ReleaseChange, delete_volumes: bool) -> Result<(), Error> {
        let mut revisions =
            Revision::latest(&self.api, Some((&change.namespace, change.name.as_str()))).await?;
        if let Some(revision) = revisions.first_mut() {
            let kept = revision.kept_by_uninstall(&self.api, delete_volumes).await?;
            revision.orphan(&self.api, &kept).await?;
        }
        self.run_uninstall(change, &revisions).await?;
        // Helm's own `--wait` sometimes fails at once on an object that is still terminating.
        let deleted = async {
            while let Some(revision) = revisions.first()
                && revision.is_terminating(&LiveObjects::of(&self.api, &revisions).await?)
            {
                sleep(POLL_INTERVAL).await;
            }
            Ok::<(), Error>(())
        };
        timeout(DELETION_TIMEOUT, deleted).await.map_err(|_| {
            Error::new(
                ErrorKind::Release,
                format!("`{}` is uninstalled, but some of its objects are still terminating", change.name),
            )
            .hint(format!(
                "look for finalizers and unreachable nodes in the namespace `{}`; no volume was deleted",
                change.namespace
            ))
        })??;
        for volume in change.volumes.iter().filter(|_| delete_volumes) {
            self.api
                .delete(&format!(
                    "/api/v1/namespaces/{}/persistentvolumeclaims/{}",
                    volume.namespace, volume.name
                ))
                .await?;
        }
        Ok(())
    }

    async fn volumes(&self) -> Result<Vec<ObservedVolume>, Error> {
        volumes::observe(&self.api).await
    }

    async fn review(&self, change: &ReleaseChange, deployment: &Deployment) -> Result<Review, Error> {
        let mut next = self.render(change, deployment).await?;
        let (crds, mut warnings) = self.review_crds(change, deployment).await?;
        warnings.extend(diff::ownership_conflict(&self.api, change, &next).await?);
        next.extend(crds);
        let objects = diff::object_changes(&self.api, change, Some(deployment), &next).await?;
        warnings.extend(diff::rejections(&self.api, change, deployment, &next, &objects).await);

        let namespaces = inventory::undeclared_namespaces(&self.api).await?;
        Ok(Review {
            exceptions: needed_exceptions(&next, &change.namespace, &namespaces),
            deleted_claims: claims::deleted_by(&self.api, change, &next).await?,
            lost_fields: pruning::lost_fields(&self.api, change, &next).await?,
            objects,
            warnings,
        })
    }

    async fn review_uninstall(&self, change: &ReleaseChange, delete_volumes: bool) -> Result<Review, Error> {
        let mut review = Review::default();
        let mut kept = Vec::new();
        if !delete_volumes
            && let Some(revision) = Revision::of(&self.api, &change.namespace, change.name.as_str()).await?
        {
            kept.extend(revision.secrets_for_volumes().into_iter().cloned());
        }
        for secret in &kept {
            let name = diff::display_name(secret);
            review.warnings.push(format!("{name} stays, because it may have the password for a kept volume"));
        }
        review.deleted_claims = claims::deleted_by(&self.api, change, &kept).await?;
        review.objects = diff::object_changes(&self.api, change, None, &kept).await?;
        Ok(review)
    }

    async fn observe_with_edits(&self) -> Result<Vec<ObservedRelease>, Error> {
        let mut releases = self.observe().await?;
        for release in releases
            .iter_mut()
            .filter(|release| release.digest.is_some() && release.status == ReleaseStatus::Deployed)
        {
            if let Some(revision) = Revision::of(&self.api, &release.namespace, &release.name).await? {
                release.edits = diff::manual_edits(&self.api, &revision).await;
            }
        }
        Ok(releases)
    }

    async fn notes(&self, change: &ReleaseChange, deployment: &Deployment) -> Result<String, Error> {
        let Some(revision) = Revision::of(&self.api, &change.namespace, change.name.as_str()).await? else {
            return Ok(String::new());
        };
        Ok(KnownSecrets::new(deployment, revision.values(), revision.objects.iter()).redact(revision.notes()))
    }

    async fn has_webhook(&self, change: &ReleaseChange) -> Result<bool, Error> {
        let latest = Revision::latest(&self.api, Some((&change.namespace, change.name.as_str()))).await?;
        Ok(latest
            .iter()
            .flat_map(|revision| &revision.objects)
            .any(|object| string(object, "/kind").ends_with("WebhookConfiguration")))
    }

    async fn protect(&self, volumes: &[&str]) -> Result<(), Error> {
        volumes::protect(&self.api, volumes).await
    }

    async fn end_protection(&self) -> Result<Vec<Volume>, Error> {
        volumes::end_protection(&self.api).await
    }
}
