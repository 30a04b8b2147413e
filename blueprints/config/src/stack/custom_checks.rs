//! Adds a blueprint's custom health checks to the stack as components.
//!
//! Like any other component, a check then starts in dependency order and stops a rollout that makes it fail.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Assertion;
use castrum_model::names::ComponentName;

use super::{CheckTemplate, Component, FileSource, Source, Stack, StackError};
use crate::blueprint::CustomCheck;

/// Returns the name of the component that runs a custom check.
pub fn custom_check_name(check: &str) -> String {
    format!("check-{check}")
}

/// Returns the key of a custom check's script among the stack's files. It cannot collide with a real relative
/// path.
pub fn custom_check_file(check: &str) -> String {
    format!("//checks/{check}")
}

const SCRIPT_NAME: &str = "check";

impl Stack {
    /// Adds each custom check as a component without a process. That component depends on the components that run
    /// on all of the check's roles.
    ///
    /// The caller must add the scripts to the stack's files under `custom_check_file`.
    pub fn with_checks(mut self, checks: &BTreeMap<String, CustomCheck>) -> Result<Self, StackError> {
        let custom: Vec<_> =
            checks.iter().map(|(name, check)| (name, self.custom_check_component(name, check))).collect();
        let mut findings = Vec::new();
        for (check, component) in custom {
            let Ok(name) = custom_check_name(check).parse::<ComponentName>() else {
                findings.push(format!("checks.{check}: the name is too long"));
                continue;
            };
            let highest_wave =
                component.requires.iter().filter_map(|required| self.waves.get(required)).max();
            self.waves.insert(name.clone(), highest_wave.map_or(1, |wave| wave + 1));
            if self.components.insert(name.clone(), component).is_some() {
                findings.push(format!("checks.{check}: the stack already has a component `{name}`"));
            }
        }
        if findings.is_empty() { Ok(self) } else { Err(StackError { findings }) }
    }

    fn custom_check_component(&self, name: &str, check: &CustomCheck) -> Component {
        let everywhere = |component: &Component| check.roles.is_subset(&component.default_roles());
        let requires = self.components.iter().filter(|(_, component)| everywhere(component));
        let file =
            FileSource { path: custom_check_file(name), target: SCRIPT_NAME.to_owned(), executable: true };
        Component {
            description: check.description.clone(),
            roles: check.roles.clone(),
            requires: requires.map(|(name, _)| name.clone()).collect(),
            source: Some(Source::File(file)),
            checks: vec![CheckTemplate {
                roles: BTreeSet::new(),
                upgrade_gate: false,
                restart_after: None,
                repaired_by: None,
                name: name.to_owned(),
                description: check.description.clone(),
                assert: Assertion::Exec(vec![format!("{{{{store}}}}/{SCRIPT_NAME}")]),
                every: check.every_seconds,
                timeout: check.timeout_seconds,
            }],
            ..Component::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use castrum_model::names::Role;

    fn check(roles: &[Role]) -> CustomCheck {
        CustomCheck {
            description: "It passes.".to_owned(),
            run: "a.sh".to_owned(),
            roles: roles.iter().copied().collect(),
            every_seconds: 30,
            timeout_seconds: 10,
        }
    }

    fn example() -> Stack {
        Stack::read(&crate::stacks::example()).expect("valid")
    }

    #[test]
    fn custom_check_depends_on_the_components_common_to_its_roles() {
        let checks =
            [("all".to_owned(), check(&Role::ALL)), ("top".to_owned(), check(&[Role::Master]))].into();
        let stack = example().with_checks(&checks).expect("valid");
        let requires = |name: &str| -> BTreeSet<String> {
            let name: ComponentName = name.parse().expect("a name");
            stack.components[&name].requires.iter().map(ToString::to_string).collect()
        };
        assert!(requires("check-all").contains("web") && !requires("check-all").contains("etcd"));
        assert!(requires("check-top").contains("etcd") && !requires("check-top").contains("check-all"));
        let wave = |name: &str| stack.waves[&name.parse::<ComponentName>().expect("a name")];
        assert_eq!((wave("check-all"), wave("check-top")), (wave("web") + 1, wave("web") + 1));
    }

    #[test]
    fn check_name_that_collides_with_a_component_is_rejected() {
        let once = example().with_checks(&[("a".to_owned(), check(&Role::ALL))].into()).expect("valid");
        let error = once.with_checks(&[("a".to_owned(), check(&Role::ALL))].into()).expect_err("twice");
        assert_eq!(error.findings, ["checks.a: the stack already has a component `check-a`"]);
    }
}
