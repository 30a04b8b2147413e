//! Parses the [label] and field selectors of a request. `kube` can evaluate a selector, but not read its text.
//!
//! [label]: https://kubernetes.io/docs/concepts/overview/working-with-objects/labels/#label-selectors

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use kube::core::{Expression, Selector, SelectorExt as _};

use super::collector::Identity;

const NAME: &str = "metadata.name";
const NAMESPACE: &str = "metadata.namespace";

pub struct Filter {
    labels: Selector,
    fields: Selector,
}

impl Filter {
    pub fn parse(labels: &str, fields: &str) -> Result<Self> {
        let fields = parse(fields)?;
        for field in &fields {
            let is_known = matches!(field, Expression::Equal(key, _) | Expression::NotEqual(key, _) if key == NAME || key == NAMESPACE);
            ensure!(is_known, "metrics cannot be selected by `{field}`: use `{NAME}` or `{NAMESPACE}`");
        }
        Ok(Self { labels: parse(labels)?.into_iter().collect(), fields: fields.into_iter().collect() })
    }

    /// Also requires the namespace and the name, where they are given.
    pub fn within(mut self, namespace: Option<&str>, name: Option<&str>) -> Self {
        for (field, value) in [(NAMESPACE, namespace), (NAME, name)] {
            self.fields.extend(value.map(|value| Expression::Equal(field.to_owned(), value.to_owned())));
        }
        self
    }

    pub fn matches(&self, object: &Identity) -> bool {
        let fields = || {
            BTreeMap::from([
                (NAME.to_owned(), object.name.clone()),
                (NAMESPACE.to_owned(), object.namespace.clone().unwrap_or_default()),
            ])
        };
        self.labels.matches(&object.labels) && self.fields.matches(&fields())
    }
}

fn parse(selector: &str) -> Result<Vec<Expression>> {
    let mut is_in_set = false;
    let requirements = selector.split(|letter| {
        is_in_set = (is_in_set || letter == '(') && letter != ')';
        letter == ',' && !is_in_set
    });
    requirements.map(str::trim).filter(|text| !text.is_empty()).map(parse_requirement).collect()
}

fn parse_requirement(text: &str) -> Result<Expression> {
    let word = |word: &str| {
        let word = word.trim();
        let is_valid = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./".contains(letter));
        ensure!(is_valid, "`{text}` is not a valid selector");
        Ok(word.to_owned())
    };

    if let Some((start, values)) = text.strip_suffix(')').and_then(|text| text.split_once('(')) {
        let values = values.split(',').map(word).collect::<Result<_>>()?;
        return match start.trim().rsplit_once(' ') {
            Some((key, "in")) => Ok(Expression::In(word(key)?, values)),
            Some((key, "notin")) => Ok(Expression::NotIn(word(key)?, values)),
            _ => bail!("`{text}` is not a valid selector"),
        };
    }

    if let Some((key, value)) = text.split_once("!=") {
        Ok(Expression::NotEqual(word(key)?, word(value)?))
    } else if let Some((key, value)) = text.split_once("==").or_else(|| text.split_once('=')) {
        Ok(Expression::Equal(word(key)?, word(value)?))
    } else if let Some(key) = text.strip_prefix('!') {
        Ok(Expression::DoesNotExist(word(key)?))
    } else {
        Ok(Expression::Exists(word(text)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web() -> Identity {
        let labels = [("app", "web"), ("example.org/tier", "gold")];
        Identity {
            namespace: Some("shop".to_owned()),
            name: "web-1".to_owned(),
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        }
    }

    #[test]
    fn every_operator_selects() {
        let matches = |labels| Filter::parse(labels, "").unwrap().matches(&web());
        for selector in ["", "app=web", "app == web,!old", "app in (db, web),example.org/tier notin (tin)"] {
            assert!(matches(selector), "{selector}");
        }
        for selector in ["app!=web", "old", "!app", "app=", "app in (db,cache)", "app=web,app notin (web)"] {
            assert!(!matches(selector), "{selector}");
        }
    }

    #[test]
    fn field_selector_cannot_leave_the_namespace_of_the_path() {
        let filter = || Filter::parse("", "metadata.namespace=shop,metadata.name!=db").unwrap();
        assert!(filter().within(Some("shop"), Some("web-1")).matches(&web()));
        assert!(!filter().within(Some("rival"), None).matches(&web()));
    }

    #[test]
    fn selector_that_is_not_understood_is_refused() {
        for labels in ["size>1", "app in (a", "app within (a)", "a=b=c"] {
            assert!(Filter::parse(labels, "").is_err(), "{labels}");
        }
        assert!(Filter::parse("", "spec.nodeName=agents-1").is_err());
    }
}
