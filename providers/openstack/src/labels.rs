//! Stores labels in the way that each service allows.
//!
//! Nova and Cinder have metadata. Octavia has tags, which hold a label as `key=value`. Neutron has tags too, but cannot set them
//! in the call that creates an object, so the description holds the labels that prove ownership.

use castrum_kit::json::overlay;
use castrum_kit::labels::{KIND, Labels, NAME, OBJECT, SITE};
use castrum_provider::{CLUSTER_LABEL, Failure};
use serde_json::{Value, json};

use crate::model::Resource;
use crate::session::Service;
use crate::types::{DesiredObject, Object, Type};

const OWNERSHIP: [&str; 5] = [CLUSTER_LABEL, SITE, KIND, NAME, OBJECT];
const DESCRIPTION_PREFIX: &str = "castrum:";

/// The description of a Neutron object: `castrum:CLUSTER/SITE/KIND/NAME/OBJECT`.
pub fn description(labels: &Labels) -> String {
    let values = OWNERSHIP.map(|key| labels.get(key).map_or("", String::as_str));
    format!("{DESCRIPTION_PREFIX}{}", values.join("/"))
}

pub fn read(service: Service, resource: &Resource) -> Labels {
    let metadata = resource.metadata.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    let tags = resource.tags.iter().filter_map(|tag| tag.split_once('='));
    let described = resource.description.strip_prefix(DESCRIPTION_PREFIX);
    let described = OWNERSHIP.into_iter().zip(described.into_iter().flat_map(|values| values.split('/')));
    let pairs: Vec<_> = match service {
        Service::Nova | Service::Cinder | Service::Glance => metadata.collect(),
        Service::Octavia => tags.collect(),
        Service::Neutron => tags.chain(described).collect(),
    };
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The body that creates an object with its name and labels.
pub fn labelled_body(DesiredObject { object_type, name, labels, body }: &DesiredObject) -> Value {
    let fields = match object_type.service() {
        Service::Nova | Service::Cinder | Service::Glance => json!({ "name": name, "metadata": labels }),
        Service::Octavia => {
            let tags: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
            json!({ "name": name, "tags": tags })
        }
        Service::Neutron if matches!(object_type, Type::Address | Type::FloatingIp) => {
            json!({ "description": description(labels) })
        }
        Service::Neutron => json!({ "name": name, "description": description(labels) }),
    };
    overlay(body.clone(), &fields)
}

/// The tags that give `object` these labels. Tags of other forms are kept.
pub fn tags(object: &Object, labels: &Labels) -> Result<Vec<String>, Failure> {
    let changed = || labels.iter().filter(|(key, value)| object.labels.get(*key) != Some(value));
    let is_replaced =
        |tag: &str| tag.split_once('=').is_some_and(|(key, _)| changed().any(|(other, _)| other == key));
    let kept = object.parse::<Resource>()?.tags.into_iter().filter(|tag| !is_replaced(tag));
    Ok(kept.chain(changed().map(|(key, value)| format!("{key}={value}"))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listing::object;

    #[test]
    fn changing_a_label_keeps_the_other_tags() {
        let body = json!({ "id": "1", "tags": ["audited", "owner=a", "owner=b", "team=old"], "description": "castrum:c/s/k/n/o" });
        let port = object(Type::Port, body).unwrap();
        let mut labels = port.labels.clone();
        assert_eq!(description(&labels), "castrum:c/s/k/n/o");
        labels.insert("team".to_owned(), "new".to_owned());
        assert_eq!(tags(&port, &labels).unwrap(), ["audited", "owner=a", "owner=b", "team=new"]);
    }
}
