//! The blueprint's `backup` section, as the state records it.

use castrum_config::blueprint::Blueprint;
use castrum_planner::diff::{Fields, fields};
use serde_json::json;

/// The key of the section among the values that the state records as applied.
pub(crate) const SECTION: &str = "backup";

/// Empty without the section.
pub(crate) fn section_values(blueprint: &Blueprint) -> Fields {
    fields(&json!(blueprint.backup))
}
