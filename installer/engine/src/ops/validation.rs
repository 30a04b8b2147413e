//! Validation that needs more than the blueprint's text: stack settings, provider settings and address overlaps.
//! It uses neither credentials nor the network.

use std::collections::BTreeMap;

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Problem};
use castrum_config::overlaps::{address_conflict, overlaps};
use castrum_config::settings::{check_site, check_stack, locate};
use castrum_config::stack::Stack;
use castrum_model::names::SiteName;
use castrum_model::network::parse_cidr;
use castrum_provider::{EXECUTABLE_PREFIX, Executable, Validation, ValidationRequest};

use super::context::Context;
use super::error::{Error, ErrorClass};
use super::preview::Preview;
use super::providers;

/// Every error in the blueprint's settings, and a warning (`Code::Advice`) for each site that could not be checked.
pub(super) fn check(blueprint: &Blueprint, stack: &Stack) -> Vec<Problem> {
    let mut problems = check_stack(&blueprint.stack, stack);
    let mut default_pools = BTreeMap::new();
    for (name, site) in &blueprint.sites {
        let request = ValidationRequest { settings: site.settings.clone(), zones: blueprint.zones(name) };
        let (validation, skipped) = validate_site(&site.provider, name, &request);
        let parent = ["sites", name.as_str(), "settings"];
        problems.extend(validation.problems.into_iter().map(|problem| locate(problem, &parent)));
        problems.extend(skipped.map(|reason| Problem {
            keys: ["sites", name.as_str(), "provider"].map(str::to_owned).into(),
            code: Code::Advice,
            message: format!("the settings of site `{name}` were not fully validated: {reason}"),
            hint: Some("`castrum provider list` shows the installed providers".to_owned()),
        }));
        if let Some(pool) = validation.default_pool.as_deref().and_then(parse_cidr) {
            default_pools.insert(name.clone(), pool);
        }
    }
    problems.extend(overlaps(blueprint, stack, &default_pools));
    problems
}

/// Rejects invalid `--setting` arguments of `provider check`.
pub(super) fn check_arguments(
    provider: &str,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<(), Error> {
    let problems = validate_site(provider, site, request).0.problems;
    if problems.is_empty() {
        return Ok(());
    }
    let lines: Vec<&str> = problems.iter().map(|problem| problem.message.as_str()).collect();
    let error = Error::new(ErrorClass::InvalidBlueprint, lines.join("; "));
    Err(error.with_hints(problems.into_iter().filter_map(|problem| problem.hint)))
}

/// Returns the problems in one site's settings, and the reason if the provider's own validation could not run.
fn validate_site(
    provider: &str,
    site: &SiteName,
    request: &ValidationRequest,
) -> (Validation, Option<String>) {
    let (mut validation, skipped) = match provider {
        "local" => (castrum_provider_local::validate(request), None),
        "ssh" => (castrum_provider_ssh::validate(request), None),
        providers::SIM => (castrum_provider_sim::validate(request), None),
        _ => match validate_with_executable(provider, site, request) {
            Ok(validation) => (validation, None),
            Err(reason) => (Validation::default(), Some(reason)),
        },
    };
    for problem in check_site(&request.settings) {
        if validation.problems.iter().all(|reported| reported.path != problem.path) {
            validation.problems.push(problem);
        }
    }
    (validation, skipped)
}

fn validate_with_executable(
    provider: &str,
    site: &SiteName,
    request: &ValidationRequest,
) -> Result<Validation, String> {
    let executable = Executable::find(provider, &providers::search_dirs())
        .ok_or_else(|| format!("`{EXECUTABLE_PREFIX}{provider}` is not installed"))?;
    let validate = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let verdict = runtime.block_on(castrum_provider::validate(&executable, site, request));
        verdict.map_err(|failure| failure.message)
    };
    // Use a new thread, because the caller may be inside a runtime, possibly one with simulated time.
    std::thread::scope(|scope| scope.spawn(validate).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl Context {
    /// Rejects container ranges that contain the observed address of a node, unless its machine is being replaced.
    pub(super) fn refuse_overlaps(&self, preview: &Preview) -> Result<(), Error> {
        let Preview { desired, observed, .. } = preview;
        let retained = || desired.nodes.iter().filter(|(name, _)| !desired.state.is_replaced(name));
        let conflicts = desired.container_ranges.iter().filter_map(|range| {
            retained().find_map(|(name, node)| {
                let address = observed.machine(&node.machine)?.address?;
                range.contains(address).then(|| address_conflict(range, name.as_str(), address))
            })
        });
        let conflicts: Vec<Problem> = conflicts.collect();
        if conflicts.is_empty() { Ok(()) } else { Err(self.invalid(&conflicts)) }
    }
}
