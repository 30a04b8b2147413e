//! Expresses the filters of an `HTTPRoute` as Middlewares.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::types::{Filter, HeaderModifier, NewPath, NewUrl};
use crate::middlewares::{Middleware, Middlewares, check_route};
use crate::review::{Problem, Reason};
use crate::route::PathMatch;
use crate::traefik_objects;

/// Captures the scheme, the host and the port.
const ORIGIN: &str = r"^(https?)://(\[[^/]*\]|[^/:]+)(:\d+)?";

pub fn translate(
    filters: &[Filter],
    path: &PathMatch,
    namespace: &str,
    middlewares: &Middlewares<'_>,
) -> Result<Vec<Middleware>, Problem> {
    let mut translated = Vec::new();
    for filter in filters {
        let specs = match filter.kind.as_str() {
            "RequestHeaderModifier" => vec![headers("customRequestHeaders", &filter.request_header_modifier)],
            "ResponseHeaderModifier" => {
                vec![headers("customResponseHeaders", &filter.response_header_modifier)]
            }
            "RequestRedirect" => vec![redirect(&filter.request_redirect, path)],
            "URLRewrite" => rewrite(&filter.url_rewrite, path),
            "ExtensionRef" if filter.extension_ref.is(traefik_objects::GROUP, "Middleware") => {
                let resolved = middlewares.resolve(namespace, &[&filter.extension_ref.name]);
                translated.extend(resolved.map_err(|note| Problem::new(Reason::MiddlewareRefused, &note))?);
                continue;
            }
            other => {
                let note = format!(
                    "the filter {other} is not supported: use an ExtensionRef to a Middleware of traefik.io"
                );
                return Err(Problem::new(Reason::RuleRefused, &note));
            }
        };
        translated.extend(
            specs.iter().filter(|spec| !spec.is_null()).map(|spec| Middleware::unnamed(namespace, spec)),
        );
    }

    check_route(&translated).map_err(|note| Problem::new(Reason::MiddlewareRefused, &note))?;
    Ok(translated)
}

/// Traefik removes a header that is set to nothing. It cannot append to one, so `add` acts like `set`.
/// The result is null without changes, because Traefik refuses an empty Middleware.
fn headers(field: &str, modifier: &HeaderModifier) -> Value {
    let removed = modifier.remove.iter().map(|name| (name.to_lowercase(), ""));
    let written = modifier.add.iter().chain(&modifier.set);
    let set = written.map(|header| (header.name.to_lowercase(), header.value.as_str()));

    let changes: BTreeMap<_, _> = removed.chain(set).collect();
    if changes.is_empty() { Value::Null } else { json!({ "headers": { field: changes } }) }
}

/// Text for the replacement of a regular expression.
fn literal(text: &str) -> String {
    text.replace('$', "$$")
}

fn prefix_pattern(path: &PathMatch) -> String {
    regex_syntax::escape(path.text().trim_end_matches('/'))
}

fn redirect(target: &NewUrl, matched: &PathMatch) -> Value {
    let scheme = target.scheme.as_deref().map_or("${1}".to_owned(), literal);
    let host = target.hostname.as_deref().map_or("${2}".to_owned(), literal);
    let port = match (target.scheme.as_deref(), target.port) {
        (None, None) => "${3}".to_owned(),
        (Some(_), None) | (Some("http"), Some(80)) | (Some("https"), Some(443)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };
    let (replaced, path) = match &target.path {
        NewPath { replace_full_path: Some(path), .. } => ("[^?]*".to_owned(), path.as_str()),
        NewPath { replace_prefix_match: Some(prefix), .. } => {
            (prefix_pattern(matched), prefix.trim_end_matches('/'))
        }
        _ => (String::new(), ""),
    };

    json!({ "redirectRegex": {
        "regex": format!("{ORIGIN}{replaced}([/?].*)?$"),
        "replacement": format!("{scheme}://{host}{port}{}${{4}}", literal(path)),
        "permanent": matches!(target.status_code, Some(301 | 308)),
    } })
}

fn rewrite(target: &NewUrl, matched: &PathMatch) -> Vec<Value> {
    let host =
        target.hostname.iter().map(|host| json!({ "headers": { "customRequestHeaders": { "Host": host } } }));
    let whole = target.path.replace_full_path.iter().map(|path| json!({ "replacePath": { "path": path } }));
    let prefix = target.path.replace_prefix_match.iter().map(|new| {
        let old = prefix_pattern(matched);
        let (regex, new) = match new.trim_end_matches('/') {
            "" => (format!("^{old}/?(.*)$"), "/"),
            new => (format!("^{old}(/.*)?$"), new),
        };
        json!({ "replacePathRegex": { "regex": regex, "replacement": format!("{}${{1}}", literal(new)) } })
    });
    host.chain(whole).chain(prefix).collect()
}
