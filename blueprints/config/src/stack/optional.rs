//! Applies a blueprint's settings to a stack, and leaves out the components that they disable.

use std::collections::BTreeMap;

use castrum_model::names::ComponentName;
use castrum_model::settings::Settings;
use castrum_model::wireguard;
use serde_json::Value;

use super::{Component, Stack};
use crate::blueprint::StackConfig;

impl Stack {
    /// Moves the components that `config` disables from `components` to `disabled`. The others keep their boot
    /// waves, so that enabling a component changes only those that name it.
    #[must_use]
    pub fn without_disabled(mut self, config: &StackConfig) -> Self {
        let is_disabled = |name: &ComponentName, component: &Component| {
            let Some((owner, setting)) = component.enabling_setting(name) else { return false };
            let reference = component.enabled_by.as_deref().unwrap_or_default();
            let disables = |value: &Value| match reference.split_once('=') {
                Some((_, required)) => value != required,
                None => is_off(value),
            };
            self.settings(owner, config).get(setting).is_some_and(disables) != reference.starts_with('!')
        };
        let disabled = self.components.iter().filter(|(name, component)| is_disabled(name, component));
        for name in disabled.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.disable(&name);
        }
        self
    }

    pub(super) fn disable(&mut self, name: &ComponentName) {
        self.disabled.extend(self.components.remove_entry(name));
        self.waves.remove(name);
        for component in self.components.values_mut() {
            component.requires.remove(name);
        }
    }

    /// Whether WireGuard carries the traffic between nodes.
    pub fn has_wireguard(&self) -> bool {
        self.kubernetes && self.components.contains_key(wireguard::COMPONENT)
    }

    /// All components, including the disabled ones.
    pub fn declared_components(&self) -> impl Iterator<Item = (&ComponentName, &Component)> {
        self.components.iter().chain(&self.disabled)
    }

    /// The component `name`, even if it is disabled.
    pub fn declared_component(&self, name: &str) -> Option<&Component> {
        self.components.get(name).or_else(|| self.disabled.get(name))
    }

    /// The values of all settings of `component`: those in `config`, or else the defaults.
    pub fn settings(&self, component: &str, config: &StackConfig) -> Settings {
        let chosen = config.settings.get(component);
        let declared = self.declared_component(component).into_iter().flat_map(|found| &found.settings);
        let value = |name: &String| chosen.and_then(|chosen| chosen.get(name));
        declared
            .map(|(name, setting)| (name.clone(), value(name).unwrap_or(&setting.default).clone()))
            .collect()
    }
}

impl Component {
    /// The component and the setting that `enabledBy` names. `own_name` is the name of this component.
    pub(crate) fn enabling_setting<'a>(&'a self, own_name: &'a ComponentName) -> Option<(&'a str, &'a str)> {
        let reference = self.enabled_by.as_deref()?;
        let reference = reference.trim_prefix('!');
        let reference = reference.split_once('=').map_or(reference, |(setting, _)| setting);
        Some(reference.split_once('.').unwrap_or((own_name.as_str(), reference)))
    }
}

fn is_off(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(enabled) => !enabled,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty() || text == "none",
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty(),
    }
}

pub(super) fn check(
    name: &ComponentName,
    all: &BTreeMap<ComponentName, Component>,
    report: &mut impl FnMut(&str),
) {
    if let Some((owner, setting)) = all[name].enabling_setting(name)
        && !all.get(owner).is_some_and(|component| component.settings.contains_key(setting))
    {
        report(&format!("`enabledBy` refers to the undeclared setting `{owner}.{setting}`"));
    }
}
