//! Recognizes a pull that a registry has refused for lack of a valid login.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::pods::container_statuses;

/// Parts of containerd's errors, in lower case. The kubelet reports the cause of a failed pull only as text.
const REFUSALS: [&str; 5] = [
    "pull access denied",
    "authorization failed",
    "failed to authorize",
    "401 unauthorized",
    "403 forbidden",
];

/// Displays as a sentence that names the setting with the registry's login.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
#[display(
    "{registry} refused the pull: check the image's name, and set the login of that registry or its mirror in \
     `stack.settings.containerd.registryCredentials`"
)]
pub struct RefusedPull {
    /// The host, with its port if the image's name has one.
    registry: String,
}

impl RefusedPull {
    pub fn of(pod: &Pod) -> Option<Self> {
        let container = container_statuses(pod).find(|container| is_refused(container))?;
        Some(Self { registry: registry_of(&container.image)?.to_owned() })
    }
}

fn is_refused(container: &ContainerStatus) -> bool {
    let Some(waiting) = container.state.as_ref().and_then(|state| state.waiting.as_ref()) else {
        return false;
    };
    let message = waiting.message.as_deref().unwrap_or_default().to_ascii_lowercase();

    matches!(waiting.reason.as_deref(), Some("ErrImagePull" | "ImagePullBackOff"))
        && REFUSALS.iter().any(|refusal| message.contains(refusal))
}

/// `None` unless it is a plain host name, because a tenant has chosen the image.
fn registry_of(image: &str) -> Option<&str> {
    let host = match image.split_once('/') {
        Some((first, _)) if first.contains(['.', ':']) || first == "localhost" => first,
        _ => "docker.io",
    };
    host.chars().all(|char| char.is_ascii_alphanumeric() || ".-:".contains(char)).then_some(host)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn refusing_registry(image: &str, message: &str) -> Option<String> {
        let waiting = json!({ "reason": "ImagePullBackOff", "message": message });
        let container = json!({ "image": image, "state": { "waiting": waiting } });
        let pod =
            serde_json::from_value(json!({ "status": { "initContainerStatuses": [container] } })).unwrap();
        RefusedPull::of(&pod).map(|refusal| refusal.registry)
    }

    #[test]
    fn only_a_refusal_names_the_registry() {
        let no_token =
            "failed to authorize: failed to fetch anonymous token: unexpected status: 403 Forbidden";
        assert_eq!(refusing_registry("ghcr.io/team/shop:1", no_token).unwrap(), "ghcr.io");
        assert_eq!(refusing_registry("team/shop:1", "pull access denied").unwrap(), "docker.io");
        assert_eq!(refusing_registry("host:5000/shop", "401 Unauthorized").unwrap(), "host:5000");

        assert_eq!(refusing_registry("ghcr.io/team/shop:2", "ghcr.io/team/shop:2: not found"), None);
        assert_eq!(refusing_registry("a.b`castrum destroy`/shop", no_token), None);
    }
}
