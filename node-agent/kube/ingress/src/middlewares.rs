//! Translates the Middlewares of tenants for Traefik.
//!
//! Traefik runs them on the host. So a Middleware may have only the fields of the [`schema`], and may refer only to the
//! Services, Secrets and Middlewares of its own namespace.

mod growth;
pub mod schema;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_kube_api::ingress::MIDDLEWARE_SUFFIX;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::{ByteString, NamespaceResourceScope};
use kube::ResourceExt as _;
use reqwest::Url;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::backends::{Backends, local_service, qualified_service};
use crate::collections::{Item, Key, hash, identity};
use crate::custom::{Custom, Spec};
use crate::traefik_objects;
use growth::Growth;
use schema::{Definition, MAX_DISK_BYTES};

/// For one route, including the chains and their members.
const MAX_MIDDLEWARES: usize = 16;
const MAX_PASSWORD_BYTES: usize = 64 * 1024;
/// Each further step doubles the CPU time that any client can make Traefik spend on a request.
const MAX_BCRYPT_COST: u8 = 12;
/// The default limit for the bodies of `forwardAuth`. Traefik allocates a buffer of this size for every request.
const AUTH_BODY_BYTES: u64 = 64 * 1024;
/// Covers a header with five dashes.
const MAX_SPELLINGS: usize = 32;

#[derive(Debug, Clone, Default, Deserialize)]
pub struct MiddlewareSpec(Value);

impl Spec for MiddlewareSpec {
    const GROUP: &str = traefik_objects::GROUP;
    const VERSION: &str = traefik_objects::VERSION;
    const KIND: &str = "Middleware";
    const PLURAL: &str = "middlewares";
    type Scope = NamespaceResourceScope;
}

/// A tenant's Middleware, or the reason why it is refused.
#[derive(PartialEq)]
pub struct Declared {
    key: Key,
    definition: Result<Definition, String>,
}

impl Declared {
    pub fn new(object: &Custom<MiddlewareSpec>) -> Self {
        Self { key: (object.namespace(), object.name_any()), definition: Definition::parse(&object.spec.0) }
    }
}

/// A Secret that `basicAuth` can use.
#[derive(Clone, PartialEq)]
pub struct Passwords {
    key: Key,
    /// Has only hashes, and a name that no real object can have.
    hashed: Item,
}

impl Passwords {
    pub fn from_secret(secret: &Secret) -> Option<Self> {
        let data = secret.data.as_ref()?;
        let text = |bytes: &ByteString| String::from_utf8(bytes.0.clone()).ok();
        let users = if secret.type_.as_deref() == Some("kubernetes.io/basic-auth") {
            // Traefik does the same. A slow hash would cost its time on every request.
            let password = data.get("password").filter(|password| !password.0.is_empty())?;
            let digest = ring::digest::digest(&ring::digest::SHA1_FOR_LEGACY_USE_ONLY, &password.0);
            format!("{}:{{SHA}}{}", text(data.get("username")?)?, BASE64.encode(digest))
        } else if data.len() == 1 {
            text(data.values().next()?)?
        } else {
            return None;
        };

        let lines: Vec<_> =
            users.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        if users.len() > MAX_PASSWORD_BYTES || lines.is_empty() || !lines.iter().all(|line| is_user(line)) {
            return None;
        }

        let mut metadata = identity(secret);
        metadata.name = Some(format!("{}_users", secret.name_any()));
        let data = BTreeMap::from([("users".to_owned(), ByteString(lines.join("\n").into_bytes()))]);
        let hashed = Item::new(&Secret { metadata, data: Some(data), ..Secret::default() })?;
        Some(Self { key: (secret.namespace(), secret.name_any()), hashed })
    }
}

/// Whether this is a line of an `htpasswd` file that Traefik can verify cheaply.
fn is_user(line: &str) -> bool {
    let Some((_, hash)) = line.split_once(':').filter(|(_, hash)| !hash.contains(':')) else { return false };
    match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2x" | "2y", cost, _] => {
            cost.parse().is_ok_and(|cost: u8| cost <= MAX_BCRYPT_COST)
        }
        ["", "1" | "apr1", _, _] => true,
        _ => hash.starts_with("{SHA}"),
    }
}

/// A Middleware as Traefik gets it.
#[derive(Clone)]
pub struct Middleware {
    pub object: Item,
    pub secret: Option<Item>,
    /// Whether it decides which clients have access.
    pub is_guard: bool,
    /// Whether clients send it their credentials.
    pub is_login: bool,
    growth: Growth,
}

impl Middleware {
    /// For one that no object declares, such as a filter of an `HTTPRoute`.
    pub fn unnamed(namespace: &str, spec: &Value) -> Self {
        let name = format!("filter-{:016x}", hash(spec.to_string()));
        let object = traefik_objects::item("Middleware", namespace, &name, spec);
        Self { object, secret: None, is_guard: false, is_login: false, growth: Growth::of(spec) }
    }
}

/// Checks the limits for all Middlewares of one route together. The error is a message for its owner.
pub fn check_route(middlewares: &[Middleware]) -> Result<(), String> {
    if middlewares.len() > MAX_MIDDLEWARES {
        return Err(format!(
            "a route may have at most {MAX_MIDDLEWARES} filters and Middlewares: remove some"
        ));
    }
    Growth::check(middlewares.iter().map(|middleware| middleware.growth))
}

/// The Middlewares of all namespaces. An error is a message for the owner of a route.
pub struct Middlewares<'a> {
    declared: BTreeMap<Key, Arc<Declared>>,
    passwords: BTreeMap<Key, Item>,
    backends: &'a Backends,
    /// The addresses that the blueprint allows every namespace for `forwardAuth`.
    auth_addresses: &'a [String],
    /// Thousands of routes may name one Middleware, so they share its translation.
    translated: RefCell<BTreeMap<Key, Result<Vec<Middleware>, String>>>,
}

impl<'a> Middlewares<'a> {
    pub fn new(
        declared: Vec<Arc<Declared>>,
        passwords: Vec<Passwords>,
        backends: &'a Backends,
        auth_addresses: &'a [String],
    ) -> Self {
        Self {
            declared: declared.into_iter().map(|each| (each.key.clone(), each)).collect(),
            passwords: passwords.into_iter().map(|each| (each.key, each.hashed)).collect(),
            backends,
            auth_addresses,
            translated: RefCell::default(),
        }
    }

    /// The Middlewares in the order in which they run, with the members of each chain in its place.
    /// A reference is a name, or `NAMESPACE-NAME@kubernetescrd`.
    pub fn resolve(&self, namespace: &str, references: &[&str]) -> Result<Vec<Middleware>, String> {
        let mut pending: Vec<&str> = references.iter().rev().copied().collect();
        let mut resolved = Vec::new();

        for _ in 0..=MAX_MIDDLEWARES {
            let Some(reference) = pending.pop() else { return check_route(&resolved).map(|()| resolved) };
            let Declared { key, definition } = self.find(namespace, reference)?;
            let name = &key.1;
            let refuse = |cause: &str| format!("the Middleware {name} is refused: {cause}");
            let definition = definition.as_ref().map_err(|cause| refuse(cause))?;

            if let Some(members) = definition.fields["middlewares"].as_array() {
                for member in members.iter().rev() {
                    pending.push(local_name(member, namespace).map_err(|cause| refuse(&cause))?);
                }
            } else {
                let mut translated = self.translated.borrow_mut();
                let shared = translated
                    .entry(key.clone())
                    .or_insert_with(|| self.translate(namespace, name, definition));
                resolved.extend(shared.clone().map_err(|cause| refuse(&cause))?);
            }
        }
        Err(format!(
            "a route may have at most {MAX_MIDDLEWARES} Middlewares: remove some, or the loop in a chain"
        ))
    }

    /// Looks only in `namespace`, so that `a-b-c` cannot mean both `a-b/c` and `a/b-c`.
    fn find(&self, namespace: &str, reference: &str) -> Result<&Declared, String> {
        let name = match reference.strip_suffix(MIDDLEWARE_SUFFIX) {
            Some(joined) => joined.strip_prefix(&format!("{namespace}-")).ok_or_else(|| {
                format!(
                    "the Middleware {reference} is not in the namespace {namespace}: \
                     create a copy there, and name it as {namespace}-NAME{MIDDLEWARE_SUFFIX}"
                )
            })?,
            None => reference,
        };

        // In a reference, Traefik writes a dash for each dot.
        let key = |name: &str| (Some(namespace.to_owned()), name.to_owned());
        let nearby = self.declared.range(key("")..key("~")).map(|(_, declared)| declared);
        let mut with_dots = nearby.filter(|declared| declared.key.1.replace('.', "-") == name);
        let found = self.declared.get(&key(name)).or_else(|| with_dots.next());
        found
            .map(AsRef::as_ref)
            .ok_or_else(|| format!("the Middleware {name} does not exist: create it, or correct the name"))
    }

    fn translate(
        &self,
        namespace: &str,
        name: &str,
        definition: &Definition,
    ) -> Result<Vec<Middleware>, String> {
        let Definition { kind, fields: declared } = definition;
        let text = |field: &str| declared[field].as_str().unwrap_or_default();
        let mut fields = declared.clone();
        let mut secret = None;

        match kind.as_str() {
            "basicAuth" => {
                let hashed = self.passwords(namespace, text("secret"))?;
                fields["secret"] = json!(hashed.key.1);
                secret = Some(hashed.clone());
            }
            "buffering" => {
                limit(&mut fields, ["maxRequestBodyBytes", "maxResponseBodyBytes"], MAX_DISK_BYTES);
            }
            "errors" => {
                let service = &declared["service"];
                let port = Deserialize::deserialize(&service["port"]).unwrap_or_default();
                fields["service"] =
                    self.backends.resolve(namespace, local_name(service, namespace)?, &port)?.to_json();
            }
            "forwardAuth" => {
                fields["address"] = json!(self.auth_address(namespace, text("address"))?.as_str());
                limit(&mut fields, ["maxBodySize", "maxResponseBodySize"], AUTH_BODY_BYTES);
            }
            _ => {}
        }

        // Traefik would take `a.b` and `a-b` for one name.
        let unique_name = format!("{name}-{:016x}", hash(name));
        let spec = json!({ kind: fields });
        let translated = Middleware {
            object: traefik_objects::item("Middleware", namespace, &unique_name, &spec),
            growth: Growth::of(&spec),
            secret,
            is_guard: matches!(kind.as_str(), "basicAuth" | "forwardAuth" | "ipAllowList" | "ipWhiteList"),
            is_login: matches!(kind.as_str(), "basicAuth" | "forwardAuth"),
        };
        let removal = lookalike_removal(declared).map(|spec| Middleware::unnamed(namespace, &spec));
        Ok(removal.into_iter().chain([translated]).collect())
    }

    fn passwords(&self, namespace: &str, name: &str) -> Result<&Item, String> {
        self.passwords.get(&(Some(namespace.to_owned()), name.to_owned())).ok_or_else(|| {
            format!(
                "its Secret {name} is missing or has no passwords: create one of the type kubernetes.io/basic-auth, \
                 or one whose only key is an htpasswd file with a bcrypt cost of at most {MAX_BCRYPT_COST}"
            )
        })
    }

    /// Traefik follows no redirect from this address.
    fn auth_address(&self, namespace: &str, address: &str) -> Result<Url, String> {
        let parsed = Url::parse(address).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let mut url = parsed.ok_or("its address must be an HTTP or HTTPS URL")?;
        let host = url.host_str().unwrap_or_default().to_owned();

        let service = if self.is_listed(&url) {
            qualified_service(&host)
        } else {
            let name = local_service(&host, namespace).ok_or_else(|| {
                format!(
                    "its address is no Service of the namespace {namespace}: \
                     ask the administrator to list it in `stack.settings.ingress.authAddresses`"
                )
            })?;
            Some((Some(namespace.to_owned()), name))
        };

        if let Some((Some(namespace), name)) = service {
            let port = url.port_or_known_default().unwrap_or_default();
            let address = self.backends.cluster_address(&namespace, &name, port)?;
            url.set_ip_host(address.ip()).map_err(|()| "its address has no host")?;
        }
        Ok(url)
    }

    /// A tenant may choose only the query, and only if the blueprint has none.
    fn is_listed(&self, url: &Url) -> bool {
        let mut without_query = url.clone();
        without_query.set_query(None);
        let mut listed = self.auth_addresses.iter().filter_map(|address| Url::parse(address).ok());
        listed.any(|listed| listed == *url || listed == without_query)
    }
}

/// A Middleware that removes `X_User` before a login sets `X-User`. CGI, PHP and WSGI take both for one header
/// (RFC 3875, section 4.1.18), so a client could choose its identity.
fn lookalike_removal(login: &Value) -> Option<Value> {
    let copied = login["authResponseHeaders"].as_array().into_iter().flatten();
    let names = copied.chain([&login["headerField"]]).filter_map(Value::as_str);

    let removed: BTreeMap<String, &str> =
        names.flat_map(spellings_with_underscores).map(|name| (name, "")).collect();
    (!removed.is_empty()).then(|| json!({ "headers": { "customRequestHeaders": removed } }))
}

fn spellings_with_underscores(header: &str) -> impl Iterator<Item = String> {
    let choices = header.chars().map(|letter| if letter == '-' { vec!['_', '-'] } else { vec![letter] });
    let spellings = choices.multi_cartesian_product().map(String::from_iter).take(MAX_SPELLINGS);
    spellings.filter(move |spelling| spelling != header)
}

/// The name in a reference that may also have a namespace.
fn local_name<'a>(reference: &'a Value, namespace: &str) -> Result<&'a str, String> {
    let name = reference["name"].as_str().unwrap_or_default();
    match reference["namespace"].as_str() {
        Some(other) if other != namespace && !other.is_empty() => Err(format!(
            "it refers to {name} in another namespace: create a copy in the namespace {namespace}"
        )),
        _ => Ok(name),
    }
}

/// Sets the sizes that Traefik would not limit.
fn limit(fields: &mut Value, names: [&str; 2], bytes: u64) {
    for name in names {
        if fields[name].as_u64().unwrap_or(0) == 0 {
            fields[name] = json!(bytes);
        }
    }
}

#[cfg(test)]
pub mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;
    use crate::backends::tests::backends;

    pub fn declare(namespace: &str, name: &str, spec: &str) -> Arc<Declared> {
        let object = format!("{{metadata: {{namespace: {namespace}, name: {name}}}, spec: {spec}}}");
        Arc::new(Declared::new(&from_yaml(&object)))
    }

    fn resolve(spec: &str) -> Result<usize, String> {
        let declared = vec![
            declare("shop", "tested", spec),
            declare("shop", "zip.v1", "{compress: {}}"),
            declare("shop-eu", "zip", "{compress: {}}"),
        ];
        let backends = backends();
        let listed = ["http://web.bank.svc/verify".to_owned()];
        let middlewares = Middlewares::new(declared, Vec::new(), &backends, &listed);
        middlewares.resolve("shop", &["shop-tested@kubernetescrd"]).map(|resolved| resolved.len())
    }

    #[test]
    fn other_spellings_of_an_identity_header_are_removed() {
        let login = json!({ "headerField": "X-User", "authResponseHeaders": ["A-B-C", "Authorization"] });
        let removed = json!({ "X_User": "", "A_B_C": "", "A_B-C": "", "A-B_C": "" });

        assert_eq!(
            lookalike_removal(&login),
            Some(json!({ "headers": { "customRequestHeaders": removed } }))
        );
        assert_eq!(lookalike_removal(&json!({ "secret": "users" })), None);
    }

    #[test]
    fn middlewares_of_charts_are_admitted() {
        for spec in [
            "{rateLimit: {average: 10, period: 1m, burst: null}}",
            "{ipAllowList: {sourceRange: [10.0.0.0/8, '::1']}}",
            r"{replacePathRegex: {regex: '^\/api(/|$)(.*)', replacement: /$2}}",
            "{errors: {status: ['401'], service: {name: web, port: http}}}",
            "{chain: {middlewares: [{name: shop-zip-v1@kubernetescrd}]}}",
        ] {
            assert_eq!(resolve(spec), Ok(1), "{spec}");
        }
    }

    #[test]
    fn middleware_that_leaves_its_namespace_or_breaks_traefik_is_refused() {
        for (spec, cause) in [
            ("{plugin: {shell: {}}}", "spec.plugin is not allowed"),
            ("{basicAuth: {usersFile: /etc/shadow}}", "spec.basicAuth.usersFile is not allowed"),
            ("{basicAuth: {secret: missing}}", "its Secret missing"),
            (
                format!("{{replacePathRegex: {{regex: a, replacement: {}}}}}", "a".repeat(65)).as_str(),
                "64 times as long",
            ),
            ("{rateLimit: {average: 1, redis: {}}}", "spec.rateLimit.redis is not allowed"),
            ("{rateLimit: {average: many}}", "needs a whole number"),
            ("{rateLimit: {average: 1, period: 4294967296}}", "needs a duration"),
            ("{headers: {customRequestHeaders: {a: 1}}}", "needs a string"),
            ("{ipAllowList: {sourceRange: []}}", "sourceRange is required"),
            ("{redirectRegex: {regex: '(?!a)', replacement: b}}", "needs a regular expression"),
            ("{compress: {}, contentType: {}}", "exactly one kind"),
            (
                "{errors: {status: ['401'], service: {name: web, namespace: bank, port: 80}}}",
                "another namespace",
            ),
            ("{chain: {middlewares: [{name: zip, namespace: shop-eu}]}}", "another namespace"),
            ("{chain: {middlewares: [{name: shop-eu-zip@kubernetescrd}]}}", "eu-zip does not exist"),
            ("{chain: {middlewares: [{name: node-ready@file}]}}", "does not exist"),
            ("{chain: {middlewares: [{name: tested}]}}", "the loop"),
        ] {
            let error = resolve(spec).unwrap_err();
            assert!(error.contains(cause), "{spec}: {error}");
        }
    }

    #[test]
    fn authentication_goes_only_to_an_own_service_or_a_listed_address() {
        let backends = backends();
        let listed = ["http://web.bank.svc/verify", "https://sso.test/"].map(String::from);
        let middlewares = Middlewares::new(Vec::new(), Vec::new(), &backends, &listed);

        for (address, expected) in [
            ("http://web/check?a", Some("http://10.96.0.5/check?a")),
            ("http://web.shop.svc.cluster.local:9000", Some("http://10.96.0.5:9000/")),
            ("http://web.bank.svc/verify?group=a", Some("http://10.96.0.6/verify?group=a")),
            ("https://sso.test", Some("https://sso.test/")),
            ("http://web.bank.svc/verify/../admin", None),
            ("https://sso.test.evil.test/", None),
            ("http://web:22", None),
            ("http://web@127.0.0.1", None),
            ("http://[::1]", None),
            ("http://localhost", None),
            ("http://node", None),
            ("http://foreign", None),
        ] {
            let resolved = middlewares.auth_address("shop", address).ok();
            assert_eq!(resolved.as_ref().map(Url::as_str), expected, "{address}");
        }
    }

    #[test]
    fn only_cheap_hashes_count_as_passwords() {
        for line in ["a:$2y$10$salt", "a:$apr1$salt$hash", "a:{SHA}hash"] {
            assert!(is_user(line), "{line}");
        }
        for line in ["a:$2y$31$salt", "a:plain", "a:b:{SHA}hash", "token"] {
            assert!(!is_user(line), "{line}");
        }
    }
}
