//! Sends JSON requests through `openstack_sdk`, which provides the credentials, the service catalog and microversions.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use castrum_kit::json::parse_response;
use castrum_provider::Failure;
use http::{Method, StatusCode};
use openstack_sdk::AsyncOpenStack;
use openstack_sdk::api::{AsyncClient, BodyError, QueryAsync, QueryParams, RestEndpoint, raw};
use openstack_sdk::config::{CloudConfig, ConfigFile};
use openstack_sdk::types::{ApiVersion, ServiceType};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Mutex, OnceCell, Semaphore};

use crate::error;
use crate::model::{PageLink, Resource};

/// The most requests in flight. Private clouds have few API workers, and rarely a rate limit that protects them.
const CONCURRENCY: usize = 16;
const REQUEST_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Nova,
    Neutron,
    Glance,
    Cinder,
    Octavia,
}

impl Service {
    const ALL: [Self; 5] = [Self::Nova, Self::Neutron, Self::Glance, Self::Cinder, Self::Octavia];

    fn service_type(self) -> ServiceType {
        match self {
            Self::Nova => ServiceType::Compute,
            Self::Neutron => ServiceType::Network,
            Self::Glance => ServiceType::Image,
            Self::Cinder => ServiceType::BlockStorage,
            Self::Octavia => ServiceType::LoadBalancer,
        }
    }
}

/// Query parameters.
pub type Query<'a> = &'a [(&'a str, &'a str)];

#[derive(Clone, Copy)]
struct Request<'a> {
    service: Service,
    method: &'a Method,
    path: &'a str,
    query: Query<'a>,
    body: Option<&'a Value>,
}

impl Request<'_> {
    /// The name of the call without ids, such as `Nova POST servers/{id}/action`.
    fn operation(&self) -> String {
        let is_id = |part: &str| part.contains(|letter: char| letter.is_ascii_digit());
        let path: Vec<_> = self.path.split('/').map(|part| if is_id(part) { "{id}" } else { part }).collect();
        format!("{:?} {} {}", self.service, self.method, path.join("/"))
    }
}

impl RestEndpoint for Request<'_> {
    fn method(&self) -> Method {
        self.method.clone()
    }

    fn endpoint(&self) -> Cow<'static, str> {
        self.path.to_owned().into()
    }

    fn service_type(&self) -> ServiceType {
        self.service.service_type()
    }

    fn parameters(&self) -> QueryParams<'_> {
        let mut parameters = QueryParams::default();
        parameters.extend(self.query.iter().copied());
        parameters
    }

    fn body(&self) -> Result<Option<(&'static str, Vec<u8>)>, BodyError> {
        Ok(self.body.map(|body| ("application/json", body.to_string().into_bytes())))
    }

    fn api_version(&self) -> Option<ApiVersion> {
        Some(match self.service {
            Service::Nova => ApiVersion::new(2, 1),
            Service::Cinder => ApiVersion::new(3, 0),
            Service::Neutron | Service::Glance | Service::Octavia => ApiVersion::new(2, 0),
        })
    }

    /// Nova 2.61 lists flavors with their extra specs. Cinder 3.42 extends attached volumes.
    fn min_version(&self) -> Option<ApiVersion> {
        match self.service {
            Service::Nova => Some(ApiVersion::new(2, 61)),
            Service::Cinder => Some(ApiVersion::new(3, 42)),
            Service::Neutron | Service::Glance | Service::Octavia => None,
        }
    }
}

/// A token for one project, with its service catalog.
pub struct Login {
    client: AsyncOpenStack,
    /// The services in the catalog. A cell is set once the service's API versions are discovered.
    services: BTreeMap<Service, OnceCell<()>>,
    pub project: String,
    pub region: Option<String>,
    pub roles: Vec<String>,
}

impl Login {
    async fn new(config: &CloudConfig) -> Result<Self, Failure> {
        // WebSSO needs a prompt and a browser, so only the token that `osc` has cached can be used.
        let is_interactive = config.auth_type.as_deref() == Some("v3websso");
        if is_interactive
            && !AsyncOpenStack::new_cache_only(config).is_ok_and(|cache| cache.get_auth_info().is_some())
        {
            return Err(error::login_failed("the single sign-on session has expired, or there is none")
                .with_hint("run `osc auth login`, or use an application credential"));
        }

        // The SDK's own renewal of a token discards the discovered endpoints, so `Session::send` logs in again instead.
        let builder = AsyncOpenStack::builder(config).max_auth_retries(0).disable_auth_cache(!is_interactive);
        let connecting = Box::pin(builder.http_timeout(REQUEST_TIMEOUT).connect());
        let client =
            connecting.await.map_err(|error| error::of_login(config.auth_type.as_deref(), &error))?;

        let token = client.get_auth_info().unwrap_or_default().token;
        let project = token.project.and_then(|project| project.id);
        let project = project.ok_or_else(|| error::login_failed("the credentials select no project"))?;

        let mut services = BTreeMap::new();
        let mut region = None;
        for service in Service::ALL {
            if let Ok(endpoint) = client.get_service_endpoint(&service.service_type(), None).await {
                region = region.or_else(|| endpoint.region().clone());
                services.insert(service, OnceCell::new());
            }
        }

        let roles = token.roles.into_iter().flatten().map(|role| role.name).collect();
        Ok(Self { client, services, project, region, roles })
    }

    pub fn offers(&self, service: Service) -> bool {
        self.services.contains_key(&service)
    }

    /// Returns the status, and the body or the failure that it describes.
    async fn send(&self, request: Request<'_>) -> Result<(StatusCode, Result<Value, Failure>), Failure> {
        let operation = request.operation();
        let service_type = request.service_type();
        let discovered = self.services.get(&request.service).ok_or_else(|| {
            Failure::invalid(format!(
                "the catalog has no {service_type} service ({:?}) in this region",
                request.service
            ))
            .with_hint("check the site's `region`")
        })?;
        let discovery = discovered.get_or_try_init(|| self.client.discover_service_endpoint(&service_type));
        Box::pin(discovery).await.map_err(|error| error::of_session(&error))?;

        let response = raw(request).skip_error_check(true).query_async(&self.client).await;
        let response = response.map_err(|error| error::of_request(&operation, &error))?;
        let status = response.status();
        let body = serde_json::from_slice(response.body()).unwrap_or_default();
        if status.is_success() {
            return Ok((status, Ok(body)));
        }

        let seconds =
            response.headers().get("retry-after").and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        let retry_after_ms = seconds.map(|seconds| seconds.saturating_mul(1000));
        let failure = error::of_response(&operation, status.as_u16(), &body);
        Ok((status, Err(Failure { retry_after_ms, ..failure })))
    }
}

/// Logs in on first use, and again when the token has expired.
pub struct Session {
    cloud: Option<String>,
    region: Option<String>,
    login: Mutex<Option<Arc<Login>>>,
    slots: Semaphore,
}

impl Session {
    pub fn new(cloud: Option<String>, region: Option<String>) -> Self {
        Self { cloud, region, login: Mutex::default(), slots: Semaphore::new(CONCURRENCY) }
    }

    fn config(&self) -> Result<CloudConfig, Failure> {
        let mut config = match self.cloud.clone().or_else(|| std::env::var("OS_CLOUD").ok()) {
            Some(name) => {
                // The SDK does not read this variable of the OpenStack CLI.
                let path = std::env::var_os("OS_CLIENT_CONFIG_FILE");
                let file = ConfigFile::new_with_user_specified_configs(path, None::<&str>);
                let config =
                    file.and_then(|file| file.get_cloud_config(&name)).map_err(error::login_failed)?;
                config.ok_or_else(|| error::login_failed(format!("`clouds.yaml` has no entry `{name}`")))?
            }
            None => CloudConfig::from_env().map_err(error::login_failed)?,
        };
        if config.auth.as_ref().is_none_or(|auth| auth.auth_url.is_none()) {
            return Err(error::login_failed("no credentials were found"));
        }
        config.region_name = self.region.clone().or(config.region_name);
        Ok(config)
    }

    pub async fn login(&self) -> Result<Arc<Login>, Failure> {
        let mut current = self.login.lock().await;
        if let Some(login) = current.as_ref() {
            return Ok(Arc::clone(login));
        }
        let login = Box::pin(Login::new(&self.config()?)).await?;
        Ok(Arc::clone(current.insert(Arc::new(login))))
    }

    async fn send(&self, request: Request<'_>) -> Result<(StatusCode, Result<Value, Failure>), Failure> {
        let _slot = self.slots.acquire().await;
        let login = self.login().await?;
        let response = login.send(request).await?;
        if response.0 != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        self.login.lock().await.take_if(|current| Arc::ptr_eq(current, &login));
        self.login().await?.send(request).await
    }

    /// Sends a request whose target may not exist; `None` if it does not.
    async fn send_optional(&self, request: Request<'_>) -> Result<Option<Value>, Failure> {
        match Box::pin(self.send(request)).await? {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (_, body) => body.map(Some),
        }
    }

    pub async fn call(
        &self,
        service: Service,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, Failure> {
        Box::pin(self.send(Request { service, method: &method, path, query: &[], body })).await?.1
    }

    /// Reads `path`; `None` if it does not exist.
    pub async fn get<T: DeserializeOwned>(&self, service: Service, path: &str) -> Result<Option<T>, Failure> {
        let request = Request { service, method: &Method::GET, path, query: &[], body: None };
        self.send_optional(request).await?.map(|body| parse_response(&request.operation(), &body)).transpose()
    }

    /// Like `call`, but succeeds if the target does not exist.
    pub async fn remove(
        &self,
        service: Service,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(), Failure> {
        self.send_optional(Request { service, method: &method, path, query: &[], body }).await.map(drop)
    }

    /// Lists all pages of the collection `path`, such as `security-groups` or `servers/detail`.
    pub async fn list<T: DeserializeOwned>(
        &self,
        service: Service,
        path: &str,
        query: Query<'_>,
    ) -> Result<Vec<T>, Failure> {
        let key = path.trim_end_matches("/detail").rsplit('/').next().unwrap_or(path).replace('-', "_");
        let mut entries = Vec::new();
        let mut last_id: Option<String> = None;
        loop {
            let marker = last_id.as_deref().map(|id| ("marker", id));
            let query: Vec<_> = query.iter().copied().chain(marker).collect();
            let request = Request { service, method: &Method::GET, path, query: &query, body: None };
            let page = Box::pin(self.send(request)).await?.1?;
            let operation = request.operation();
            // An unreadable response must not look like an empty collection.
            let found = page
                .get(&key)
                .and_then(Value::as_array)
                .ok_or_else(|| Failure::transient(format!("{operation} returned no list")))?;
            for entry in found {
                entries.push(parse_response(&operation, entry)?);
            }

            let links: Option<Vec<PageLink>> =
                parse_response(&operation, page.get(format!("{key}_links")).unwrap_or_default())?;
            // Glance has a `next` field instead of links.
            let has_next = links.iter().flatten().any(|link| link.rel == "next")
                || page.get("next").is_some_and(Value::is_string);
            match found.last() {
                Some(last) if has_next => last_id = Some(parse_response::<Resource>(&operation, last)?.id),
                _ => return Ok(entries),
            }
        }
    }
}
