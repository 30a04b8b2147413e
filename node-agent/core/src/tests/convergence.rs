//! Property tests: a node converges after any random sequence of manifests and faults.

use castrum_model::keys::Credentials;
use proptest::prelude::*;

use super::*;

/// Whether what the links of a component lead to is there.
fn is_laid_down(component: &ComponentManifest, facts: &NodeFacts) -> bool {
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
    /// The agent dies; all it had in memory is gone.
    AgentDies,
    /// The machine reboots.
    Reboot,
    /// A process ends: badly, or not.
    Crash(usize, bool),
    /// The checks of all running processes pass.
    ChecksPass,
    /// The check of one component does not hold any more.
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
            let mut made = component(NAMES[index], wave, &requires, version);
            match kind {
                0 => made.unit = None,
                1 => made.bundle = None,
                2 | 3 => {
                    if kind == 3 {
                        made.unit = None;
                    }
                    made.membership = Some(membership(0));
                }
                _ => {}
            }
            // Every other one reads them.
            made.credentials =
                credentials.as_ref().filter(|_| index % 2 == 0).map(|c| c.read_by_components());
            components.push(made);
        }
        let role = if is_master { Role::Master } else { Role::Agent };
        Manifest { credentials, ..manifest(role, 1, components) }
    })
}

/// None, as long as a node goes on with what it joined with, or one of two.
fn credentials(keys: u8) -> Option<Arc<Credentials>> {
    let certificate = Some(format!("certificate {keys}"));
    let (authorities, former, verify_keys) = (vec!["CA".to_owned()], Vec::new(), vec!["key".to_owned()]);
    let digest = Digest::of(b"");
    let all = Credentials { certificate, authorities, former, verify_keys, logins: Vec::new(), digest };
    (keys > 0).then(|| Arc::new(all.sealed()))
}

fn an_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        8 => any::<usize>().prop_map(Event::Succeed),
        2 => any::<usize>().prop_map(Event::Fail),
        1 => Just(Event::AgentDies),
        1 => Just(Event::Reboot),
        1 => (any::<usize>(), any::<bool>()).prop_map(|(n, badly)| Event::Crash(n, badly)),
        3 => Just(Event::ChecksPass),
        1 => (0..NAMES.len()).prop_map(Event::CheckBreaks),
        1 => a_manifest().prop_map(|manifest| Event::Manifest(Box::new(manifest))),
    ]
}

struct Life {
    manifest: Manifest,
    facts: NodeFacts,
    now: Timestamp,
}

impl Life {
    fn happens(&mut self, event: Event) {
        self.now = self.now.plus(150);
        let due = decide(&self.manifest, &self.facts, self.now).actions;
        match event {
            Event::Succeed(n) if !due.is_empty() => self.succeed(&due[n % due.len()]),
            Event::Fail(n) if !due.is_empty() => self.fail(&due[n % due.len()]),
            Event::Succeed(_) | Event::Fail(_) => {}
            Event::AgentDies => {
                self.facts.attempts.clear();
                self.facts.components.values_mut().for_each(|held| held.checks.clear());
            }
            Event::Reboot => {
                self.facts.attempts.clear();
                for held in self.facts.components.values_mut() {
                    held.checks.clear();
                    held.unit.state = UnitState::Inactive;
                }
            }
            Event::Crash(n, badly) => {
                let count = self.facts.components.len().max(1);
                if let Some(held) = self.facts.components.values_mut().nth(n % count) {
                    held.unit.state = if badly { UnitState::Failed } else { UnitState::Inactive };
                }
            }
            Event::ChecksPass => let_checks_pass(&self.manifest, &mut self.facts),
            Event::CheckBreaks(n) => {
                if let Some(held) = self.facts.components.get_mut(&name(NAMES[n])) {
                    held.checks.clear();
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
        self.judge(action);
        apply(&self.manifest, &mut self.facts, action);
        self.facts.attempts.retain(|attempt| attempt.action != *action);
        self.is_whole();
    }

    fn fail(&mut self, action: &Action) {
        let count = self.facts.attempts.iter().find(|a| a.action == *action).map_or(0, |a| a.count);
        self.facts.attempts.retain(|attempt| attempt.action != *action);
        let error = Some("it failed".to_owned());
        self.facts.attempts.push(Attempt { action: action.clone(), count: count + 1, last: self.now, error });
    }

    /// What must never be asked for.
    fn judge(&self, action: &Action) {
        let component =
            action.component().and_then(|n| self.manifest.components.iter().find(|c| c.name == *n));
        let held = action.component().and_then(|n| self.facts.components.get(n));
        if let (true, Some(credentials)) = (action.starts(), &self.manifest.credentials) {
            let laid_down = self.facts.credentials.as_ref() == Some(&credentials.digest);
            assert!(laid_down, "a process was started before the credentials that it reads were there");
        }
        match (action, component, held) {
            (Action::Restart { process, .. }, Some(component), Some(held)) => {
                assert_eq!(*process, component.process_digest());
                assert_ne!(
                    held.unit.started_with.as_ref(),
                    Some(process),
                    "an unchanged process was restarted"
                );
            }
            (Action::Start { .. }, Some(component), Some(held)) => {
                assert!(!matches!(held.unit.state, UnitState::Active | UnitState::Activating));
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
            (Action::Join { .. }, Some(component), Some(held))
                if component.unit.is_none() && held.settled.is_none() =>
            {
                let phases = decide(&self.manifest, &self.facts, self.now).phases;
                for required in &component.requires {
                    assert_eq!(phases[required].phase, Phase::Healthy, "{} joined too early", component.name);
                }
            }
            (Action::Stop { .. }, Some(component), _) => {
                assert!(component.unit.is_none(), "stopped what belongs here");
            }
            (Action::Start { .. } | Action::Restart { .. }, ..) => {
                panic!("started what does not belong here")
            }
            _ => {}
        }
    }

    /// Whatever the active set refers to is there.
    fn is_whole(&self) {
        let Some(active) = &self.facts.active else { return };
        let set = &self.facts.sets[active];
        assert!(set.stores.is_subset(&self.facts.stores), "a store of the active set is missing");
        assert!(set.configs.is_subset(&self.facts.configs), "a config tree of the active set is missing");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_life_ends_converged(
        first in a_manifest(),
        events in proptest::collection::vec(an_event(), 0..120),
    ) {
        let mut life = Life { manifest: first, facts: NodeFacts::default(), now: NOW };
        for event in events {
            life.happens(event);
        }
        let Life { manifest, mut facts, .. } = life;
        let _ = converge(&manifest, &mut facts);
        let decision = decide(&manifest, &facts, NOW);
        prop_assert!(decision.actions.is_empty() && decision.wake_at.is_none(), "{:?}", decision);
        prop_assert!(decision.phases.values().all(|p| p.phase == Phase::Healthy), "{:?}", decision);
        prop_assert_eq!(decision.phases.len(), manifest.components.len());
        for component in &manifest.components {
            prop_assert!(is_laid_down(component, &facts));
            let unit = &facts.components[&component.name].unit;
            prop_assert_eq!(unit.state == UnitState::Active, component.unit.is_some());
            if component.unit.is_some() {
                prop_assert_eq!(unit.started_with.as_ref(), Some(&component.process_digest()));
            }
        }
        let laid_down = |c: &Arc<Credentials>| facts.credentials.as_ref() == Some(&c.digest);
        prop_assert!(manifest.credentials.as_ref().is_none_or(laid_down));
        let carried: BTreeSet<_> = facts.components.keys().collect();
        prop_assert_eq!(carried, manifest.components.iter().map(|c| &c.name).collect());
        prop_assert!(facts.sets.len() <= 2, "sets pile up: {:?}", facts.sets.keys());
    }
}
