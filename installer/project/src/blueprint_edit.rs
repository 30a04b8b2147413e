//! A change to the blueprint's text that is written only once its plan is approved.

use castrum_config::document::{Document, read};

use crate::context::Context;
use crate::error::Error;
use crate::files::read_blueprint_text;

/// The text of a blueprint before and after an edit.
pub struct BlueprintEdit {
    /// The edited blueprint, which is valid but not written yet.
    pub context: Context,
    pub before: String,
    pub after: String,
}

impl BlueprintEdit {
    /// Edits a copy of the blueprint of `context`, and validates the result.
    pub fn new(
        context: &Context,
        edit: impl FnOnce(&Document) -> Result<String, Error>,
    ) -> Result<Self, Error> {
        let path = context.project.blueprint_path();
        let before = read_blueprint_text(path)?;
        let after = edit(&read(&path.display().to_string(), before.as_bytes()))?;
        let hint = "the blueprint was not changed; the line numbers refer to an edited copy";
        let edited = Context::from_bytes(path, after.as_bytes(), &context.inputs)
            .map_err(|error| if error.findings.is_some() { error.hint(hint) } else { error })?;
        Ok(Self { context: if context.is_observer { edited.observer() } else { edited }, before, after })
    }

    /// The edit as one hunk of a unified diff. It has no context lines, because they may hold secrets.
    pub fn diff(&self) -> String {
        let before: Vec<_> = self.before.lines().collect();
        let after: Vec<_> = self.after.lines().collect();
        let head = before.iter().zip(&after).take_while(|(old, new)| old == new).count();
        let before = &before[head..];
        let after = &after[head..];
        let tail = before.iter().rev().zip(after.iter().rev()).take_while(|(old, new)| old == new).count();
        let removed = &before[..before.len() - tail];
        let added = &after[..after.len() - tail];
        let range = |lines: &[&str]| format!("{},{}", head + usize::from(!lines.is_empty()), lines.len());
        let mut lines = vec![format!("@@ -{} +{} @@", range(removed), range(added))];
        lines.extend(removed.iter().map(|line| format!("-{line}")));
        lines.extend(added.iter().map(|line| format!("+{line}")));
        lines.join("\n") + "\n"
    }
}
