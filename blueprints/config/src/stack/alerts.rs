//! Checks the blueprint's `alerts` section against the stack and against Alertmanager's own settings.

use castrum_model::names::ComponentName;
use serde_json::{Value, json};

use super::KubernetesComponent::{AlertRelay, Alertmanager, Prometheus};
use super::Stack;
use crate::blueprint::{AlertTarget, Alerts, StackConfig};
use crate::document::{Code, Problem};

impl Stack {
    /// Whether the component `name` connects to the receivers of the `alerts` section.
    pub(super) fn uses_alert_targets(&self, name: &ComponentName) -> bool {
        !self.alerts.is_empty() && [Alertmanager.as_str(), AlertRelay.as_str()].contains(&name.as_str())
    }

    /// The references to the secrets of the `alerts` section that the component `name` gets, by the secret's name.
    pub(super) fn alert_secrets(&self, name: &ComponentName) -> Vec<(String, String)> {
        let Alerts { webhook, heartbeat, email } = &self.alerts;
        let secrets = [
            (Alertmanager, "heartbeat", heartbeat.as_ref().and_then(AlertTarget::secret_reference)),
            (AlertRelay, "webhook", webhook.as_ref().and_then(AlertTarget::secret_reference)),
            (AlertRelay, "email", email.as_ref().and_then(|email| email.password.as_ref())),
        ];

        let own = secrets.into_iter().filter(|(component, ..)| component.as_str() == name.as_str());
        own.filter_map(|(_, field, reference)| Some((format!("castrum-{field}"), reference?.clone())))
            .collect()
    }

    /// Whether the cluster raises alerts without a receiver.
    pub fn lacks_alert_receiver(&self, config: &StackConfig) -> bool {
        let mut keys = receivers(config).iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
        let has_receiver = self.alerts.has_receiver() || keys.any(|key| key.ends_with("_configs"));
        self.sends_alerts() && !has_receiver
    }

    /// Rejects an `alerts` section that no component would act on, and the setting that `alerts.webhook` replaces.
    pub fn check_alerts(&self, config: &StackConfig) -> Option<Problem> {
        if !self.sends_alerts() {
            let message = "`alerts` needs the Kubernetes stack's `prometheus` and `alertmanager`";
            let hint = "enable both components in `stack.settings`, or remove the section";
            return (!self.alerts.is_empty())
                .then(|| Problem::new(&["alerts"], Code::Conflict, message, hint));
        }

        if self.alerts.has_receiver() && self.declared_component(AlertRelay.as_str()).is_none() {
            let message = "`alerts` needs the component `alert-relay`, which the stack lacks";
            let hint = "copy it from the built-in stack";
            return Some(Problem::new(&["alerts"], Code::Conflict, message, hint));
        }

        if self.alerts.email.as_ref().is_some_and(|email| email.user.is_some() && email.password.is_none()) {
            let message = "`alerts.email` has a `user`, but no `password`";
            let hint = "add `password: \"env:NAME\"`, or remove `user`";
            return Some(Problem::new(&["alerts", "email", "user"], Code::Conflict, message, hint));
        }

        let [receiver] = receivers(config) else { return None };
        (self.alerts.webhook.is_none() && is_only_a_chat_url(receiver)).then(|| {
            let message = "`alerts.webhook` replaces a receiver that has only the URL of a chat";
            let hint = "write `alerts: { webhook: \"env:NAME\" }` at the top level instead";
            // This code keeps the URL out of the error's excerpt.
            Problem::new(&["stack", "settings", "alertmanager", "receivers"], Code::BadSecret, message, hint)
        })
    }

    fn sends_alerts(&self) -> bool {
        self.runs(Prometheus) && self.runs(Alertmanager)
    }
}

fn receivers(config: &StackConfig) -> &[Value] {
    let settings = config.settings.get(Alertmanager.as_str());
    settings.and_then(|settings| settings.get("receivers")?.as_array()).map_or(&[], Vec::as_slice)
}

fn is_only_a_chat_url(receiver: &Value) -> bool {
    let chat = &receiver["slack_configs"][0];
    let with_only = |key: &str| json!({ "name": receiver["name"], "slack_configs": [{ key: chat[key] }] });
    ["api_url", "api_url_file"].map(with_only).contains(receiver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::check;
    use crate::document::read;
    use crate::stacks;

    fn load(alerts: &str, settings: &str) -> (Stack, StackConfig) {
        let text = format!(
            "apiVersion: castrum/v1\nname: demo\nsites: {{ here: {{ provider: sim }} }}\n\
             groups: {{ masters: {{ role: master }} }}\nalerts: {{ {alerts} }}\n\
             stack: {{ name: kubernetes, settings: {{ alertmanager: {{ {settings} }} }} }}\n"
        );
        let blueprint = check(&read("test.yaml", text.as_bytes())).unwrap().blueprint;
        let stack = Stack::read(&stacks::files("kubernetes").unwrap()).unwrap();
        (stack.without_disabled(&blueprint.stack).with_sections(&blueprint), blueprint.stack)
    }

    #[test]
    fn heartbeat_and_empty_receiver_do_not_count_as_receivers() {
        for (alerts, settings, is_lacking) in [
            ("heartbeat: 'env:A'", "receivers: [{ name: a }]", true),
            ("webhook: 'env:A'", "", false),
            ("email: { to: a@b.c, server: d }", "", false),
            ("", "receivers: [{ name: a, email_configs: [{ to: b }] }]", false),
            ("", "enabled: false", false),
        ] {
            let (stack, config) = load(alerts, settings);
            assert_eq!(stack.lacks_alert_receiver(&config), is_lacking, "{alerts} {settings}");
        }
    }

    #[test]
    fn relay_runs_only_with_a_receiver_and_alone_gets_its_secrets() {
        assert!(!load("heartbeat: 'env:A'", "").0.runs(AlertRelay));

        let alerts =
            "heartbeat: 'env:A', webhook: 'env:B', email: { to: a@b.c, server: d, password: 'env:C' }";
        let (stack, _) = load(alerts, "");
        let secrets = |name: &str| json!(stack.alert_secrets(&name.parse().unwrap()));

        assert!(stack.runs(AlertRelay));
        assert_eq!(secrets("alertmanager"), json!([["castrum-heartbeat", "env:A"]]));
        assert_eq!(secrets("alert-relay"), json!([["castrum-webhook", "env:B"], ["castrum-email", "env:C"]]));
    }

    #[test]
    fn sender_is_the_user_if_that_is_an_address() {
        for (fields, from) in
            [("user: e", "a@b.c"), ("user: e@b.c", "e@b.c"), ("user: e@b.c, from: f@b.c", "f@b.c")]
        {
            let (stack, _) = load(&format!("email: {{ to: a@b.c, server: d, {fields} }}"), "");
            assert_eq!(stack.alerts.email.unwrap().from, from);
        }
    }

    #[test]
    fn unused_section_and_replaced_receiver_are_rejected() {
        for (alerts, settings, code) in [
            ("webhook: 'env:A'", "enabled: false", Some(Code::Conflict)),
            ("email: { to: a@b.c, server: d, user: e }", "", Some(Code::Conflict)),
            ("", "receivers: [{ name: a, slack_configs: [{ api_url: b }] }]", Some(Code::BadSecret)),
            ("", "receivers: [{ name: a, slack_configs: [{ api_url: b, title: c }] }]", None),
        ] {
            let (stack, config) = load(alerts, settings);
            assert_eq!(stack.check_alerts(&config).map(|problem| problem.code), code, "{settings}");
        }
    }
}
