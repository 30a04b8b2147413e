//! The result of the disruption check: guarantees that a plan would violate, or that the cluster is too small to give.

use castrum_engine::text::{breach_sentence, clean};
use castrum_planner::safety::{Breach, Proof};
use serde_json::{Value, json};

use super::Opts;
use super::style::{Text, Tone, paint, wrap};

/// A paragraph of what is refused, and one of what is interrupted since there is not more of it; nothing if there is neither.
pub(crate) fn proof_lines(text: &mut Text, proof: &Proof, opts: &Opts) {
    if !proof.notices.is_empty() {
        text.heading(opts.color, "Interrupted, since there is not more of it");
        for notice in &proof.notices {
            let line = wrap(&format!("  ~ {}", clean(&notice.text)), opts.width, 4);
            text.line(&paint(opts.color, Tone::Warn, &line));
        }
    }
    if !proof.breaches.is_empty() {
        text.heading(opts.color, "Refused");
        for breach in &proof.breaches {
            let line = wrap(&format!("  ! {}", breach_sentence(breach)), opts.width, 4);
            text.line(&paint(opts.color, Tone::Bad, &line));
            text.line(&wrap(&format!("      hint: {}", clean(&breach.remedy)), opts.width, 8));
        }
    }
}

/// The same as data.
pub(crate) fn proof_json(proof: &Proof) -> Value {
    let breach = |breach: &Breach| {
        let mut value = json!(breach);
        value["sentence"] = json!(breach.to_string());
        value
    };
    json!({
        "holds": proof.holds(),
        "moments": proof.moments,
        "notices": proof.notices,
        "breaches": proof.breaches.iter().map(breach).collect::<Vec<_>>(),
    })
}
