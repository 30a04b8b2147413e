//! Validates and explains the stack settings that have a JSON Schema.

use castrum_config::blueprint::StackConfig;
use castrum_config::document::{Code, Problem};
use castrum_config::stack::Stack;
use castrum_model::settings::Settings;
use serde_json::json;

use crate::problems::below;
use crate::settings_schema::SchemaChecker;

/// Checks the value of each setting that has a `schema`, including defaults and the settings of disabled components.
pub(crate) fn check_schemas(config: &StackConfig, stack: &Stack) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (component, declared) in stack.declared_components() {
        for (name, value) in stack.settings(component.as_str(), config) {
            let setting = &declared.settings[&name];
            let Some(mut schema) = setting.schema.clone() else { continue };
            schema["description"] = json!(setting.description);
            // A `$ref` is resolved from the root.
            let definitions = schema.get("$defs").cloned().unwrap_or_else(|| json!({}));
            let root = json!({ "properties": { &name: schema }, "$defs": definitions });
            let found = match SchemaChecker::new(format!("component `{component}`"), "setting", &root) {
                Ok(checker) => checker.check(&Settings::from([(name, value)])),
                Err(message) => {
                    let hint = Some(format!("correct the `schema` of `{name}` in the stack"));
                    vec![Problem { keys: vec![name], code: Code::BadValue, message, hint }]
                }
            };
            problems.extend(below(&["stack", "settings", component.as_str()], found));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use castrum_config::stacks;

    use super::*;

    #[test]
    fn defaults_of_the_built_in_stacks_match_their_schemas() {
        for name in stacks::NAMES {
            let stack = Stack::read(&stacks::files(name).unwrap()).unwrap();
            assert_eq!(check_schemas(&StackConfig::default(), &stack), []);
        }
    }

    #[test]
    fn unknown_rbac_role_is_rejected_unless_it_is_marked_as_custom() {
        let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
        let roles = json!([{ "role": "view" }, { "role": "veiw" }, { "role": "deployer", "custom": true }]);
        let rbac = Settings::from([("users".to_owned(), json!({ "alice": { "roles": roles } }))]);
        let config = StackConfig { settings: [("rbac".to_owned(), rbac)].into(), ..StackConfig::default() };
        let problems = check_schemas(&config, &stack);
        let [problem] = problems.as_slice() else { panic!("{problems:?}") };
        assert_eq!(problem.message, "`veiw` is not a valid value for `users.alice.roles.role`");
        let hint = problem.hint.as_ref().unwrap();
        assert!(hint.contains("`view`") && hint.contains("`custom: true`"), "{hint}");
    }

    #[test]
    fn schema_violation_is_reported_at_its_value_with_a_hint() {
        let mut files = stacks::example();
        let component = "{category: storage, description: A., roles: [master], task: etcd/etcd.env.hbs, settings: {users: \
            {description: Users., default: [], schema: {items: {properties: {name: {}}, additionalProperties: false}}}}}";
        files.insert("iam/component.yaml".to_owned(), component.to_owned());
        let users = Settings::from([("users".to_owned(), json!([{ "name": "a" }, { "nmae": "b" }]))]);
        let config = StackConfig { settings: [("iam".to_owned(), users)].into(), ..StackConfig::default() };
        let problems = check_schemas(&config, &Stack::read(&files).unwrap());
        let [problem] = problems.as_slice() else { panic!("{problems:?}") };
        assert_eq!(problem.keys, ["stack", "settings", "iam", "users", "1", "nmae"]);
        assert_eq!(problem.message, "component `iam` has no setting `users.nmae`");
        assert!(problem.hint.as_ref().unwrap().contains("`name`"), "{problem:?}");
    }
}
