//! The routes that Ingresses and `HTTPRoutes` become, and their order.

use std::sync::Arc;

use castrum_kube_api::hosts::ANY_HOST;
use serde_json::Value;

use crate::backends::ServiceRef;
use crate::closed_paths::{AMBIGUOUS_PATHS, TRAVERSALS, lookalike_pattern};
use crate::middlewares::Middleware;

pub const HTTP: &str = "web";
pub const HTTPS: &str = "websecure";
pub const PUBLIC_ENTRY_POINTS: [&str; 2] = [HTTP, HTTPS];
/// ingress-nginx puts this before the regular expression of a path. It does not count for the path's length.
pub const NGINX_ANCHOR: &str = "(?i)^";

/// The order among the routes of one host. The highest wins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rank(i64);

impl Rank {
    pub const FALLBACK: Self = Self(0);
    pub const DEFAULT_BACKEND: Self = Self(1);
    pub const TOP: Self = Self(1_000_000_000);
    /// The room below each path's rank for the conditions of an `HTTPRoute`.
    const CONDITIONS: i64 = 1000;

    /// As Kubernetes specifies, the longest path wins, and then the exact one.
    pub fn of(path: &PathMatch) -> Self {
        let text = path.text().trim_start_matches(NGINX_ANCHOR).trim_end_matches('/');
        let length = i64::try_from(text.len()).unwrap_or(i32::MAX.into());
        Self::requested(2 * (length + 1) + i64::from(matches!(path, PathMatch::Exact(_))))
    }

    pub fn requested(priority: i64) -> Self {
        Self(priority.clamp(1, Self::TOP.0 / Self::CONDITIONS - 1) * Self::CONDITIONS)
    }

    /// Orders the routes that have the same path.
    pub fn raised_by(self, steps: usize) -> Self {
        Self(self.0 + i64::try_from(steps).unwrap_or(i64::MAX).min(Self::CONDITIONS - 1))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub enum PathMatch {
    Exact(String),
    /// Matches whole segments.
    Prefix(String),
    Regex(String),
}

impl PathMatch {
    pub fn all() -> Self {
        Self::Prefix("/".to_owned())
    }

    pub fn text(&self) -> &str {
        let (Self::Exact(text) | Self::Prefix(text) | Self::Regex(text)) = self;
        text
    }

    fn expression(&self) -> String {
        match self {
            Self::Exact(path) => matcher("Path", &[path]),
            Self::Regex(pattern) => matcher("PathRegexp", &[pattern]),
            Self::Prefix(path) => {
                let parent = path.trim_end_matches('/');
                let below = matcher("PathPrefix", &[&format!("{parent}/")]);
                if parent.is_empty() { below } else { format!("({} || {below})", matcher("Path", &[parent])) }
            }
        }
    }
}

/// A call in Traefik's rule syntax. A JSON string is also a string of Go, so no argument can add another matcher.
pub fn matcher(name: &str, arguments: &[&str]) -> String {
    let quoted: Vec<_> = arguments.iter().map(|text| Value::from(*text).to_string()).collect();
    format!("{name}({})", quoted.join(", "))
}

#[derive(Clone)]
pub struct Forward {
    pub redirects_to_https: bool,
    pub middlewares: Vec<Middleware>,
    /// Not empty.
    pub services: Vec<ServiceRef>,
}

impl Forward {
    pub fn new(middlewares: Vec<Middleware>, mut services: Vec<ServiceRef>) -> Self {
        if services.is_empty() {
            services.push(ServiceRef::unavailable());
        }
        Self { redirects_to_https: false, middlewares, services }
    }

    pub fn has_login(&self) -> bool {
        self.middlewares.iter().any(|middleware| middleware.is_login)
    }

    fn is_guarded(&self) -> bool {
        self.middlewares.iter().any(|middleware| middleware.is_guard)
    }
}

#[derive(Clone)]
pub enum Action {
    Forward(Arc<Forward>),
    /// Forwards before every other route, and before a redirect in Traefik's flags.
    AnswerChallenge(Arc<Forward>),
    /// Answers 404 in place of a refused route.
    Close,
    /// Answers 404 for the requests that miss a route with Middlewares.
    Backstop {
        is_guarded: bool,
    },
}

#[derive(PartialEq, Eq, Hash)]
pub struct RouteKey {
    entry_point: String,
    rule: String,
    priority: i64,
}

#[derive(Clone)]
pub struct Route {
    pub entry_point: String,
    pub host: String,
    pub path: PathMatch,
    /// Further matchers, in Traefik's syntax.
    pub conditions: Vec<String>,
    pub rank: Rank,
    pub action: Action,
}

impl Route {
    /// Answers 404 for the paths that match `pattern`, unless a route with a higher rank matches.
    pub fn closed(entry_point: &str, host: &str, pattern: &str, rank: Rank) -> Self {
        Self {
            entry_point: entry_point.to_owned(),
            host: host.to_owned(),
            path: PathMatch::Regex(pattern.to_owned()),
            conditions: Vec::new(),
            rank,
            action: Action::Close,
        }
    }

    /// The routes that take the place of a refused one.
    pub fn refused(entry_point: &str, host: &str, pattern: &str, rank: Rank) -> [Self; 2] {
        [
            Self::closed(entry_point, host, AMBIGUOUS_PATHS, Rank::TOP),
            Self::closed(entry_point, host, pattern, rank),
        ]
    }

    pub fn forward(&self) -> Option<&Forward> {
        match &self.action {
            Action::Forward(forward) | Action::AnswerChallenge(forward) => Some(forward),
            Action::Close | Action::Backstop { .. } => None,
        }
    }

    /// The routes that keep requests from avoiding this route's Middlewares.
    ///
    /// Traefik drops a route whose Middleware it cannot build, or has not received yet. A backend may also take another
    /// spelling for a guarded path. In both cases, a route with a shorter path would get the request.
    pub fn backstops(&self) -> Vec<Self> {
        let Some(forward) = self.forward().filter(|forward| !forward.middlewares.is_empty()) else {
            return Vec::new();
        };

        let is_guarded = forward.is_guarded();
        let mut backstop = Self { action: Action::Backstop { is_guarded }, ..self.clone() };
        if !is_guarded {
            return vec![backstop];
        }

        backstop.path = PathMatch::Regex(lookalike_pattern(&self.path));
        let traversals = Self::closed(&self.entry_point, &self.host, TRAVERSALS, Rank::TOP);

        // A route for the same path, such as a redirect to HTTPS, wins over this backstop.
        let on_other_port = self.other_entry_point().map(|name| Self {
            entry_point: name.to_owned(),
            action: Action::Backstop { is_guarded: false },
            ..backstop.clone()
        });
        [backstop, traversals].into_iter().chain(on_other_port).collect()
    }

    /// The other public entry point, if a route with a shorter path could serve this path there.
    fn other_entry_point(&self) -> Option<&'static str> {
        match self.entry_point.as_str() {
            _ if self.path == PathMatch::all() => None,
            HTTP => Some(HTTPS),
            HTTPS => Some(HTTP),
            _ => None,
        }
    }

    /// Equal for routes between which Traefik would choose at random.
    pub fn key(&self) -> RouteKey {
        RouteKey { entry_point: self.entry_point.clone(), rule: self.rule(), priority: self.priority() }
    }

    /// Traefik names a router after its rule, so that of a backstop has parentheses.
    pub fn rule(&self) -> String {
        let host = (self.host != ANY_HOST).then(|| matcher("Host", &[&self.host]));
        let matchers: Vec<_> =
            host.into_iter().chain([self.path.expression()]).chain(self.conditions.iter().cloned()).collect();

        let rule = matchers.join(" && ");
        if matches!(self.action, Action::Backstop { .. }) { format!("({rule})") } else { rule }
    }

    /// By default, Traefik prefers the longest rule, so a wildcard or a long path would win over an exact host.
    /// Tenants' priorities are negative, and so stay below those of the stack's own routers.
    pub fn priority(&self) -> i64 {
        const SLOTS: i64 = 5;
        // Of the routes with one rank, the most restrictive wins.
        let slot = match &self.action {
            Action::AnswerChallenge(_) => return 1_000_000,
            Action::Backstop { is_guarded: false } => 0,
            Action::Forward(forward) if !forward.is_guarded() => 1,
            Action::Backstop { is_guarded: true } => 2,
            Action::Forward(_) => 3,
            Action::Close => 4,
        };
        let tier = match self.host.as_str() {
            ANY_HOST => 3,
            host if host.starts_with('*') => 2,
            _ => 1,
        };
        (self.rank.0 - tier * (Rank::TOP.0 + 1)) * SLOTS + slot
    }
}
