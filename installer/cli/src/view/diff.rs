//! The old and new values in a plan.

use castrum_planner::diff::{FieldChange, ObjectAction, ObjectChange};
use castrum_state::text::clean;

use super::style::{Text, Tone, comma_list};

/// The most fields of an object, and the most new objects, that are shown without `-v`.
const MAX_SHOWN: usize = 20;
/// The same limit for a CRD, whose schema has thousands of fields.
const MAX_SHOWN_OF_CRD: usize = 3;

/// Writes `changes`, indented by `indent` spaces.
pub(super) fn object_lines(text: &mut Text, changes: &[ObjectChange], indent: usize) {
    let margin = " ".repeat(indent);
    let limit = if text.opts.verbose { usize::MAX } else { MAX_SHOWN };
    let with_action = |action| changes.iter().filter(move |change| change.action == action);
    let omitted = |text: &mut Text, count: usize, limit: usize| {
        if count > limit {
            text.line(&format!("{margin}    and {} more; `-v` shows all", count - limit));
        }
    };

    let created: Vec<_> = with_action(ObjectAction::Create).map(|change| clean(&change.object)).collect();
    if !created.is_empty() {
        text.styled(Tone::Good, indent + 2, &format!("{margin}+ {}", comma_list(created.iter().take(limit))));
        omitted(text, created.len(), limit);
    }
    for change in with_action(ObjectAction::Update) {
        text.styled(Tone::Warn, indent + 2, &format!("{margin}~ {}", clean(&change.object)));
        let is_crd = change.object.starts_with("CustomResourceDefinition/");
        let limit = if is_crd && !text.opts.verbose { MAX_SHOWN_OF_CRD } else { limit };
        let mut fields: Vec<_> = change.fields.iter().collect();
        if fields.len() > limit {
            // Removals matter most. In a CRD, they delete data.
            fields.sort_by_key(|field| field.to.is_some());
        }
        for field in fields.iter().take(limit) {
            text.line(&format!("{margin}    {}", field_line(field)));
        }
        omitted(text, fields.len(), limit);
    }
    for change in with_action(ObjectAction::Delete) {
        text.styled(Tone::Bad, indent + 2, &format!("{margin}- {}", clean(&change.object)));
    }
}

fn field_line(change: &FieldChange) -> String {
    let path = clean(&change.path);
    match [&change.from, &change.to].map(|value| value.as_deref().map(clean)) {
        [Some(from), Some(to)] => format!("~ {path}: {from} -> {to}"),
        [Some(from), None] => format!("- {path}: {from}"),
        [None, to] => format!("+ {path}: {}", to.unwrap_or_default()),
    }
}
