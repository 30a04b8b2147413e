//! Adds the ports and kernel modules of an add-on to the stack, as a component.

use castrum_model::names::{ComponentName, Role};

use super::{Component, RestartTriggers, ServicePort, Stack, StackError, units};

/// The key of an empty script among the stack's templates. It cannot collide with a relative path.
const EMPTY_TASK: &str = "//add-on.sh";

impl Stack {
    /// Adds the component `add-on-NAME` to all nodes, unless there are neither `ports` nor `modules`.
    pub fn with_add_on(
        mut self,
        name: &str,
        ports: &[ServicePort],
        modules: &[String],
    ) -> Result<Self, StackError> {
        if ports.is_empty() && modules.is_empty() {
            return Ok(self);
        }
        let mut component = Component {
            description: format!("Prepares the node for the add-on {name}."),
            roles: [Role::Master, Role::Agent, Role::PublicAgent].into(),
            // Preflight skips ranges. It would find the add-on's own pods on the ports.
            ports: ports
                .iter()
                .map(|port| ServicePort { last: port.last.or(Some(port.number)), ..port.clone() })
                .collect(),
            modules: modules.to_vec(),
            task: (!modules.is_empty()).then(|| EMPTY_TASK.to_owned()),
            restart_on: Some(RestartTriggers::NONE),
            ..Component::default()
        };
        self.templates.insert(EMPTY_TASK.to_owned(), "true\n".to_owned());
        self.templates.insert(units::TASK_UNIT_PATH.to_owned(), units::TASK_UNIT.to_owned());

        let mut findings = Vec::new();
        let mut report = |text: &str| findings.push(format!("the add-on `{name}`: {text}"));
        units::expand_task(&mut component, &mut report);
        units::check(&component, &mut report);
        match format!("add-on-{name}").parse::<ComponentName>() {
            Ok(name) => {
                self.waves.insert(name.clone(), 1);
                self.components.insert(name, component);
            }
            Err(error) => report(&error.to_string()),
        }
        if findings.is_empty() { Ok(self) } else { Err(StackError { findings }) }
    }
}
