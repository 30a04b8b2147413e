//! The kinds and fields of Middlewares that tenants may use.
//!
//! The types must be at least as strict as Traefik's (`pkg/provider/kubernetes/crd/traefikio/v1alpha1/middleware.go`).
//! One object that Traefik cannot decode would keep it from reading those of all other namespaces.

use std::net::IpAddr;

use Type::{AtMost, Duration, Flag, List, Object, Port, Range, Regex, Table, Text};
use ipnet::IpNet;
use itertools::Itertools as _;
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{Ast, RepetitionKind, RepetitionRange};
use serde_json::{Map, Value};

const MAX_BYTES: usize = 16 * 1024;
/// Go refuses a higher count in a repetition.
const MAX_REGEX_SIZE: usize = 1000;
/// For one request or response, in the memory of an ingress node.
const MAX_MEMORY_BYTES: u64 = 4 << 20;
/// For one request or response, on the disk of an ingress node.
pub const MAX_DISK_BYTES: u64 = 1 << 30;

enum Type {
    Flag,
    AtMost(u64),
    Text,
    Regex,
    /// An IP address, or a range in CIDR notation.
    Range,
    /// Seconds, or a number with a unit.
    Duration,
    /// A name or a number.
    Port,
    List(&'static Type),
    /// An object with any keys.
    Table(&'static Type),
    /// A name that ends with `!` is required.
    Object(&'static [(&'static str, Type)]),
}

const COUNT: Type = AtMost(i32::MAX as u64);
const STATUS: Type = AtMost(599);
const TEXTS: Type = List(&Text);
const IP_STRATEGY: Type =
    Object(&[("depth", COUNT), ("excludedIPs", List(&Range)), ("ipv6Subnet", AtMost(128))]);
const SOURCE: Type =
    Object(&[("ipStrategy", IP_STRATEGY), ("requestHeaderName", Text), ("requestHost", Flag)]);

const HEADERS: Type = Object(&[
    ("accessControlAllowCredentials", Flag),
    ("accessControlAllowHeaders", TEXTS),
    ("accessControlAllowMethods", TEXTS),
    ("accessControlAllowOriginList", TEXTS),
    ("accessControlAllowOriginListRegex", List(&Regex)),
    ("accessControlExposeHeaders", TEXTS),
    ("accessControlMaxAge", COUNT),
    ("addVaryHeader", Flag),
    ("allowedHosts", TEXTS),
    ("browserXssFilter", Flag),
    ("contentSecurityPolicy", Text),
    ("contentSecurityPolicyReportOnly", Text),
    ("contentTypeNosniff", Flag),
    ("customBrowserXSSValue", Text),
    ("customFrameOptionsValue", Text),
    ("customRequestHeaders", Table(&Text)),
    ("customResponseHeaders", Table(&Text)),
    ("forceSTSHeader", Flag),
    ("frameDeny", Flag),
    ("hostsProxyHeaders", TEXTS),
    ("isDevelopment", Flag),
    ("permissionsPolicy", Text),
    ("referrerPolicy", Text),
    ("sslProxyHeaders", Table(&Text)),
    ("stsIncludeSubdomains", Flag),
    ("stsPreload", Flag),
    ("stsSeconds", COUNT),
]);

const FORWARD_AUTH: Type = Object(&[
    ("address!", Text),
    ("addAuthCookiesToResponse", TEXTS),
    ("authRequestHeaders", TEXTS),
    ("authResponseHeaders", TEXTS),
    ("authResponseHeadersRegex", Regex),
    ("authSigninURL", Text),
    ("forwardBody", Flag),
    ("headerField", Text),
    ("maxBodySize", AtMost(MAX_MEMORY_BYTES)),
    ("maxResponseBodySize", AtMost(MAX_MEMORY_BYTES)),
    ("preserveLocationHeader", Flag),
    ("preserveRequestMethod", Flag),
    ("tls", Object(&[("insecureSkipVerify", Flag)])),
    ("trustForwardHeader", Flag),
]);

const BUFFERING: Type = Object(&[
    ("maxRequestBodyBytes", AtMost(MAX_DISK_BYTES)),
    ("maxResponseBodyBytes", AtMost(MAX_DISK_BYTES)),
    ("memRequestBodyBytes", AtMost(MAX_MEMORY_BYTES)),
    ("memResponseBodyBytes", AtMost(MAX_MEMORY_BYTES)),
]);

const COMPRESS: Type = Object(&[
    ("defaultEncoding", Text),
    ("encodings", TEXTS),
    ("excludedContentTypes", TEXTS),
    ("includedContentTypes", TEXTS),
    ("minResponseBodyBytes", AtMost(MAX_MEMORY_BYTES)),
]);

const ERRORS: Type = Object(&[
    ("service!", Object(&[("name!", Text), ("namespace", Text), ("port!", Port)])),
    ("status!", TEXTS),
    ("query", Text),
    ("statusRewrites", Table(&STATUS)),
]);

const SPEC: Type = Object(&[
    ("addPrefix", Object(&[("prefix!", Text)])),
    (
        "basicAuth",
        Object(&[("secret!", Text), ("headerField", Text), ("realm", Text), ("removeHeader", Flag)]),
    ),
    ("buffering", BUFFERING),
    ("chain", Object(&[("middlewares!", List(&Object(&[("name!", Text), ("namespace", Text)])))])),
    ("compress", COMPRESS),
    ("contentType", Object(&[])),
    ("errors", ERRORS),
    ("forwardAuth", FORWARD_AUTH),
    ("grpcWeb", Object(&[("allowOrigins", TEXTS)])),
    ("headers", HEADERS),
    ("inFlightReq", Object(&[("amount!", COUNT), ("sourceCriterion", SOURCE)])),
    (
        "ipAllowList",
        Object(&[("sourceRange!", List(&Range)), ("ipStrategy", IP_STRATEGY), ("rejectStatusCode", STATUS)]),
    ),
    ("ipWhiteList", Object(&[("sourceRange!", List(&Range)), ("ipStrategy", IP_STRATEGY)])),
    (
        "rateLimit",
        Object(&[("average!", COUNT), ("burst", COUNT), ("period", Duration), ("sourceCriterion", SOURCE)]),
    ),
    ("redirectRegex", Object(&[("regex!", Regex), ("replacement!", Text), ("permanent", Flag)])),
    ("redirectScheme", Object(&[("scheme!", Text), ("permanent", Flag), ("port", Text)])),
    ("replacePath", Object(&[("path!", Text)])),
    ("replacePathRegex", Object(&[("regex!", Regex), ("replacement", Text)])),
    ("stripPrefix", Object(&[("prefixes!", TEXTS), ("forceSlash", Flag)])),
    ("stripPrefixRegex", Object(&[("regex!", List(&Regex))])),
]);

/// Completes a message about a text that fails [`is_regex`].
pub const REGEX_RULE: &str =
    "a regular expression in RE2's syntax, of at most 1000 characters with its repetitions written out";

/// Go's syntax differs in rare cases, and Traefik then drops the route.
pub fn is_regex(text: &str) -> bool {
    let is_small = |tree: Ast| compiled_size(&tree).is_some_and(|size| size <= MAX_REGEX_SIZE);
    text.len() <= MAX_REGEX_SIZE && Parser::new().parse(text).is_ok_and(is_small)
}

/// Go compiles `a{1000}` to 1000 instructions, for each route. `None` for PCRE's `a++`, which Go refuses.
fn compiled_size(tree: &Ast) -> Option<usize> {
    let size = match tree {
        Ast::Repetition(outer) if matches!(*outer.ast, Ast::Repetition(_)) => return None,
        Ast::Repetition(repetition) => {
            let count = match repetition.op.kind {
                RepetitionKind::Range(
                    RepetitionRange::Exactly(count)
                    | RepetitionRange::AtLeast(count)
                    | RepetitionRange::Bounded(_, count),
                ) => count.max(1),
                _ => 1,
            };
            compiled_size(&repetition.ast)?.checked_mul(usize::try_from(count).ok()?)?
        }
        Ast::Group(group) => compiled_size(&group.ast)?,
        Ast::Alternation(choice) => choice.asts.iter().map(compiled_size).sum::<Option<usize>>()?,
        Ast::Concat(sequence) => sequence.asts.iter().map(compiled_size).sum::<Option<usize>>()?,
        _ => 1,
    };
    Some(size.min(MAX_REGEX_SIZE + 1))
}

fn is_duration(text: &str) -> bool {
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    (1..=6).contains(&(text.len() - unit.len())) && ["", "ms", "s", "m", "h"].contains(&unit)
}

impl Type {
    /// Messages name the field at `path`, but no value, because that may be a secret.
    fn check(&self, value: &Value, path: &str) -> Result<(), String> {
        let is_count = |limit: u64| value.as_u64().is_some_and(|number| number <= limit);
        let is_range = |text: &str| text.parse::<IpNet>().is_ok() || text.parse::<IpAddr>().is_ok();

        let expected = match (self, value) {
            (List(item), Value::Array(items)) => {
                return items.iter().try_for_each(|each| item.check(each, path));
            }
            (Table(item), Value::Object(map)) => {
                return map.values().try_for_each(|each| item.check(each, path));
            }
            (Object(fields), Value::Object(map)) => return check_fields(fields, map, path),
            (Flag, Value::Bool(_)) | (Text | Port, Value::String(_)) => return Ok(()),
            (AtMost(limit), _) if is_count(*limit) => return Ok(()),
            (Duration | Port, _) if is_count(999_999) => return Ok(()),
            (Duration, Value::String(text)) if is_duration(text) => return Ok(()),
            (Range, Value::String(text)) if is_range(text) => return Ok(()),
            (Regex, Value::String(text)) if is_regex(text) => return Ok(()),

            (Flag, _) => "true or false",
            (AtMost(limit), _) => &format!("a whole number from 0 to {limit}"),
            (Text, _) => "a string",
            (Regex, _) => REGEX_RULE,
            (Range, _) => "an IP address or a CIDR range",
            (Duration, _) => "a duration such as 10s or 1m",
            (Port, _) => "a port's name or number",
            (List(_), _) => "a list",
            (Table(_) | Object(_), _) => "an object",
        };
        Err(format!("{path} needs {expected}"))
    }
}

fn check_fields(fields: &[(&str, Type)], map: &Map<String, Value>, path: &str) -> Result<(), String> {
    for (key, value) in map {
        let Some((_, field)) = fields.iter().find(|(name, _)| name.trim_end_matches('!') == key) else {
            let known = fields.iter().map(|(name, _)| name.trim_end_matches('!')).join(", ");
            return Err(format!(
                "{path}.{key:.40} is not allowed: remove it; the allowed fields are [{known}]"
            ));
        };
        // Charts write `null` for a value that is not set.
        if !value.is_null() {
            field.check(value, &format!("{path}.{key}"))?;
        }
    }

    let is_missing = |name: &&str| {
        map.get(*name).is_none_or(|value| value.is_null() || value.as_array().is_some_and(Vec::is_empty))
    };
    match fields.iter().filter_map(|(name, _)| name.strip_suffix('!')).find(is_missing) {
        Some(name) => Err(format!("{path}.{name} is required")),
        None => Ok(()),
    }
}

/// The one kind that a Middleware's `spec` sets.
#[derive(Clone, PartialEq)]
pub struct Definition {
    pub kind: String,
    /// An object.
    pub fields: Value,
}

impl Definition {
    pub fn parse(spec: &Value) -> Result<Self, String> {
        if spec.to_string().len() > MAX_BYTES {
            return Err(format!("spec must not exceed {MAX_BYTES} bytes"));
        }
        SPEC.check(spec, "spec")?;

        let kinds = spec.as_object().into_iter().flatten().filter(|(_, fields)| !fields.is_null());
        let Ok((kind, fields)) = kinds.exactly_one() else {
            return Err("spec must have exactly one kind: combine several with `chain`".to_owned());
        };
        Ok(Self { kind: kind.clone(), fields: fields.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expression_that_go_refuses_or_that_expands_is_refused() {
        for text in ["^/api(/|$)(.*?)", "^/v[0-9]{1,3}/([a-f0-9]{2}){32}$"] {
            assert!(is_regex(text), "{text}");
        }
        for text in ["^/admin/.*+", "a{1001}", ".{600}.{600}", "((a{99}){99}){4000000000}"] {
            assert!(!is_regex(text), "{text}");
        }
    }
}
