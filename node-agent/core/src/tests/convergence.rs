//! Property tests: a node converges after any random sequence of manifests and faults.

use castrum_model::keys::Credentials;
use proptest::prelude::*;

use super::*;

/// Whether the component's bundle and config tree are installed.
fn is_installed(component: &ComponentManifest, facts: &NodeFacts) -> bool {
    let store = component.bundle.as_ref().map(|blob| store_name(&component.name, blob));
    store.is_none_or(|name| facts.stores.contains(&name))
        && config_name(component).is_none_or(|name| facts.configs.contains(&name))
}

const NAMES: [&str; 5] = ["alpha", "beta", "gamma", "delta", "omega"];

/// Something that happens to a node.
#[derive(Debug, Clone)]
enum Event {
    /// The `n`-th due action succeeds.
    Succeed(usize),
    /// The `n`-th due action fails.
    Fail(usize),
    /// The agent dies and loses its in-memory state.
    AgentDies,
    /// The machine reboots.
    Reboot,
    /// The `n`-th process exits; the flag is `true` for a failure.
    Crash(usize, bool),
    /// The checks of all running processes pass.
    ChecksPass,
    /// The check results of one component are cleared.
    CheckBreaks(usize),
    /// Another manifest is accepted.
    Manifest(Box<Manifest>),
}

fn a_manifest() -> impl Strategy<Value = Manifest> {
    let one = (any::<bool>(), 1..3_u32, any::<u8>(), 0..6_u8);
    let all = (proptest::collection::vec(one, NAMES.len()), any::<bool>(), 0..3_u8);
    all.prop_map(|(parts, is_master, keys)| {
        let credentials = credentials(keys);
        let mut components = Vec::new();
        for (index, (present, version, requires, kind)) in parts.into_iter().enumerate() {
            if !present {
                continue;
            }
            let earlier: Vec<&str> = components.iter().map(|c: &ComponentManifest| c.name.as_str()).collect();
            let bit = |n: &usize| requires & (1 << n) != 0;
            let requires: Vec<&str> = (0..earlier.len()).filter(bit).map(|n| earlier[n]).collect();
            let wave = u32::try_from(index).expect("five") + 1;
            let mut generated = component(NAMES[index], wave, &requires, version);
            match kind {
                0 | 3 => generated.unit = None,
                1 => generated.bundle = None,
                _ => {}
            }
            // Every second component reads the credentials.
            generated.credentials =
                credentials.as_ref().filter(|_| index % 2 == 0).map(|c| c.component_digest());
            components.push(generated);
        }
        let role = if is_master { Role::Master } else { Role::Agent };
        Manifest { credentials, ..manifest(role, 1, components) }
    })
}

/// No credentials for 0, as on a node that keeps those it joined with; otherwise a distinct set for each
/// number.
fn credentials(keys: u8) -> Option<Arc<Credentials>> {
    let certificate = Some(format!("certificate {keys}"));
    let authorities = vec!["CA".to_owned()];
    let former_cas = Vec::new();
    let verify_keys = vec!["key".to_owned()];
    let digest = Digest::of(b"");
    let all =
        Credentials { certificate, authorities, former_cas, verify_keys, login_keys: Vec::new(), digest };
    (keys > 0).then(|| Arc::new(all.with_digest()))
}

fn an_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => any::<usize>().prop_map(Event::Succeed),
        2 => any::<usize>().prop_map(Event::Fail),
        1 => Just(Event::AgentDies),
        1 => Just(Event::Reboot),
        1 => (any::<usize>(), any::<bool>()).prop_map(|(n, failed)| Event::Crash(n, failed)),
        3 => Just(Event::ChecksPass),
        1 => (0..NAMES.len()).prop_map(Event::CheckBreaks),
        1 => a_manifest().prop_map(|manifest| Event::Manifest(Box::new(manifest))),
    ]
}

struct Scenario {
    manifest: Manifest,
    facts: NodeFacts,
    now: Timestamp,
}

impl Scenario {
    fn handle(&mut self, event: Event) {
        self.now = self.now.plus(150);
        let due = decide(&self.manifest, &self.facts, self.now).actions;
        match event {
            Event::Succeed(n) if !due.is_empty() => self.succeed(&due[n % due.len()]),
            Event::Fail(n) if !due.is_empty() => self.fail(&due[n % due.len()]),
            Event::Succeed(_) | Event::Fail(_) => {}
            Event::AgentDies => {
                self.facts.attempts.clear();
                self.facts.components.values_mut().for_each(|state| state.checks.clear());
            }
            Event::Reboot => {
                self.facts.attempts.clear();
                for state in self.facts.components.values_mut() {
                    state.checks.clear();
                    state.unit.state = UnitState::Inactive;
                }
            }
            Event::Crash(n, failed) => {
                let count = self.facts.components.len().max(1);
                if let Some(state) = self.facts.components.values_mut().nth(n % count) {
                    state.unit.state = if failed { UnitState::Failed } else { UnitState::Inactive };
                }
            }
            Event::ChecksPass => let_checks_pass(&self.manifest, &mut self.facts),
            Event::CheckBreaks(n) => {
                if let Some(state) = self.facts.components.get_mut(&name(NAMES[n])) {
                    state.checks.clear();
                }
            }
            Event::Manifest(mut next) => {
                next.generation = self.manifest.generation + 1;
                self.manifest = *next;
                self.facts.attempts.clear();
            }
        }
    }

    fn succeed(&mut self, action: &Action) {
        self.assert_safe(action);
        apply(&self.manifest, &mut self.facts, action);
        self.facts.attempts.retain(|attempt| attempt.action != *action);
        self.assert_release_complete();
    }

    fn fail(&mut self, action: &Action) {
        let count = self.facts.attempts.iter().find(|a| a.action == *action).map_or(0, |a| a.count);
        self.facts.attempts.retain(|attempt| attempt.action != *action);
        let error = Some("it failed".to_owned());
        self.facts.attempts.push(Attempt { action: action.clone(), count: count + 1, last: self.now, error });
    }

    /// Asserts that `action` is safe in the current state.
    fn assert_safe(&self, action: &Action) {
        let component =
            action.component().and_then(|n| self.manifest.components.iter().find(|c| c.name == *n));
        let state = action.component().and_then(|n| self.facts.components.get(n));
        if let (true, Some(credentials)) = (action.starts(), &self.manifest.credentials) {
            let installed = self.facts.credentials.as_ref() == Some(&credentials.digest);
            assert!(installed, "a process was started before its credentials were installed");
        }
        match (action, component, state) {
            (Action::Restart { process, .. }, Some(component), Some(state)) => {
                assert_eq!(*process, component.process_digest());
                assert_ne!(
                    state.unit.started_with.as_ref(),
                    Some(process),
                    "an unchanged process was restarted"
                );
            }
            (Action::Start { .. }, Some(component), Some(state)) => {
                assert!(!matches!(state.unit.state, UnitState::Active | UnitState::Activating));
                let phases = decide(&self.manifest, &self.facts, self.now).phases;
                for required in &component.requires {
                    assert_eq!(
                        phases[required].phase,
                        Phase::Healthy,
                        "{} started too early",
                        component.name
                    );
                }
            }
            (Action::Stop { .. }, Some(component), _) => {
                assert!(component.unit.is_none(), "stopped a unit that the manifest still contains");
            }
            (Action::Start { .. } | Action::Restart { .. }, ..) => {
                panic!("started a component that is not in the manifest or not installed")
            }
            _ => {}
        }
    }

    /// Asserts that every directory that the active release links to exists.
    fn assert_release_complete(&self) {
        let Some(active) = &self.facts.active else { return };
        let release = &self.facts.releases[active];
        assert!(release.stores.is_subset(&self.facts.stores), "a bundle of the active release is missing");
        assert!(
            release.configs.is_subset(&self.facts.configs),
            "a config tree of the active release is missing"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn node_converges_after_any_sequence_of_events(
        first in a_manifest(),
        events in proptest::collection::vec(an_event(), 0..120),
    ) {
        let mut scenario = Scenario { manifest: first, facts: NodeFacts::default(), now: NOW };
        for event in events {
            scenario.handle(event);
        }
        let Scenario { manifest, mut facts, .. } = scenario;
        let _ = converge(&manifest, &mut facts);
        let decision = decide(&manifest, &facts, NOW);
        prop_assert!(decision.actions.is_empty() && decision.wake_at.is_none(), "{:?}", decision);
        prop_assert!(decision.phases.values().all(|p| p.phase == Phase::Healthy), "{:?}", decision);
        prop_assert_eq!(decision.phases.len(), manifest.components.len());
        for component in &manifest.components {
            prop_assert!(is_installed(component, &facts));
            let unit = &facts.components[&component.name].unit;
            prop_assert_eq!(unit.state == UnitState::Active, component.unit.is_some());
            if component.unit.is_some() {
                prop_assert_eq!(unit.started_with.as_ref(), Some(&component.process_digest()));
            }
        }
        let is_current = |c: &Arc<Credentials>| facts.credentials.as_ref() == Some(&c.digest);
        prop_assert!(manifest.credentials.as_ref().is_none_or(is_current));
        let installed: BTreeSet<_> = facts.components.keys().collect();
        prop_assert_eq!(installed, manifest.components.iter().map(|c| &c.name).collect());
        prop_assert!(facts.releases.len() <= 2, "old releases are not deleted: {:?}", facts.releases.keys());
    }
}
