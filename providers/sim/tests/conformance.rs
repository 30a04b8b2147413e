//! Runs the provider conformance suite against the simulator.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::ClusterId;
use castrum_provider::conformance::{Check, ProviderFactory, ProviderInstance, Suite, SuiteConfig, Verdict};
use castrum_provider::{Failure, FailureClass};
use castrum_provider_sim::{Faults, Latencies, Range, Settings, Sim, World, runtime};

/// A simulated site, with a separate world for each cluster.
struct Simulated {
    settings: Settings,
    worlds: Mutex<BTreeMap<ClusterId, Arc<World>>>,
}

impl Simulated {
    fn opened(&self, cluster: &ClusterId, settings: Settings) -> Result<ProviderInstance, Failure> {
        let mut worlds = self.worlds.lock().expect("a lock");
        let world = worlds.entry(cluster.clone()).or_insert_with(|| World::new(cluster.clone()));
        let sim = Sim::with(world, "here".parse().expect("a name"), settings);
        let invalid =
            |error: castrum_provider_sim::SimError| Failure::new(FailureClass::Invalid, error.to_string());
        Ok(ProviderInstance::in_process(sim.map_err(invalid)?))
    }
}

#[async_trait]
impl ProviderFactory for Simulated {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        self.opened(cluster, self.settings.clone())
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        let faults = Faults { before: 1.0, ..self.settings.faults.clone() };
        Some(self.opened(cluster, Settings { faults, ..self.settings.clone() }))
    }
}

fn verdicts(settings: Settings) -> BTreeMap<Check, Verdict> {
    let clusters = [ClusterId::from_bytes([7; 6]), ClusterId::from_bytes([8; 6])];
    let environment = SuiteConfig::new("here".parse().expect("a name"), clusters, Duration::from_hours(1));
    let candidate = Simulated { settings, worlds: Mutex::default() };
    runtime().expect("a runtime").block_on(async {
        let suite = Suite::new(&candidate, &environment);
        let outcomes = suite.run(&mut |_| {}).await;
        suite.cleanup().await.expect("everything is removed");
        let worlds = candidate.worlds.lock().expect("a lock");
        assert!(worlds.values().all(|world| world.audit().duplicates.is_empty()));
        outcomes.into_iter().map(|outcome| (outcome.check, outcome.verdict)).collect()
    })
}

#[test]
fn simulator_passes_the_conformance_suite() {
    let failed: Vec<_> =
        verdicts(Settings::default()).into_iter().filter(|(_, verdict)| *verdict != Verdict::Ok).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn simulator_conforms_with_cloud_resources() {
    let settings = Settings { cloud: true, ..Settings::default() };
    let failed: Vec<_> =
        verdicts(settings).into_iter().filter(|(_, verdict)| *verdict != Verdict::Ok).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn simulator_conforms_with_slow_machines_or_lost_responses() {
    let latency = Latencies { machine: Range::between(20_000, 40_000), ..Latencies::default() };
    let faults = Faults { before: 0.1, after: 0.2, ..Faults::default() };
    let failed: Vec<_> = verdicts(Settings { image: true, latency, ..Settings::default() })
        .into_iter()
        .filter(|(check, verdict)| *verdict != Verdict::Ok && *check != Check::Unsupported)
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    // After a lost response, a retry reports `Unchanged` or `Absent`. Assert only the checks that accept that.
    let retry_safe = [Check::InterruptedCreate, Check::InterruptedRemove, Check::Labels, Check::NotOwned];
    for seed in 0..5 {
        let verdicts = verdicts(Settings { seed, faults: faults.clone(), ..Settings::default() });
        for check in retry_safe {
            assert_eq!(verdicts[&check], Verdict::Ok, "{} with the seed {seed}", check.name());
        }
    }
}
