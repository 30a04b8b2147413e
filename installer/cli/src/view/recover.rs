//! `castrum recover`: the discovered resources, the confidence of each match, and next steps.

use castrum_engine::text::clean;
use castrum_planner::plan::Plan;
use castrum_planner::recover::{Confidence, Finding};
use serde_json::{Value, json};

use super::blocked::failure_lines;
use super::style::{Text, Tone, counted, paint, safe, wrap};
use super::table::{Table, cell, toned};
use super::{FORMAT_VERSION, Opts};

/// The maximum number of failures shown.
const MAX_SHOWN: usize = 8;

/// Renders the discovered resources as text.
pub fn findings_text(findings: &[Finding], opts: &Opts) -> String {
    let mut table = Table::new(&["RESOURCE", "MATCH", "EVIDENCE"]);
    for finding in findings {
        let confidence = toned(tone(finding.confidence), finding.confidence.as_str());
        table.row([cell(finding.resource.to_string()), confidence, cell(&finding.evidence)]);
    }
    let mut text = Text(table.render(opts));
    let ambiguous = |finding: &&Finding| finding.confidence == Confidence::Ambiguous;
    if findings.iter().any(|finding| ambiguous(&finding)) {
        text.heading(opts.color, "Ambiguous");
    }
    for finding in findings.iter().filter(ambiguous) {
        let hint = finding.hint.as_deref().unwrap_or_default();
        let line = format!("  ? {}: {}; {}", finding.resource, clean(&finding.evidence), clean(hint));
        text.line(&paint(opts.color, Tone::Bad, &wrap(&line, opts.width, 4)));
    }
    text.line("");
    text.line(&wrap(&summary(findings), opts.width, 0));
    text.0
}

fn tone(confidence: Confidence) -> Tone {
    match confidence {
        Confidence::Certain => Tone::Good,
        Confidence::Likely | Confidence::Missing | Confidence::Surplus => Tone::Warn,
        Confidence::Ambiguous | Confidence::Unobserved => Tone::Bad,
    }
}

fn summary(findings: &[Finding]) -> String {
    let mut parts = Vec::new();
    for confidence in [
        Confidence::Certain,
        Confidence::Likely,
        Confidence::Ambiguous,
        Confidence::Missing,
        Confidence::Unobserved,
        Confidence::Surplus,
    ] {
        let count = findings.iter().filter(|finding| finding.confidence == confidence).count();
        if count > 0 {
            parts.push(format!("{count} {}", confidence.as_str()));
        }
    }
    format!("{}: {}.", counted(findings.len(), "resource"), parts.join(", "))
}

/// Returns the discovered resources as JSON.
pub fn findings_json(findings: &[Finding], keyring: bool) -> Value {
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": "recover",
        "keyring": if keyring { "present" } else { "missing" },
        "findings": findings,
    }))
}

/// Renders the result of distributing the new keyring to the nodes.
pub fn recovered_text(plan: &Plan, blueprint: &str, done: bool, opts: &Opts) -> String {
    let mut text = Text::default();
    if !plan.failures.is_empty() {
        text.heading(opts.color, "Marked as failed");
        failure_lines(&mut text, &plan.failures, MAX_SHOWN, opts);
    }
    let end = if done {
        format!(
            "Every node now trusts the new keyring. Keep a copy of it. `castrum apply {blueprint}` works \
             as before. Components still use certificates from the lost keyring: run `castrum keys rotate \
             -f {blueprint}` within the next months, before they expire."
        )
    } else {
        format!(
            "Some nodes still trust the lost keyring; run `castrum recover {blueprint}` again to update them."
        )
    };
    text.line(&wrap(&end, opts.width, 0));
    text.0
}
