//! The JSON Schema of a simulated site's settings.

use castrum_model::resource::MachineProperty;
use serde_json::{Map, Value, json};

use super::{CallClass, Latencies};

/// The pattern of node and component names.
const NAME: &str = "^[a-z]([a-z0-9-]*[a-z0-9])?$";

pub(super) fn site() -> Value {
    let properties = MachineProperty::ALL.map(MachineProperty::as_str);
    let buckets = CallClass::ALL.map(|(_, key)| (key, bucket(&format!("The rate limit of `{key}` calls."))));
    let warnings = object(
        "The warnings for one machine.",
        [
            ("create", text("The side effect of creating it.")),
            ("remove", text("The side effect of removing it.")),
            ("refusal", text("The reason with which `plan` refuses to update it.")),
        ],
    );

    let cidr = text("The IPv4 range of machine addresses, from /8 to /24. Defaults to a part of 10.0.0.0/8.");
    let components =
        named("The behavior of single components, by name.", &component("The behavior of one component."));
    let console = flag("Whether the site reports boot stages, has consoles, and can select boot devices.");
    let fixed =
        list("The properties that cannot change on an existing machine.", &json!({ "enum": properties }));

    object(
        "The timing, limits and faults of a simulated site.",
        [
            ("account", text("The identity that the site reports.")),
            ("bucket", bucket("The rate limit of all API calls.")),
            ("buckets", object("Additional rate limits for single classes of calls.", buckets)),
            ("cidr", cidr),
            ("cloud", flag("Whether the site has load balancers, firewalls and other cloud resources.")),
            ("component", component("The behavior of all components.")),
            ("components", components),
            ("console", console),
            ("faults", faults()),
            ("fixed", fixed),
            ("image", flag("Whether the site builds machine images as resources.")),
            ("instanceType", text("The instance type of new machines. A change replaces the machines.")),
            ("latency", latency()),
            ("machines", count("The machine quota.")),
            ("newestImage", text("The newest provider image that machines boot from.")),
            ("seed", count("The seed of all random values.")),
            ("state", text("The file in which the simulation is saved between commands.")),
            ("warnings", named("The warnings that a plan shows, by node name.", &warnings)),
            ("zones", strings("The site's zones. Needs `cloud`.")),
        ],
    )
}

fn latency() -> Value {
    let mut operations = Vec::new();
    Latencies::from_fn(|key, default| {
        let mut schema = time(&format!("The duration of the operation `{key}`."));
        schema["default"] = json!([default.low, default.high]);
        operations.push((key, schema));
        default
    });
    let mut schema = time("The duration of every operation, or a map of durations by operation.");
    if let Some(forms) = schema["anyOf"].as_array_mut() {
        forms.push(object("The durations by operation.", operations));
    }
    schema
}

fn bucket(description: &str) -> Value {
    let capacity = json!({ "type": "integer", "minimum": 1, "maximum": u32::MAX, "description": "The largest burst of calls." });
    let refill =
        json!({ "type": "number", "exclusiveMinimum": 0, "description": "The sustained rate of calls." });
    let mut schema = object(description, [("capacity", capacity), ("refillPerSecond", refill)]);
    schema["required"] = json!(["capacity", "refillPerSecond"]);
    schema
}

fn faults() -> Value {
    let mut freeze =
        object("When the node hangs.", [("after", count("Milliseconds after the machine's creation."))]);
    freeze["required"] = json!(["after"]);

    object(
        "The faults to inject.",
        [
            ("after", probability("The probability that a call takes effect but its response is lost.")),
            ("badAgents", nodes("Nodes on which every agent update fails.")),
            ("before", probability("The probability that a call fails without effect.")),
            ("dead", strings("Names of resources whose calls always fail with a transient error.")),
            ("denied", strings("Names of resources whose calls fail with a permission error.")),
            ("foreign", strings("Names of resources that the cluster does not own.")),
            ("freezes", named("Nodes that hang while their machine still runs, by name.", &freeze)),
            (
                "hangs",
                strings("Names of resources whose calls never return. `observe` makes observations hang."),
            ),
            ("held", strings("Names of resources that are always in use and cannot be deleted.")),
            ("lingers", strings("Names of resources that stay visible after they are deleted.")),
            ("missingImages", strings("Images from which no machine can be created.")),
            ("neverBoots", nodes("Nodes whose machines never boot.")),
            ("stale", count("The maximum age of observed data, in milliseconds.")),
            ("unobserved", probability("The probability that observing the site fails.")),
        ],
    )
}

fn component(description: &str) -> Value {
    object(
        description,
        [
            ("alarmedOn", nodes("Nodes on which the component's upgrade gates never pass.")),
            (
                "breaksWith",
                strings(
                    "Strings that make the component unhealthy if its config files or unit contain them.",
                ),
            ),
            ("brokenOn", nodes("Nodes on which the component's health checks never pass.")),
            ("check", time("The time from the component's start until its checks pass.")),
            ("end", time("The time that each task takes to end once the node is drained.")),
            ("failingStarts", count("How often the component fails to start on each node before it works.")),
            ("fetch", time("The time to fetch the component's bundle.")),
            ("join", time("The time to change the component's members or a node's availability.")),
            ("start", time("The time to start the component's unit.")),
            ("tasks", count("The number of the component's tasks on each node.")),
            ("undrainableOn", nodes("Nodes on which a drain is blocked, so that no task ends.")),
            ("unrestorableOn", nodes("Nodes on which restoring the component's data fails.")),
        ],
    )
}

fn object(description: &str, properties: impl IntoIterator<Item = (&'static str, Value)>) -> Value {
    let properties: Map<_, _> =
        properties.into_iter().map(|(key, schema)| (key.to_owned(), schema)).collect();
    json!({ "type": "object", "additionalProperties": false, "properties": properties, "description": description })
}

fn named(description: &str, values: &Value) -> Value {
    json!({ "type": "object", "propertyNames": { "pattern": NAME }, "additionalProperties": values, "description": description })
}

fn time(description: &str) -> Value {
    let millis = json!({ "type": "integer", "minimum": 0 });
    let bounds = json!({ "type": "array", "items": millis, "minItems": 2, "maxItems": 2 });
    json!({ "anyOf": [millis, bounds], "description": format!("{description} Milliseconds, or `[min, max]`.") })
}

fn list(description: &str, items: &Value) -> Value {
    json!({ "type": "array", "items": items, "description": description })
}

fn strings(description: &str) -> Value {
    list(description, &json!({ "type": "string" }))
}

fn nodes(description: &str) -> Value {
    list(description, &json!({ "type": "string", "pattern": NAME }))
}

fn text(description: &str) -> Value {
    json!({ "type": "string", "description": description })
}

fn flag(description: &str) -> Value {
    json!({ "type": "boolean", "default": false, "description": description })
}

fn count(description: &str) -> Value {
    json!({ "type": "integer", "minimum": 0, "description": description })
}

fn probability(description: &str) -> Value {
    json!({ "type": "number", "minimum": 0, "maximum": 1, "default": 0, "description": description })
}
