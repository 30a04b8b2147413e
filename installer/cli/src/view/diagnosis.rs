//! The causes of unreachable and failing nodes, each with a hint.

use castrum_engine::ops::Diagnosis;

use super::Opts;
use super::style::{Text, Tone};

/// The maximum number of causes shown on a terminal.
const MAX_SHOWN: usize = 12;

/// Renders a section that follows other text, or nothing if there is no diagnosis.
pub fn diagnosis_text(diagnoses: &[Diagnosis], opts: &Opts) -> String {
    if diagnoses.is_empty() {
        return String::new();
    }
    let mut text = Text::new(opts);
    text.heading("Diagnosis");
    let shown = opts.limit(MAX_SHOWN);
    for Diagnosis { node, message, hint, .. } in diagnoses.iter().take(shown) {
        text.styled(Tone::Bad, 4, &format!("  ! {node}: {message}"));
        text.wrapped(10, &format!("    hint: {hint}"));
    }
    if diagnoses.len() > shown {
        text.line(&format!("  and {} more; `castrum status -o json` lists all", diagnoses.len() - shown));
    }
    format!("\n{}", text.out)
}
