//! The health of the workloads, routes and claims in some namespaces. It needs only the role `view`, so it reads neither
//! Secrets nor Helm's records.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::faults::{ServiceId, ready_service};
use castrum_kube_api::pods;
use castrum_state::text::clean;
use futures_util::future::try_join_all;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::Ingress;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ObjectMeta};
use kube::{Api, Client, Resource};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::browse;
use super::diagnosis::last_log_lines;
use super::ext::{ApiExt as _, ObjectExt as _};
use super::health::{self, ReleaseWorkload};
use super::manifest::{list, string};
use super::scope::{Permission, Scope, may};
use super::workloads::{self, LiveWorkload};
use crate::Error;

const MAX_EVENTS: usize = 3;
/// Each explanation costs requests, so an outage of the whole cluster must not be explained object by object.
const MAX_EXPLAINED: usize = 20;

#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct Overview {
    /// `None` for all namespaces.
    pub namespaces: Option<Vec<String>>,
    pub workloads: Vec<ObjectHealth>,
    pub routes: Vec<ObjectHealth>,
    pub claims: Vec<ObjectHealth>,
    /// `None` if the user may not list nodes.
    pub nodes: Option<Vec<ObjectHealth>>,
    /// The resources that the user cannot list in at least one of the namespaces.
    pub unchecked: BTreeSet<String>,
}

#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct ObjectHealth {
    pub kind: String,
    /// Empty for a node.
    pub namespace: String,
    pub name: String,
    /// Such as the ready replicas, the hosts or the size.
    pub summary: String,
    /// `None` if the object is healthy.
    pub problem: Option<String>,
    /// Warning events and log lines that explain the problem.
    pub details: Vec<String>,
}

impl ObjectHealth {
    fn new(kind: &str, metadata: &ObjectMeta, summary: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            namespace: metadata.namespace.clone().unwrap_or_default(),
            name: metadata.name.clone().unwrap_or_default(),
            summary: clean(summary),
            ..Self::default()
        }
    }
}

impl Overview {
    pub fn has_broken_software(&self) -> bool {
        self.workloads.iter().chain(&self.routes).chain(&self.claims).any(|object| object.problem.is_some())
    }

    pub fn has_broken_node(&self) -> bool {
        self.nodes.iter().flatten().any(|node| node.problem.is_some())
    }
}

pub async fn overview(client: &Client, scope: &Scope) -> Result<Overview, Error> {
    let mut reader = Reader { client, scope, unchecked: BTreeSet::new(), explained: 0 };
    let pods = reader.list::<Pod>().await?;

    let mut workloads = reader.workloads(&pods).await?;
    workloads.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    let mut routes = reader.ingresses().await?;
    routes.extend(reader.http_routes().await?);

    Ok(Overview {
        namespaces: match scope {
            Scope::All => None,
            Scope::Namespaces(names) => Some(names.clone()),
        },
        workloads,
        routes,
        claims: reader.claims(&pods).await?,
        nodes: nodes(client).await?,
        unchecked: reader.unchecked,
    })
}

struct Reader<'a> {
    client: &'a Client,
    scope: &'a Scope,
    unchecked: BTreeSet<String>,
    explained: usize,
}

impl Reader<'_> {
    /// The part of the scope in which the user may list a resource. A custom role may allow less than `view`.
    async fn permitted(&mut self, group: &str, resource: &str) -> Result<Scope, Error> {
        let permitted = self.scope.permitted(self.client, group, resource).await?;
        if permitted != *self.scope {
            self.unchecked.insert(resource.to_owned());
        }
        Ok(permitted)
    }

    async fn list<K>(&mut self) -> Result<Vec<K>, Error>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + DeserializeOwned,
    {
        self.permitted(&K::group(&()), &K::plural(&())).await?.list(self.client).await
    }

    /// Records a problem, with the warnings about `subject`. If that is one of `pods`, adds the end of its log.
    async fn report(&mut self, object: &mut ObjectHealth, problem: &str, subject: &ObjectMeta, pods: &[Pod]) {
        object.problem = Some(clean(problem));
        self.explained += 1;
        if self.explained > MAX_EXPLAINED {
            return;
        }

        // A custom role may not allow events.
        let warnings = health::events(self.client, subject, ",type=Warning", MAX_EVENTS).await;
        object.details = warnings.unwrap_or_default();
        if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid == subject.uid) {
            object.details.extend(last_log_lines(self.client, pod).await.iter().map(|line| clean(line)));
        }
    }

    async fn workloads(&mut self, pods: &[Pod]) -> Result<Vec<ObjectHealth>, Error> {
        let mut live = Vec::new();
        for kind in workloads::KINDS {
            let group = if kind.ends_with("Job") { "batch" } else { "apps" };
            let scope = self.permitted(group, &format!("{}s", kind.to_lowercase())).await?;
            live.extend(workloads::list(self.client, &scope, kind, "").await?);
        }

        let now = Timestamp::now();
        let mut found = Vec::new();
        for pod in pods.iter().filter(|pod| is_standalone(pod, &live)) {
            let mut object = ObjectHealth::new("Pod", &pod.metadata, pods::phase(pod));
            if let Some(state) = health::crash_state(pod, now).or_else(|| health::unready_state(pod)) {
                self.report(&mut object, &format!("it {state}"), &pod.metadata, pods).await;
            }
            found.push(object);
        }

        for workload in live.iter().filter(|workload| !is_earlier_run(workload, &live)) {
            let counts = &workload.counts;
            let ready = format!("{}/{}", counts.ready, counts.desired);
            let mut object = ObjectHealth::new(
                &counts.kind,
                &workload.metadata,
                counts.schedule.as_ref().unwrap_or(&ready),
            );

            let own: Vec<Pod> = pods.iter().filter(|pod| owns(workload, pod)).cloned().collect();
            let is_running_job = counts.kind == "Job" && own.iter().any(pods::is_ready);
            let judged = ReleaseWorkload { live: workload.clone(), declared: counts.desired };
            if !is_running_job && let Some((state, subject)) = judged.fault(&own, now) {
                self.report(&mut object, &state, subject, &own).await;
            }
            found.push(object);
        }
        Ok(found)
    }

    /// Why the built-in ingress does not serve a route, by the route's UID.
    async fn refusals(&mut self) -> BTreeMap<String, String> {
        let kind = browse::KINDS.iter().find(|kind| kind.id == "routes").expect("a known kind");
        let Ok(reports) = kind.list(self.client, self.scope).await else {
            self.unchecked.insert("the ingress's reports".to_owned());
            return BTreeMap::new();
        };

        let refused = reports.iter().filter(|report| report["problem"].is_string());
        refused
            .map(|report| (string(report, "/routeUid").to_owned(), string(report, "/problem").to_owned()))
            .collect()
    }

    /// The Services that have a ready endpoint, or that select no pods. `None` if the user may not know.
    async fn usable_services(&mut self) -> Result<Option<BTreeSet<ServiceId>>, Error> {
        let slices = self.list::<EndpointSlice>().await?;
        let mut usable: BTreeSet<_> = slices.iter().filter_map(ready_service).collect();

        for service in self.list::<Service>().await? {
            if service.spec.as_ref().is_some_and(|spec| spec.selector.is_none()) {
                let namespace = service.namespace_name().to_owned();
                usable.insert(ServiceId { namespace, name: service.name().to_owned() });
            }
        }

        let is_partial = self.unchecked.contains("endpointslices") || self.unchecked.contains("services");
        Ok(if is_partial { None } else { Some(usable) })
    }

    async fn ingresses(&mut self) -> Result<Vec<ObjectHealth>, Error> {
        let ingresses = self.list::<Ingress>().await?;
        let usable = self.usable_services().await?;
        let mut refusals = self.refusals().await;

        let mut found = Vec::new();
        for ingress in &ingresses {
            let rules = ingress.spec.iter().flat_map(|spec| spec.rules.iter().flatten());
            let hosts: Vec<_> = rules.map(|rule| rule.host.as_deref().unwrap_or("*")).collect();
            let mut object = ObjectHealth::new("Ingress", &ingress.metadata, &hosts.join(", "));

            let unusable = backends(ingress).find(|name| {
                let id =
                    ServiceId { namespace: ingress.namespace_name().to_owned(), name: (*name).to_owned() };
                usable.as_ref().is_some_and(|usable| !usable.contains(&id))
            });
            if let Some(refusal) = ingress.metadata.uid.as_ref().and_then(|uid| refusals.remove(uid)) {
                object.problem = Some(clean(&refusal));
            } else if let Some(name) = unusable {
                object.problem = Some(clean(&format!("its Service {name} is missing, or has no ready pod")));
            }
            found.push(object);
        }
        Ok(found)
    }

    /// Empty if the Gateway API is not installed, or if no role grants it.
    async fn http_routes(&mut self) -> Result<Vec<ObjectHealth>, Error> {
        let kind =
            ApiResource::from_gvk(&GroupVersionKind::gvk("gateway.networking.k8s.io", "v1", "HTTPRoute"));
        let client = self.client;
        let apis: Vec<Api<DynamicObject>> =
            match self.scope.permitted(client, &kind.group, &kind.plural).await? {
                Scope::All => vec![Api::all_with(client.clone(), &kind)],
                Scope::Namespaces(names) => {
                    names.iter().map(|name| Api::namespaced_with(client.clone(), name, &kind)).collect()
                }
            };

        let mut found = Vec::new();
        for route in try_join_all(apis.iter().map(Api::list_all)).await?.iter().flatten() {
            let hosts: Vec<_> =
                list(&route.data, "/spec/hostnames").iter().filter_map(|host| host.as_str()).collect();
            let mut object = ObjectHealth::new(&kind.kind, &route.metadata, &hosts.join(", "));

            let parents = list(&route.data, "/status/parents");
            let mut conditions = parents.iter().flat_map(|parent| list(parent, "/conditions"));
            let refusal = conditions.find(|condition| {
                matches!(string(condition, "/type"), "Accepted" | "ResolvedRefs")
                    && condition["status"] == "False"
            });
            if let Some(condition) = refusal {
                let problem = format!("{}: {}", string(condition, "/reason"), string(condition, "/message"));
                self.report(&mut object, &problem, &route.metadata, &[]).await;
            } else if parents.is_empty() {
                self.report(&mut object, "no Gateway has accepted it", &route.metadata, &[]).await;
            }
            found.push(object);
        }
        Ok(found)
    }

    async fn claims(&mut self, pods: &[Pod]) -> Result<Vec<ObjectHealth>, Error> {
        let mut found = Vec::new();
        for claim in self.list::<PersistentVolumeClaim>().await? {
            let status = claim.status.clone().unwrap_or_default();
            let phase = status.phase.unwrap_or_default();
            let size = status.capacity.and_then(|mut sizes| sizes.remove("storage"));
            let summary = size.map_or_else(|| phase.clone(), |size| format!("{phase}, {}", size.0));
            let mut object = ObjectHealth::new("PersistentVolumeClaim", &claim.metadata, &summary);

            // Most classes create a volume only for the first pod.
            let mut neighbours = pods.iter().filter(|pod| pod.namespace_name() == claim.namespace_name());
            let is_needed = neighbours.any(|pod| pods::claim_names(pod).any(|name| name == claim.name()));
            if phase == "Lost" || (phase == "Pending" && is_needed) {
                self.report(&mut object, &format!("it is {phase}, and has no volume"), &claim.metadata, &[])
                    .await;
            }
            found.push(object);
        }
        Ok(found)
    }
}

fn owns(workload: &LiveWorkload, pod: &Pod) -> bool {
    workload.namespace() == pod.namespace_name() && workload.needs(pod)
}

/// Whether a pod should run, but belongs to none of `workloads`. An operator may have created it.
fn is_standalone(pod: &Pod, workloads: &[LiveWorkload]) -> bool {
    !pod.is_terminating() && pods::is_live(pod) && !workloads.iter().any(|workload| owns(workload, pod))
}

/// Whether a Job belongs to a `CronJob` that has started another one since.
fn is_earlier_run(job: &LiveWorkload, workloads: &[LiveWorkload]) -> bool {
    let owners = &job.metadata.owner_references;
    owners.iter().flatten().any(|owner| owner.kind == "CronJob")
        && workloads.iter().any(|other| {
            other.metadata.owner_references == *owners
                && other.metadata.creation_timestamp > job.metadata.creation_timestamp
        })
}

/// The names of the Services.
fn backends(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let backends = ingress.spec.iter().flat_map(|spec| {
        let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
        paths.map(|path| &path.backend).chain(&spec.default_backend)
    });
    backends.filter_map(|backend| Some(backend.service.as_ref()?.name.as_str()))
}

async fn nodes(client: &Client) -> Result<Option<Vec<ObjectHealth>>, Error> {
    if !may(client, Permission { verb: "list", group: "", resource: "nodes", namespace: None }).await? {
        return Ok(None);
    }

    let nodes = health::nodes(client).await?.into_iter().map(|node| {
        let first = node.faults.first();
        ObjectHealth {
            kind: "Node".to_owned(),
            summary: first.map_or("Ready", |(fault, _)| fault).to_owned(),
            problem: first.map(|(fault, message)| format!("{fault}: {message}")),
            name: node.name,
            ..ObjectHealth::default()
        }
    });
    Ok(Some(nodes.collect()))
}
