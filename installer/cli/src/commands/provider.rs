//! `castrum provider list` and `check`.

use std::collections::BTreeMap;

use castrum_engine::ops::{self, ProviderCheckOptions, ProviderCheckResult};
use castrum_project::error::{Error, ErrorClass};
use castrum_provider::conformance::Verdict;
use serde_json::Value;

use crate::args::{self, Global};
use crate::exit;
use crate::output::{note, print_data, print_view};
use crate::terminal::Terminal;
use crate::view::json::Document;
use crate::view::provider::{listed_json, listed_text, verdict_text};

pub async fn list(global: &Global) -> Result<u8, Error> {
    let providers = ops::list_providers().await?;
    let now = castrum_provider::now();
    print_view(global, now, |opts| listed_text(&providers, opts), || listed_json(&providers));
    Ok(exit::SUCCESS)
}

pub async fn check(args: &args::ProviderCheck, global: &Global) -> Result<u8, Error> {
    let options = ProviderCheckOptions {
        name: &args.name,
        unreachable: settings(&args.unreachable)?,
        settings: settings(&args.settings)?,
        site: args.site.as_deref().map(|site| (global.file.as_path(), site)),
        inputs: &global.inputs,
        checks: &args.checks,
    };
    let stopping = "\nstopping: deleting the test resources; press Ctrl-C again to exit immediately\n";
    let terminal = Terminal { interrupt_message: stopping, ..Terminal::approving(global, args.approval) };
    let ProviderCheckResult { outcomes, cleanup } = ops::check_provider(&terminal, options).await?;

    let Some(outcomes) = outcomes else {
        note("\nstopped; cleaning up the test resources\n");
        return cleanup.map(|()| ErrorClass::Interrupted.code());
    };

    let cleanup_error = cleanup.as_ref().err().map(|error| &error.message);
    print_data(&Document::ProviderCheck { provider: &args.name, checks: &outcomes, cleanup_error }, global);
    note(&verdict_text(&args.name, &outcomes));

    cleanup?;
    let failed = outcomes.iter().any(|outcome| matches!(outcome.verdict, Verdict::Failed(_)));
    Ok(if failed { ErrorClass::Other.code() } else { exit::SUCCESS })
}

/// Parses `KEY=VALUE` arguments. A value that is not valid JSON is a string.
fn settings(arguments: &[String]) -> Result<BTreeMap<String, Value>, Error> {
    let parse = |text: &String| match text.split_once('=').filter(|(key, _)| !key.is_empty()) {
        Some((key, value)) => {
            Ok((key.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into())))
        }
        None => Err(Error::usage(format!("invalid setting `{text}`")).hint("use the form `KEY=VALUE`")),
    };
    arguments.iter().map(parse).collect()
}
