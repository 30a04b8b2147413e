//! Installs Compose files as Swarm stacks, with the `compose` command of the cluster's stack on a master.
//!
//! ```text
//! docker stack deploy ──▶ wait ──ready──▶ write the release's record
//!                           └────else───▶ collect errors and logs ──▶ roll back
//! ```
//!
//! The record is a Swarm config that no service uses, so only managers store it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use castrum_config::stack::CommandKind;
use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};
use castrum_planner::backup::with_contexts;
use castrum_planner::software::{
    ObservedRelease, ReleaseChange, ReleaseStatus, ValueDigests, Volume, Workload,
};
use castrum_provider::Clock as _;
use castrum_transport::{Session, Stdin};
use futures_util::future::select_ok;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::context::Context;
use super::error::{Error, ErrorClass, WithClass as _};
use super::master_command::implementing_component;
use super::node::NodeAccess;
use super::software::generated_password;
use crate::clock::SystemClock;
use crate::script::ScriptRunner;
use crate::software::compose::{CHART_NAME, StackInput};
use crate::software::{Deployment, Installer, Reporter};
use crate::text::clean;

/// Swarm has no namespaces, so every release has the blueprint's default.
const NAMESPACE: &str = "default";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long all tasks must keep running, because a container that exits at once also counts as running for a moment.
/// `docker service create` waits equally long.
const STABLE_PERIOD: Duration = Duration::from_secs(5);
const ROLLBACK_TIMEOUT: Duration = Duration::from_mins(5);

/// Connects to the first master whose swarm manager responds.
pub(super) async fn installer(context: &Context) -> Result<Box<dyn Installer>, Error> {
    let component = implementing_component(context, CommandKind::Compose)?;
    let (access, salt) =
        (&NodeAccess::observe(context).await?, &generated_password(context, "names of Swarm objects")?);
    let attempts = access.desired.masters().map(|(node, _)| {
        Box::pin(async move {
            let session = access.session(node).await?;
            let script = with_contexts(&access.desired, &access.observed, node, |own, cluster| {
                access.desired.renderer.command_script(component, CommandKind::Compose, own, cluster)
            });
            let script = script.expect("a connected master has an address").with_class(ErrorClass::Other)?;
            let swarm = Swarm {
                session,
                node: node.clone(),
                component: component.clone(),
                script,
                salt: salt.clone(),
            };
            swarm.run("ping", "", "", ().into()).await?;
            Ok::<_, Error>(swarm)
        })
    });
    Ok(Box::new(select_ok(attempts).await?.0))
}

struct Swarm {
    session: Session,
    node: NodeName,
    component: ComponentName,
    script: String,
    salt: String,
}

/// Describes the last deployment of a release that became ready.
#[derive(Serialize, Deserialize)]
struct Record {
    release: String,
    /// The value of the services' deployment label.
    id: String,
    revision: u32,
    installed_at: Timestamp,
    digest: String,
    values: ValueDigests,
    services: BTreeSet<String>,
    volumes: BTreeSet<String>,
}

#[derive(Deserialize)]
struct Service {
    name: String,
    stack: String,
    /// [`Record::id`]; empty if Castrum did not deploy the service.
    deployment: String,
    /// The state of the last rolling update, such as `updating` or `paused`; empty if there was none.
    update: String,
    /// As in `docker service ls`: `1/2`, `1/2 (max 1 per node)`, or for a job `0/1 (1/2 completed)`.
    #[serde(skip)]
    replicas: String,
}

impl Service {
    fn workload(&self) -> Workload {
        let job = self.replicas.strip_suffix(" completed)").and_then(|rest| rest.rsplit('(').next());
        let counts =
            job.or_else(|| self.replicas.split(' ').next()).and_then(|counts| counts.split_once('/'));
        let counts = counts.and_then(|(ready, desired)| ready.parse().ok().zip(desired.parse().ok()));
        let (ready, desired) = counts.unwrap_or((0, 1));
        Workload {
            kind: "Service".to_owned(),
            name: self.name.clone(),
            ready,
            desired,
            ..Workload::default()
        }
    }

    fn status(&self) -> ReleaseStatus {
        match self.update.as_str() {
            "updating" | "rollback_started" => ReleaseStatus::Pending,
            "paused" | "rollback_paused" => ReleaseStatus::Failed,
            _ => ReleaseStatus::Deployed,
        }
    }

    fn is_ready(&self) -> bool {
        self.status() == ReleaseStatus::Deployed && self.workload().is_ready()
    }
}

/// One line of the output of the action `observe`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    Record(Record),
    Service(Service),
    Replicas(String, String),
}

#[derive(Default)]
struct SwarmStack {
    record: Option<Record>,
    services: Vec<Service>,
}

impl SwarmStack {
    fn parse_all(output: &str) -> Result<BTreeMap<String, Self>, Error> {
        let (mut stacks, mut replicas) = (BTreeMap::<String, Self>::new(), BTreeMap::new());
        for line in serde_json::Deserializer::from_str(output).into_iter::<Line>() {
            match line
                .map_err(|error| Error::other(format!("cannot parse the list of Swarm stacks: {error}")))?
            {
                Line::Replicas(service, counts) => drop(replicas.insert(service, counts)),
                Line::Service(service) => {
                    stacks.entry(service.stack.clone()).or_default().services.push(service);
                }
                Line::Record(record) => {
                    let latest = &mut stacks.entry(record.release.clone()).or_default().record;
                    if latest.as_ref().is_none_or(|latest| latest.revision < record.revision) {
                        *latest = Some(record);
                    }
                }
            }
        }
        for service in stacks.values_mut().flat_map(|stack| &mut stack.services) {
            service.replicas = replicas.remove(&service.name).unwrap_or_default();
        }
        Ok(stacks)
    }

    /// The recorded services that do not exist.
    fn missing(&self) -> impl Iterator<Item = &String> {
        let recorded = self.record.iter().flat_map(|record| &record.services);
        recorded.filter(|name| self.services.iter().all(|service| service.name != **name))
    }

    fn observed(&self, name: &str) -> ObservedRelease {
        let recorded_id = self.record.as_ref().map_or("", |record| record.id.as_str());
        let is_interrupted = self
            .services
            .iter()
            .any(|service| !service.deployment.is_empty() && service.deployment != recorded_id);
        let unsettled =
            self.services.iter().map(Service::status).find(|status| *status != ReleaseStatus::Deployed);
        let release = ObservedRelease {
            name: name.to_owned(),
            namespace: NAMESPACE.to_owned(),
            chart: CHART_NAME.to_owned(),
            status: if is_interrupted { ReleaseStatus::Pending } else { unsettled.unwrap_or_default() },
            // An interrupted first install has no record, but belongs to Castrum.
            digest: is_interrupted.then(String::new),
            workloads: self.services.iter().map(Service::workload).collect(),
            missing: self.missing().map(|name| format!("Service/{name}")).collect(),
            ..ObservedRelease::default()
        };
        let Some(record) = &self.record else { return release };
        ObservedRelease {
            revision: record.revision,
            installed_at: Some(record.installed_at),
            digest: Some(record.digest.clone()),
            values: record.values.clone(),
            volumes: record
                .volumes
                .iter()
                .map(|name| Volume { namespace: NAMESPACE.to_owned(), name: name.clone() })
                .collect(),
            ..release
        }
    }
}

impl Swarm {
    async fn run(&self, action: &str, release: &str, argument: &str, input: Stdin) -> Result<String, Error> {
        let runner =
            ScriptRunner { session: self.session.clone(), node: &self.node, component: &self.component };
        let variables = [("ACTION", action), ("RELEASE", release), ("ARGUMENT", argument)];
        Ok(runner.run(CommandKind::Compose.as_str(), &self.script, &variables, input).await?)
    }

    async fn stack(&self, release: &str) -> Result<SwarmStack, Error> {
        let mut stacks = SwarmStack::parse_all(&self.run("observe", release, "", ().into()).await?)?;
        Ok(stacks.remove(release).unwrap_or_default())
    }

    /// Waits until all services are ready. Fails early if Swarm gives up an update, or undoes the deployment `id`.
    /// The causes of the error are the task errors and log lines of the services that are not ready.
    async fn wait(
        &self,
        release: &str,
        id: Option<&str>,
        timeout: Duration,
        report: Reporter<'_>,
    ) -> Result<(), Error> {
        let (started, mut ready_since, mut reported) = (Instant::now(), None, String::new());
        let has_failed = |service: &Service| {
            service.status() == ReleaseStatus::Failed || id.is_some_and(|id| service.deployment != id)
        };
        loop {
            let services = self.stack(release).await?.services;
            let unready: Vec<&Service> =
                services.iter().filter(|service| has_failed(service) || !service.is_ready()).collect();
            if unready.is_empty() {
                if ready_since.get_or_insert_with(Instant::now).elapsed() >= STABLE_PERIOD {
                    return Ok(());
                }
            } else {
                let names: Vec<&str> = unready.iter().map(|service| service.name.as_str()).collect();
                let waiting = names.join(", ");
                if started.elapsed() >= timeout || services.iter().any(has_failed) {
                    let details = self
                        .run("explain", release, &names.join(" "), ().into())
                        .await
                        .unwrap_or_else(|error| error.message);
                    let causes = details.lines().filter(|line| !line.trim().is_empty()).map(clean).collect();
                    return Err(Error { causes, ..Error::other(format!("{waiting} did not become ready")) });
                }
                if waiting != reported {
                    report(format!("waiting for {waiting}"));
                }
                (ready_since, reported) = (None, waiting);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Undoes the deployment `id`, or removes a release that was never ready. Describes what it did.
    async fn roll_back(&self, release: &str, id: &str, previous: Option<&Record>) -> Result<String, Error> {
        let Some(previous) = previous else {
            self.run("remove", release, "", ().into()).await?;
            return Ok("was uninstalled again".to_owned());
        };
        self.run("rollback", release, id, ().into()).await?;
        let is_ready = self.wait(release, None, ROLLBACK_TIMEOUT, &|_| {}).await.is_ok();
        let missing = self.stack(release).await?.missing().cloned().collect::<Vec<_>>().join(", ");
        let except =
            if missing.is_empty() { missing } else { format!(" without the removed services {missing}") };
        Ok(format!(
            "was rolled back to revision {}{except}{}",
            previous.revision,
            if is_ready { "" } else { ", which is not ready either" }
        ))
    }
}

#[async_trait]
impl Installer for Swarm {
    async fn observe(&self) -> Result<Vec<ObservedRelease>, Error> {
        let stacks = SwarmStack::parse_all(&self.run("observe", "", "", ().into()).await?)?;
        Ok(stacks.iter().map(|(name, stack)| stack.observed(name)).collect())
    }

    async fn deploy(
        &self,
        change: &ReleaseChange,
        deployment: &Deployment,
        report: Reporter<'_>,
    ) -> Result<(), Error> {
        let (name, now) = (change.name.as_str(), SystemClock.now());
        let id = Digest::of_json(&(name, now)).short().to_owned();
        let failed = format!("failed to {} `{name}`", change.action.as_str());
        let StackInput { archive, services, volumes } =
            StackInput::new(&change.name, &deployment.chart, &deployment.values, &id, &self.salt)
                .map_err(|error| Error { message: format!("{failed}: {}", error.message), ..error })?;
        let previous = self.stack(name).await?.record;
        let (started, timeout) =
            (Instant::now(), Duration::from_secs(deployment.release.timeout_seconds.into()));
        let roll_out = async {
            self.run("deploy", name, "", archive.into()).await?;
            self.wait(name, Some(&id), timeout, report).await
        };
        if let Err(error) = roll_out.await {
            let or_wait = if started.elapsed() >= timeout {
                format!(", or raise `software.{name}.timeout`,")
            } else {
                String::new()
            };
            let mut causes: Vec<String> = error.lines().into_iter().map(str::to_owned).collect();
            report("rolling back".to_owned());
            let outcome = self.roll_back(name, &id, previous.as_ref()).await.unwrap_or_else(|error| {
                causes.extend(error.lines().iter().map(|line| format!("rollback: {line}")));
                "could not be rolled back".to_owned()
            });
            let hint =
                format!("correct `{}`{or_wait} and run `castrum apply` again", deployment.release.source);
            return Err(Error {
                causes,
                ..Error::new(ErrorClass::Software, format!("{failed}; it {outcome}")).hint(hint)
            });
        }
        let record = Record {
            release: name.to_owned(),
            id,
            revision: previous.as_ref().map_or(1, |previous| previous.revision + 1),
            installed_at: previous.as_ref().map_or(now, |previous| previous.installed_at),
            digest: deployment.desired.digest.short().to_owned(),
            values: deployment.desired.values.clone(),
            services,
            volumes,
        };
        self.run("commit", name, &record.id, json!(record).to_string().into()).await.map(drop)
    }

    async fn uninstall(&self, change: &ReleaseChange, _delete_volumes: bool) -> Result<(), Error> {
        self.run("remove", change.name.as_str(), "", ().into()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = r#"
        {"record": {"release": "shop", "id": "b", "revision": 2, "installed_at": 1, "digest": "new", "values": {},
                    "services": ["shop_db", "shop_job", "shop_web"], "volumes": []}}
        {"record": {"release": "shop", "id": "a", "revision": 1, "installed_at": 1, "digest": "old", "values": {},
                    "services": [], "volumes": []}}
        {"service": {"name": "shop_job", "stack": "shop", "deployment": "b", "update": ""}}
        {"service": {"name": "shop_web", "stack": "shop", "deployment": "b", "update": "completed"}}
        {"service": {"name": "killed_web", "stack": "killed", "deployment": "c", "update": ""}}
        {"service": {"name": "foreign_web", "stack": "foreign", "deployment": "", "update": ""}}
        {"replicas": ["shop_job", "0/1 (3/3 completed)"]}
        {"replicas": ["shop_web", "1/2 (max 1 per node)"]}
    "#;

    #[test]
    fn records_and_labels_determine_the_owner_and_state_of_a_stack() {
        let stacks = SwarmStack::parse_all(OUTPUT).unwrap();
        let [shop, killed, foreign] = ["shop", "killed", "foreign"].map(|name| stacks[name].observed(name));
        assert_eq!((shop.digest.as_deref(), shop.status), (Some("new"), ReleaseStatus::Deployed));
        assert_eq!(shop.missing, ["Service/shop_db"]);
        let counts: Vec<_> =
            shop.workloads.iter().map(|workload| (workload.ready, workload.desired)).collect();
        assert_eq!(counts, [(3, 3), (1, 2)]);
        assert_eq!((killed.digest.is_some(), killed.status), (true, ReleaseStatus::Pending));
        assert_eq!(foreign.digest, None);
    }
}
