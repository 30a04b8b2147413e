//! The result of the disruption check: guarantees that a plan would violate, or that the cluster is too small to give.

use castrum_engine::text::{clean, violation_sentence};
use castrum_planner::safety::{DisruptionReport, Violation};
use serde_json::{Value, json};

use super::Opts;
use super::style::{Text, Tone, paint, wrap};

/// Writes one section for disruption warnings and one for violations. Empty sections are omitted.
pub(crate) fn disruption_lines(text: &mut Text, report: &DisruptionReport, opts: &Opts) {
    if !report.warnings.is_empty() {
        text.heading(opts.color, "Interrupted, because there is no redundancy");
        for warning in &report.warnings {
            let line = wrap(&format!("  ~ {}", clean(&warning.text)), opts.width, 4);
            text.line(&paint(opts.color, Tone::Warn, &line));
        }
    }
    if !report.violations.is_empty() {
        text.heading(opts.color, "Refused by the disruption check");
        for violation in &report.violations {
            let line = wrap(&format!("  ! {}", violation_sentence(violation)), opts.width, 4);
            text.line(&paint(opts.color, Tone::Bad, &line));
            text.line(&wrap(&format!("      hint: {}", clean(&violation.hint)), opts.width, 8));
        }
    }
}

/// Returns the disruption report as JSON.
pub(crate) fn disruption_json(report: &DisruptionReport) -> Value {
    let violation = |violation: &Violation| {
        let mut value = json!(violation);
        value["message"] = json!(violation.to_string());
        value
    };
    json!({
        "safe": report.is_safe(),
        "points_checked": report.points_checked,
        "warnings": report.warnings,
        "violations": report.violations.iter().map(violation).collect::<Vec<_>>(),
    })
}
