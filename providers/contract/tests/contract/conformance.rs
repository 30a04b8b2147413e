//! Tests the conformance suite: a correct provider passes, in-process and over the protocol, and each
//! injected flaw is detected.

use std::collections::BTreeSet;

use castrum_provider::InventoryHost;
use castrum_provider::conformance::{Check, CheckReport, Suite, SuiteConfig, Verdict};

use crate::memory::{Flaw, MemoryFactory, suite_config};

async fn outcomes(flaw: Flaw, served: bool) -> Vec<CheckReport> {
    let factory = MemoryFactory::new(flaw, served);
    let config = suite_config();
    let suite = Suite::new(&factory, &config);
    let outcomes = suite.run(&mut |_| {}).await;
    let cleaned_up = suite.cleanup().await;
    assert!(cleaned_up.is_ok() || flaw != Flaw::None, "{cleaned_up:?}");
    outcomes
}

fn failed(outcomes: &[CheckReport]) -> BTreeSet<&'static str> {
    let failed = outcomes.iter().filter(|outcome| matches!(outcome.verdict, Verdict::Failed(_)));
    failed.map(|outcome| outcome.check.name()).collect()
}

#[tokio::test(start_paused = true)]
async fn correct_provider_passes_in_process() {
    let outcomes = outcomes(Flaw::None, false).await;
    assert!(outcomes.iter().all(|outcome| outcome.verdict == Verdict::Ok), "{outcomes:#?}");
    assert_eq!(outcomes.len(), Check::ALL.len());
}

#[tokio::test(start_paused = true)]
async fn correct_provider_passes_over_the_protocol() {
    let outcomes = outcomes(Flaw::None, true).await;
    assert!(outcomes.iter().all(|outcome| outcome.verdict == Verdict::Ok), "{outcomes:#?}");
}

#[tokio::test(start_paused = true)]
async fn each_provider_flaw_fails_its_conformance_check() {
    let flaws = [
        (Flaw::NoHint, Check::Preflight),
        (Flaw::PowerRefused, Check::PowerCapability),
        (Flaw::CreatesUnsupportedKinds, Check::Unsupported),
        (Flaw::AlwaysChanged, Check::CreateOnce),
        (Flaw::CreatesDuplicates, Check::ConcurrentCreate),
        (Flaw::StuckAfterPartialCreate, Check::InterruptedCreate),
        (Flaw::StuckAfterPartialRemove, Check::InterruptedRemove),
        (Flaw::Replaces, Check::UpdateInPlace),
        (Flaw::RereadsUserData, Check::UserDataOnce),
        (Flaw::RemoveFails, Check::RemoveAbsent),
        (Flaw::RemovesAll, Check::RemoveCompletely),
        (Flaw::IgnoresOwnership, Check::NotOwned),
        (Flaw::PrivateList, Check::Labels),
        (Flaw::EmptyWhenUnreachable, Check::Unobserved),
        (Flaw::AbsentWhenUnreachable, Check::NotAbsent),
        (Flaw::AllTransient, Check::FailureClasses),
        (Flaw::RemovesNetworkInUse, Check::NotReady),
        (Flaw::StaysOff, Check::EnsurePowersOn),
        (Flaw::IgnoresPowerSet, Check::PowerSet),
        (Flaw::MissingConsole, Check::ConsoleCapability),
        (Flaw::ReversedStages, Check::ConsoleCapability),
        (Flaw::MissingBootDevice, Check::BootDeviceCapability),
        (Flaw::UndeclaredBootDevice, Check::BootDeviceCapability),
        (Flaw::LeaksUserData, Check::NoUserDataLeak),
        (Flaw::ReportsUserData, Check::NoUserDataLeak),
    ];
    let covered: BTreeSet<Check> = flaws.iter().map(|(_, check)| *check).collect();
    assert_eq!(covered, Check::ALL.iter().copied().collect(), "every check needs a flaw that it detects");
    for (flaw, check) in flaws {
        for served in [false, true] {
            let outcomes = outcomes(flaw, served).await;
            assert!(failed(&outcomes).contains(check.name()), "{flaw:?} was not detected: {outcomes:#?}");
        }
    }
}

/// Over the protocol, the client never calls a console that is not declared.
#[tokio::test(start_paused = true)]
async fn undeclared_console_is_detected_in_process() {
    assert_eq!(failed(&outcomes(Flaw::UndeclaredConsole, false).await), ["console-capability"].into());
}

#[tokio::test(start_paused = true)]
async fn provider_with_an_inventory_must_refuse_the_host_of_another_cluster() {
    // The in-memory provider ignores the host, so it creates a machine for each cluster.
    let host = InventoryHost { name: "r1-u07".to_owned(), settings: [].into() };
    let config = SuiteConfig { hosts: [("check-1".parse().expect("a name"), host)].into(), ..suite_config() };
    let factory = MemoryFactory::new(Flaw::None, true);
    let outcomes = Suite::new(&factory, &config).only(&[Check::NotOwned]).run(&mut |_| {}).await;
    assert_eq!((outcomes.len(), failed(&outcomes)), (1, ["not-owned"].into()));
}

#[test]
fn checks_match_the_documented_requirements() {
    let contract = include_str!("../../../../docs/extending/provider-contract.md");
    let rows: Vec<&str> = contract
        .lines()
        .skip_while(|line| !line.starts_with("## Requirements"))
        .filter(|line| line.starts_with("| ") && line.contains(".rs::"))
        .collect();
    for check in Check::ALL {
        let begins = format!("| {} | ", check.must());
        let row = rows.iter().find(|row| row.starts_with(&begins));
        let row = row.unwrap_or_else(|| panic!("the contract has no row for `{}`", check.must()));
        assert!(row.contains(&format!("`{}`", check.name())), "`{}` is not named by {row}", check.name());
    }
    for row in rows {
        assert!(Check::ALL.iter().any(|check| row.starts_with(&format!("| {} |", check.must()))), "{row}");
    }
}
