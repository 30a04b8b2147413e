//! Property tests under random latencies and faults: masters change one at a time, and no component is
//! enabled before its dependencies are healthy.

use castrum_planner::plan::Progress;
use castrum_provider_sim::{ComponentBehavior, Faults, Range, Settings};
use castrum_tests::assertions::{assert_converged, assert_dependency_order, assert_masters_one_at_a_time};
use castrum_tests::cluster::small;
use castrum_tests::harness::{Harness, on_sim};
use proptest::prelude::*;
use serde_json::json;

/// Random provider faults and component latencies.
fn any_settings() -> impl Strategy<Value = Settings> {
    let fault = || prop_oneof![3 => Just(0.0), 1 => 0.0..0.25_f64];
    let millis = || (0..4_000_u64, 0..8_000_u64).prop_map(|(low, more)| Range::between(low, low + more));
    let timing = (millis(), millis(), 0..3_u32);
    (any::<u64>(), fault(), fault(), proptest::collection::vec(timing, 8)).prop_map(
        |(seed, before, after, timings)| {
            let names = ["store", "runtime", "engine", "pool", "net", "gauge", "panel", "edge"];
            let component = |(start, check, failing_starts)| ComponentBehavior {
                start,
                check,
                failing_starts,
                ..ComponentBehavior::default()
            };
            let components = names
                .into_iter()
                .zip(timings)
                .map(|(name, timing)| (name.parse().expect("a valid name"), component(timing)));
            let components = components.collect();
            Settings {
                seed,
                faults: Faults { before, after, ..Faults::default() },
                components,
                ..Settings::default()
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn components_are_enabled_in_dependency_order_under_random_faults(settings in any_settings(), agents in 0..8_u32) {
        on_sim(async {
            let harness = Harness::new(small(agents), settings);
            harness.world.record();
            let outcome = harness.apply_until_observed().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            assert_dependency_order(&harness, &harness.world.events());
        });
    }

    #[test]
    fn masters_are_changed_one_at_a_time_under_random_faults(settings in any_settings(), agents in 0..4_u32, two in any::<bool>()) {
        on_sim(async {
            let mut harness = Harness::new(small(agents), settings);
            let outcome = harness.apply_until_observed().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            harness.world.record();
            // Change the configuration of the store and the runtime on every master.
            harness.cluster = small(agents).set("store", "quota", json!(11)).set("runtime", "level", json!(2));
            let one = harness.engine();
            let second = harness.engine();
            let outcomes = if two {
                let (a, b) = tokio::join!(one.0.converge(harness.desired()), second.0.converge(harness.desired()));
                vec![a, b]
            } else {
                vec![one.0.converge(harness.desired()).await]
            };
            for outcome in outcomes {
                let outcome = outcome.expect("manifests render");
                let ended = outcome.progress == Some(Progress::Converged) || !outcome.observed.unobserved.is_empty();
                assert!(ended, "{:#?}", outcome.plan);
            }
            let outcome = harness.apply_until_observed().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            let events = harness.world.events();
            assert_masters_one_at_a_time(&harness, &events);
            let changed = events.iter().filter(|event| matches!(&event.kind, castrum_provider_sim::SimEventKind::Started(c) if c.as_str() == "runtime"));
            assert!(changed.count() >= 4 + agents as usize, "every node was changed");
        });
    }
}
