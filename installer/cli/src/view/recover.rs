//! `castrum state recover`: the discovered resources, the confidence of each match, and next steps.

use castrum_planner::plan::Plan;
use castrum_planner::recover::{Confidence, Finding};
use castrum_state::text::clean;
use itertools::Itertools;
use serde_json::Value;

use super::Opts;
use super::blocked::failure_section;
use super::json::Document;
use super::style::{Text, Tone, comma_list, counted};
use super::table::{Table, cell, toned};

/// The maximum number of failures shown.
const MAX_SHOWN: usize = 8;

pub fn findings_text(findings: &[Finding], opts: &Opts) -> String {
    let mut table = Table::new(&["RESOURCE", "MATCH", "EVIDENCE"]);
    for finding in findings {
        let confidence = toned(tone(finding.confidence), finding.confidence.to_string());
        table.row([cell(finding.resource.to_string()), confidence, cell(&finding.evidence)]);
    }
    let mut text = Text { out: table.render(opts), opts: *opts };
    let ambiguous = findings.iter().filter(|finding| finding.confidence == Confidence::Ambiguous);
    text.heading_if_any("Ambiguous", ambiguous.clone());
    for finding in ambiguous {
        let hint = finding.hint.as_deref().unwrap_or_default();
        let line = format!("  ? {}: {}; {}", finding.resource, clean(&finding.evidence), clean(hint));
        text.styled(Tone::Bad, 4, &line);
    }
    text.line("");
    text.wrapped(0, &summary(findings));
    text.out
}

fn tone(confidence: Confidence) -> Tone {
    match confidence {
        Confidence::Certain => Tone::Good,
        Confidence::Likely | Confidence::Missing | Confidence::Surplus => Tone::Warn,
        Confidence::Ambiguous | Confidence::Unobserved => Tone::Bad,
    }
}

fn summary(findings: &[Finding]) -> String {
    let counts = findings.iter().map(|finding| finding.confidence).sorted().dedup_with_count();
    let parts = counts.map(|(count, confidence)| format!("{count} {confidence}"));
    format!("{}: {}.", counted(findings.len(), "resource"), comma_list(parts))
}

pub fn findings_json(findings: &[Finding], keyring: bool) -> Value {
    Document::Recover { keyring: if keyring { "present" } else { "missing" }, findings }.to_value()
}

/// Renders the result of installing the new keyring's keys on the nodes. `done`: all nodes have them.
pub fn recovered_text(plan: &Plan, blueprint: &str, done: bool, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    failure_section(&mut text, &plan.failures, MAX_SHOWN, |_| None);
    let end = if done {
        format!(
            "Every node now trusts the new keyring. Keep a copy of it. `castrum apply {blueprint}` works \
             as before. Components still use certificates from the lost keyring: run `castrum keys rotate \
             -f {blueprint}` within the next months, before they expire."
        )
    } else {
        format!(
            "Some nodes still trust the lost keyring; run `castrum state recover -f {blueprint}` again to update them."
        )
    };
    text.wrapped(0, &end);
    text.out
}
