//! The provider list and the results of the conformance suite.

use std::fmt::Write as _;

use castrum_engine::ops::ProviderInfo;
use castrum_model::resource::Capabilities;
use castrum_provider::conformance::{CheckReport, Verdict};
use castrum_state::text::clean;
use serde_json::Value;

use super::Opts;
use super::json::{self, Document};
use super::style::{Tone, comma_list, counted, paint};
use super::table::{Table, cell, toned};

pub fn listed_text(listed: &[ProviderInfo], opts: &Opts) -> String {
    let mut table = Table::new(&["PROVIDER", "LOCATION", "VERSION", "CAPABILITIES"]);
    for provider in listed {
        let capabilities = match &provider.capabilities {
            Ok(capabilities) => cell(capabilities_text(capabilities)),
            Err(failure) => toned(Tone::Warn, failure.to_string()),
        };
        let version = provider.version.as_deref().unwrap_or_default();
        let location = provider.path.as_ref().map_or("built in".into(), |path| path.to_string_lossy());
        table.row([cell(&provider.name), cell(location), cell(version), capabilities]);
    }
    table.render(opts)
}

fn capabilities_text(capabilities: &Capabilities) -> String {
    let kinds = capabilities.kinds.iter().map(|kind| kind.as_str());
    let more = [("user data", capabilities.user_data), ("power", capabilities.power)];
    comma_list(kinds.chain(more.into_iter().filter_map(|(name, has)| has.then_some(name))))
}

pub fn listed_json(listed: &[ProviderInfo]) -> Value {
    let providers = listed.iter().map(|provider| json::Provider {
        name: &provider.name,
        path: provider.path.as_ref().map(|path| path.display().to_string()),
        version: provider.version.as_deref(),
        capabilities: provider.capabilities.as_ref().ok(),
        failure: provider.capabilities.as_ref().err(),
    });
    Document::Providers { providers: providers.collect() }.to_value()
}

/// Formats one conformance check, followed by the reason if it failed or was skipped.
pub fn checked_line(outcome: &CheckReport, opts: &Opts) -> String {
    let (label, tone, reason) = match &outcome.verdict {
        Verdict::Ok => ("ok", Tone::Good, None),
        Verdict::Failed(reason) => ("failed", Tone::Bad, Some(reason)),
        Verdict::Skipped(reason) => ("skipped", Tone::Dim, Some(reason)),
    };
    let label = paint(opts.color, tone, &format!("{label:<8}"));
    let mut line = format!("{label} {:<18} {}\n", outcome.check.name(), outcome.check.must());
    if let Some(reason) = reason {
        let _ = writeln!(line, "{:28}{}", "", clean(reason));
    }
    line
}

/// Summarizes the results of the conformance suite.
pub fn verdict_text(name: &str, outcomes: &[CheckReport]) -> String {
    let count =
        |matches: fn(&Verdict) -> bool| outcomes.iter().filter(|outcome| matches(&outcome.verdict)).count();
    let failed = count(|verdict| matches!(verdict, Verdict::Failed(_)));
    let skipped = count(|verdict| matches!(verdict, Verdict::Skipped(_)));
    let ok = count(|verdict| *verdict == Verdict::Ok);
    let verb = if failed > 0 { "does not conform" } else { "conforms" };
    let ok = counted(ok, "check");
    format!("`{name}` {verb} to the provider contract: {ok} ok, {failed} failed, {skipped} skipped\n")
}

#[cfg(test)]
mod tests {
    use castrum_model::names::{ResourceKind, Timestamp};
    use castrum_provider::conformance::Check;
    use castrum_provider::{Failure, FailureClass};

    use super::*;

    const OPTS: Opts = Opts { width: 100, color: false, verbose: false, now: Timestamp(0) };

    #[test]
    fn provider_that_fails_to_report_capabilities_is_listed_with_the_error() {
        let kinds = vec![ResourceKind::Network, ResourceKind::Machine];
        let capabilities = Capabilities {
            provider: "sim".to_owned(),
            kinds,
            user_data: true,
            power: false,
            ..Capabilities::default()
        };
        let failure = Failure::new(FailureClass::Invalid, "no \u{1b}[31mregion");
        let listed = [
            ProviderInfo {
                name: "sim".to_owned(),
                path: None,
                version: Some("1.2.3".to_owned()),
                capabilities: Ok(capabilities),
            },
            ProviderInfo {
                name: "far".to_owned(),
                path: Some("/usr/bin/castrum-provider-far".into()),
                version: None,
                capabilities: Err(failure),
            },
        ];
        let text = listed_text(&listed, &OPTS);
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split("  ").collect()).collect();
        assert_eq!(lines.len(), 3, "{text}");
        assert!(text.contains("built in") && text.contains("network, machine, user data"), "{text}");
        assert!(text.contains("/usr/bin/castrum-provider-far") && !text.contains('\u{1b}'), "{text}");
        let json = listed_json(&listed);
        assert_eq!(json["providers"][0]["capabilities"]["power"], false);
        assert_eq!(json["providers"][1]["failure"]["class"], "invalid");
    }

    #[test]
    fn conformance_output_shows_the_requirement_and_the_failure_reason() {
        let outcome = |verdict| CheckReport { check: Check::ConcurrentCreate, verdict, duration_ms: 3 };
        let outcomes = [
            outcome(Verdict::Ok),
            outcome(Verdict::Failed("two\nthings".to_owned())),
            outcome(Verdict::Skipped("no machines".to_owned())),
        ];
        let text: String = outcomes.iter().map(|outcome| checked_line(outcome, &OPTS)).collect();
        let expected = "\
ok       concurrent-create  create a resource only once when two callers ensure it concurrently
failed   concurrent-create  create a resource only once when two callers ensure it concurrently
                            two things
skipped  concurrent-create  create a resource only once when two callers ensure it concurrently
                            no machines
";
        assert_eq!(text, expected);
        let all = "`x` does not conform to the provider contract: 1 check ok, 1 failed, 1 skipped\n";
        assert_eq!(verdict_text("x", &outcomes), all);
        assert!(verdict_text("x", &outcomes[..1]).starts_with("`x` conforms to the provider contract"));
    }
}
