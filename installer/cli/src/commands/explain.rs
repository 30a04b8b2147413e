//! `castrum explain`: describes blueprint fields and provider settings.

use castrum_config::document::explain::{Explanation, explain};
use castrum_config::document::schema;
use castrum_engine::ops::{Error, ErrorClass, explain_settings, explain_stack_setting};
use serde_json::Value;

use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{note, print, print_json};
use crate::view::json::{self, Document};

pub fn run(args: &args::Explain, global: &Global) -> Result<u8, Error> {
    let stack_setting = args.path.as_deref().and_then(explain_stack_setting);
    let explanation = match (&args.provider, stack_setting) {
        (Some(provider), _) => explain_settings(provider, args.path.as_deref().unwrap_or("sites.settings"))?,
        (None, Some(explanation)) => explanation,
        (None, None) => explain(args.path.as_deref().unwrap_or_default()).map_err(|error| {
            let usage = Error::from_error(ErrorClass::Usage, &error);
            if error.hint.is_empty() { usage } else { usage.hint(error.hint.clone()) }
        })?,
    };
    match global.output {
        Format::Table => print(&explanation.render()),
        format => print_json(&to_json(&explanation), format),
    }
    if args.provider.is_none()
        && explanation.path.ends_with(".settings")
        && !explanation.path.starts_with("stack")
    {
        note("\nAdd `--provider NAME` to see the settings of a provider.\n");
    }
    Ok(exit::SUCCESS)
}

/// Converts an explanation to JSON. The explanation of the whole blueprint includes the schema.
fn to_json(explanation: &Explanation) -> Value {
    let schema = explanation.path.is_empty().then(schema::schema);
    Document::Explain(json::FieldHelp { field: explanation, schema }).to_raw_value()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_field_as_text_and_json() {
        let count = explain("groups.masters.count").expect("a field");
        assert!(count.render().contains("The number of nodes."));
        assert_eq!(to_json(&count)["field"]["path"], "groups.NAME.count");
        assert!(to_json(&explain("").expect("all"))["schema"]["properties"]["groups"].is_object());
    }

    #[test]
    fn an_unknown_field_comes_with_a_hint() {
        let error = explain("groups.cuont").expect_err("no field");
        assert_eq!(error.to_string(), "a blueprint has no field `groups.cuont`");
        assert_eq!(error.hint, "did you mean `count`?");
    }
}
