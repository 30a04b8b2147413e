//! `castrum explain`: what a field of the blueprint is for.

use castrum_config::document::explain::{Explanation, UnknownField};
use castrum_config::document::{explain as document, schema};
use castrum_engine::ops::{Error, ErrorClass};
use serde_json::{Value, json};

use crate::args::{self, Format, Global};
use crate::exit;
use crate::output::{print, print_json};

/// `castrum explain`.
pub fn run(args: &args::Explain, global: &Global) -> Result<u8, Error> {
    if let Some(about) = &args.about {
        let usage = Error::new(ErrorClass::Usage, format!("`{about}` is one field too many"));
        return Err(usage.hint("`castrum explain wait NODE` shows what waits on a node"));
    }
    let explanation = explain(args.path.as_deref()).map_err(|error| {
        let usage = Error::of(ErrorClass::Usage, &error);
        if error.hint.is_empty() { usage } else { usage.hint(error.hint.clone()) }
    })?;
    match global.output {
        Format::Table => print(&explanation.render()),
        format => print_json(&to_json(&explanation), format),
    }
    Ok(exit::SUCCESS)
}

/// Explains the field at `path`, or all of the blueprint.
fn explain(path: Option<&str>) -> Result<Explanation, UnknownField> {
    document::explain(path.unwrap_or_default())
}

/// An explanation for programs; for all of the blueprint with its schema.
fn to_json(explanation: &Explanation) -> Value {
    let mut json = json!({ "format_version": 1, "field": explanation });
    if explanation.path.is_empty() {
        json["schema"] = schema::schema();
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_explained_to_people_and_programs() {
        let count = explain(Some("groups.masters.count")).expect("a field");
        assert!(count.render().contains("How many nodes there are."));
        assert_eq!(to_json(&count)["field"]["path"], "groups.NAME.count");
        assert!(to_json(&explain(None).expect("all"))["schema"]["properties"]["groups"].is_object());
    }

    #[test]
    fn an_unknown_field_comes_with_a_hint() {
        let error = explain(Some("groups.cuont")).expect_err("no field");
        assert_eq!(error.to_string(), "a blueprint has no field `groups.cuont`");
        assert_eq!(error.hint, "did you mean `count`?");
    }
}
