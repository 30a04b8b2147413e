//! Validates a component's `reload` list: the config files that its process re-reads when its unit is
//! reloaded.

use std::collections::BTreeMap;

use super::Component;

/// The directives that make a systemd unit reloadable.
const RELOADABLE: [&str; 2] = ["\nExecReload=", "\nType=notify-reload"];

/// Returns the errors in a component's `reload` declaration.
pub(super) fn problems<'a>(
    component: &'a Component,
    templates: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = String> + 'a {
    let unknown = component.reload.iter().filter(|path| !component.config.contains_key(*path));
    let unknown = unknown.map(|path| format!("`reload` names `{path}`, which is not in its `config`"));
    let unit = component.unit.as_ref().and_then(|path| templates.get(path));
    let reloads = unit.is_some_and(|unit| RELOADABLE.iter().any(|word| unit.contains(word)));
    let missing = (!component.reload.is_empty() && !reloads)
        .then(|| "has `reload`, and no unit with `ExecReload` or `Type=notify-reload`".to_owned());
    unknown.chain(missing)
}

#[cfg(test)]
mod tests {
    use super::super::{Stack, StackFiles};

    fn validation_error(reload: &str, unit: &str) -> String {
        let stack = format!(
            "apiVersion: castrum.stack/v1\nname: a\nversion: 1.0.0\ndescription: A.\ncomponents:\n  metrics:\n    \
             category: storage\n    description: A.\n    roles: [master]\n    unit: unit\n    config: {{a.conf: a}}\n    \
             reload: [{reload}]\n"
        );
        let files: StackFiles = [("stack.yaml", stack.as_str()), ("unit", unit), ("a", "a")]
            .map(|(path, text)| (path.to_owned(), text.to_owned()))
            .into();
        Stack::read(&files).map_or_else(|error| error.to_string(), |_| String::new())
    }

    #[test]
    fn reload_needs_a_reloadable_unit_and_declared_config_files() {
        let unit = "[Service]\nExecStart=/a\nExecReload=/bin/kill -HUP $MAINPID\n";
        assert_eq!(validation_error("a.conf", unit), "");
        assert_eq!(validation_error("a.conf", "[Service]\nType=notify-reload\nExecStart=/a\n"), "");
        assert!(validation_error("b.conf", unit).contains("names `b.conf`"));
        assert!(
            validation_error("a.conf", "[Service]\nExecStart=/a\n").contains("no unit with `ExecReload`")
        );
        assert_eq!(validation_error("", "[Service]\nExecStart=/a\n"), "");
    }
}
