//! The API group through which a team reads facts about its namespaces that Kubernetes itself does not serve.

pub const GROUP: &str = "observability.castrum.internal";
pub const VERSION: &str = "v1";
