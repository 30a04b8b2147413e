//! The template helpers `json`, `quote`, `cidrhost`, `flags`, `replace`, `lower`, `objectName`, `contains` and `toml`.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use castrum_model::network::parse_cidr;
use handlebars::{
    Context, Handlebars, Helper, HelperDef, HelperResult, Output, RenderContext, RenderError,
    RenderErrorReason, Renderable as _, ScopedJson,
};
use serde_json::{Map, Value};

use crate::value_path::merge;

pub(super) fn register(templates: &mut Handlebars<'_>) {
    let helpers = [
        ("json", TextHelper { function: json, usage: "one value" }),
        ("quote", TextHelper { function: quote, usage: "one string, number or boolean" }),
        ("cidrhost", TextHelper { function: cidrhost, usage: "an IPv4 range and a host number within it" }),
        ("flags", TextHelper { function: flags, usage: "one map of scalars or lists of scalars" }),
        ("replace", TextHelper { function: replace, usage: "three strings" }),
        ("lower", TextHelper { function: lower, usage: "one string" }),
        ("objectName", TextHelper { function: object_name, usage: "one string" }),
        ("contains", TextHelper { function: contains, usage: "a list and a value" }),
    ];
    for (name, helper) in helpers {
        templates.register_helper(name, Box::new(helper));
    }
    templates.register_helper("toml", Box::new(TomlHelper));
}

struct TextHelper {
    /// Returns `None` if the arguments are not those that `usage` describes.
    function: fn(&[&Value]) -> Option<String>,
    usage: &'static str,
}

impl HelperDef for TextHelper {
    fn call_inner<'reg: 'rc, 'rc>(
        &self,
        helper: &Helper<'rc>,
        _: &'reg Handlebars<'reg>,
        _: &'rc Context,
        _: &mut RenderContext<'reg, 'rc>,
    ) -> Result<ScopedJson<'rc>, RenderError> {
        let mut arguments = Vec::new();
        for parameter in helper.params() {
            if parameter.is_value_missing() {
                return Err(RenderErrorReason::MissingVariable(parameter.relative_path().cloned()).into());
            }
            arguments.push(parameter.value());
        }
        let text = (self.function)(&arguments)
            .ok_or_else(|| RenderErrorReason::Other(format!("`{}` takes {}", helper.name(), self.usage)))?;
        Ok(ScopedJson::Derived(Value::String(text)))
    }
}

/// A block that merges a map into the TOML document inside it.
struct TomlHelper;

impl HelperDef for TomlHelper {
    fn call<'reg: 'rc, 'rc>(
        &self,
        helper: &Helper<'rc>,
        templates: &'reg Handlebars<'reg>,
        context: &'rc Context,
        state: &mut RenderContext<'reg, 'rc>,
        output: &mut dyn Output,
    ) -> HelperResult {
        let overrides = helper.param(0).and_then(|parameter| parameter.value().as_object());
        let Some((block, overrides)) = helper.template().zip(overrides) else {
            return Err(RenderErrorReason::Other("`toml` takes a map and a block".to_owned()).into());
        };
        let merged = merge_toml(&block.renders(templates, context, state)?, overrides);
        Ok(output.write(
            &merged.map_err(|error| RenderErrorReason::Other(format!("not valid as TOML: {error}")))?,
        )?)
    }
}

fn merge_toml(text: &str, overrides: &Map<String, Value>) -> Result<String, Box<dyn std::error::Error>> {
    let mut document = toml::from_str(text)?;
    merge(&mut document, overrides.clone());
    Ok(toml::to_string(&document)?)
}

fn json(arguments: &[&Value]) -> Option<String> {
    let [value] = arguments else { return None };
    Some(value.to_string())
}

fn quote(arguments: &[&Value]) -> Option<String> {
    let [value] = arguments else { return None };
    Some(shlex::try_quote(&scalar(value)?).ok()?.into_owned())
}

/// As in Terraform, a negative number counts back from the end of the range.
fn cidrhost(arguments: &[&Value]) -> Option<String> {
    let [range, number] = arguments else { return None };
    let range = parse_cidr(range.as_str()?)?;
    let number = i32::try_from(number.as_i64()?).ok()?;
    let address = if number < 0 {
        range.broadcast().to_bits().checked_add_signed(number + 1)
    } else {
        range.network().to_bits().checked_add_signed(number)
    };
    let address = Ipv4Addr::from_bits(address?);
    range.contains(&address).then(|| address.to_string())
}

fn flags(arguments: &[&Value]) -> Option<String> {
    let [Value::Object(entries)] = arguments else { return None };
    let mut line = String::new();
    for (name, values) in entries {
        for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
            line.push(' ');
            line.push_str(&systemd_word(&format!("--{name}={}", scalar(value)?)));
        }
    }
    Some(line)
}

fn replace(arguments: &[&Value]) -> Option<String> {
    let [text, from, to] = arguments else { return None };
    Some(text.as_str()?.replace(from.as_str()?, to.as_str()?))
}

fn lower(arguments: &[&Value]) -> Option<String> {
    let [text] = arguments else { return None };
    Some(text.as_str()?.to_lowercase())
}

fn object_name(arguments: &[&Value]) -> Option<String> {
    let [text] = arguments else { return None };
    Some(crate::stack::object_name(text.as_str()?))
}

/// Handlebars treats the empty string as false.
fn contains(arguments: &[&Value]) -> Option<String> {
    let [Value::Array(items), value] = arguments else { return None };
    Some(if items.contains(value) { "true" } else { "" }.to_owned())
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Escapes one argument of a unit's command line (systemd.service(5), "Command lines"; systemd.syntax(7), "Quoting").
fn systemd_word(text: &str) -> String {
    let mut word = String::new();
    for c in text.chars() {
        match c {
            '%' | '$' => word.extend([c, c]),
            '"' | '\\' => word.extend(['\\', c]),
            _ if c.is_ascii_control() => {
                let _ = write!(word, "\\x{:02x}", u32::from(c));
            }
            _ => word.push(c),
        }
    }
    if word.contains([' ', '\'', '\\']) { format!("\"{word}\"") } else { word }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render(template: &str, value: &Value) -> Option<String> {
        let mut templates = Handlebars::new();
        templates.register_escape_fn(handlebars::no_escape);
        register(&mut templates);
        templates.render_template(template, &json!({ "value": value })).ok()
    }

    #[test]
    fn helpers_format_valid_arguments_and_reject_others() {
        let cases = [
            ("{{json value}}", json!({ "a": ["b\n", 1] }), Some(r#"{"a":["b\n",1]}"#)),
            (
                "{{#toml value}}a = {b = 1, c = 2}{{/toml}}",
                json!({ "a": { "c": 3 }, "d": "e" }),
                Some("d = \"e\"\n\n[a]\nb = 1\nc = 3\n"),
            ),
            ("{{#toml value}}a = 1{{/toml}}", json!({ "a": null }), None),
            ("{{json typo}}", json!(1), None),
            ("{{quote value}}", json!("a b;$c"), Some("'a b;$c'")),
            ("{{quote (json value)}}", json!(["a b"]), Some(r#"'["a b"]'"#)),
            ("{{quote value}}", json!([]), None),
            ("{{cidrhost value 258}}", json!("10.96.0.0/16"), Some("10.96.1.2")),
            ("{{cidrhost value -2}}", json!("10.96.0.0/16"), Some("10.96.255.254")),
            ("{{cidrhost value 256}}", json!("10.96.0.0/24"), None),
            ("{{flags value}}", json!({}), Some("")),
            ("{{flags value}}", json!({ "a": [1, true], "b": "5%$x" }), Some(" --a=1 --a=true --b=5%%$$x")),
            ("{{flags value}}", json!({ "a": "\"b\"\nUser=root" }), Some(r#" "--a=\"b\"\x0aUser=root""#)),
            ("{{flags value}}", json!({ "a": {} }), None),
            (r#"{{replace value ":" "_"}}"#, json!("a:5000"), Some("a_5000")),
            ("{{lower value}}", json!("NodeDown"), Some("nodedown")),
            ("{{#if (contains value 1)}}a{{/if}}{{#if (contains value 2)}}b{{/if}}", json!([2]), Some("b")),
        ];
        for (template, value, expected) in cases {
            assert_eq!(render(template, &value).as_deref(), expected, "{template} with {value}");
        }
    }
}
