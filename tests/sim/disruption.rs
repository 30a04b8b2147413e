//! Proof: what must hold at every moment of a plan, told before anything is touched; each rule refuses, and all of them agree
//! with whoever tries every moment one by one.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Class, Undo};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;
use castrum_planner::change::Change;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Action, Forecast, Plan};
use castrum_planner::safety::{Proof, Rule, prove};
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::{Sketch, machine, name};
use castrum_tests::state::DesiredFixture as _;
use proptest::prelude::*;
use serde_json::json;

/// So many masters, private and public agents.
fn camp(masters: u32, agents: u32, edges: u32) -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, masters)
        .group("agents", Role::Agent, agents)
        .group("edges", Role::PublicAgent, edges)
}

/// The same cluster as `sketch` shows, to be as `cluster` says.
fn changed(sketch: &Sketch, cluster: &Cluster) -> Sketch {
    let desired = cluster.desired().with_bootstrap_nodes(sketch.desired.state.bootstrap_nodes());
    Sketch { desired, ..sketch.clone() }
}

fn foreseen(sketch: &Sketch) -> Forecast {
    forecast(&sketch.desired, &sketch.observed, sketch.now).expect("rendered")
}

fn proof(sketch: &Sketch) -> Proof {
    prove(&sketch.desired, &sketch.observed, &foreseen(sketch), &[], sketch.now)
}

/// A whole cluster whose store, or everything on whose nodes, is to be changed.
fn store_changes(masters: u32) -> Sketch {
    let cluster = camp(masters, 2, 2);
    changed(&Sketch::whole(&cluster), &cluster.clone().set("store", "quota", json!(11)))
}

fn all_change(cluster: &Cluster) -> Sketch {
    changed(&Sketch::whole(cluster), &cluster.clone().set("runtime", "level", json!(2)))
}

fn pause(sketch: &mut Sketch, node: &str) {
    let seen = sketch.observed.resources.get_mut(&machine(node)).expect("it is there");
    seen.machine.as_mut().expect("a machine").power = PowerState::Paused;
}

fn switch_off(sketch: &mut Sketch, node: &str) {
    let seen = sketch.observed.resources.get_mut(&machine(node)).expect("it is there");
    seen.machine.as_mut().expect("a machine").power = PowerState::Off;
}

fn told(proof: &Proof) -> Vec<String> {
    proof.breaches.iter().map(|breach| format!("{breach}\n  {}", breach.remedy)).collect()
}

fn noticed(proof: &Proof) -> Vec<&str> {
    proof.notices.iter().map(|notice| notice.text.as_str()).collect()
}

#[test]
fn a_master_that_is_away_leaves_none_of_three_to_be_changed() {
    let mut sketch = store_changes(3);
    assert!(proof(&sketch).holds());
    pause(&mut sketch, "masters-3");
    let refused = proof(&sketch);
    assert_eq!(
        told(&refused),
        [
            "masters-3 is away already (its machine is paused); with masters-1 taken down as well, store has 1 of 3 masters, and 2 \
          are needed\n  bring masters-3 back first, or replace it with `castrum node replace`, and apply then; `castrum status` says what is wrong"
        ]
    );
    assert_eq!((refused.breaches[0].rule, refused.breaches[0].round), (Rule::Quorum, None));
    // Of two that are away nothing is left to break.
    pause(&mut sketch, "masters-2");
    assert!(proof(&sketch).holds(), "{:#?}", proof(&sketch));
    // What of it only is ill and stands beside the store keeps others waiting, and breaks nothing.
    let mut sketch = store_changes(3);
    sketch.phase("masters-3", "gauge", Phase::Failing);
    sketch.now = sketch.now.plus(1_000_000);
    let now = sketch.now;
    for seen in sketch.observed.nodes.values_mut() {
        seen.heard.as_mut().expect("heard").at = now;
    }
    assert!(proof(&sketch).holds(), "{:#?}", proof(&sketch));
}

#[test]
fn of_five_masters_one_more_may_fail_at_every_moment() {
    let mut sketch = store_changes(5);
    assert!(noticed(&proof(&sketch)).is_empty() && proof(&sketch).holds());
    pause(&mut sketch, "masters-4");
    let refused = proof(&sketch);
    assert_eq!(refused.breaches[0].rule, Rule::OneMoreFailure);
    assert!(
        told(&refused)[0].contains(
            "masters-4 is away already (its machine is paused); with masters-1 taken down as well, store has 3 of 5 masters, and \
             bears no further failure"
        ),
        "{:#?}",
        told(&refused)
    );
}

#[test]
fn what_a_cluster_is_too_small_for_is_said_and_not_refused() {
    let said = |cluster: &Cluster| {
        let proof = proof(&all_change(cluster));
        assert!(proof.holds(), "{proof:#?}");
        noticed(&proof).join("\n")
    };
    let store = |masters| {
        let proof = proof(&store_changes(masters));
        assert!(proof.holds(), "{proof:#?}");
        noticed(&proof).join("\n")
    };
    assert_eq!(store(1), "there is a single master: its change interrupts store");
    assert_eq!(store(2), "of two masters both are needed: the change of each interrupts store");
    for masters in [3, 4] {
        assert_eq!(
            store(masters),
            "store bears no further failure while one of the masters is changed; with five masters, it would"
        );
    }
    assert_eq!(store(5), "");
    assert_eq!(
        said(&camp(3, 1, 1)),
        "edges-1 is the only public agent: nobody serves while it is changed\nthe groups agents, edges have one node each: what \
         runs only there is away while it is changed"
    );
}

#[test]
fn public_agents_are_not_changed_below_their_minimum() {
    let cluster = camp(3, 2, 3).limits(|limits| limits.public_minimum = Some(2));
    let mut sketch = all_change(&cluster);
    assert!(proof(&sketch).holds());
    pause(&mut sketch, "edges-2");
    let refused = proof(&sketch);
    assert_eq!(
        told(&refused),
        [
            "edges-2 is away already (its machine is paused); with edges-1 taken down as well, 1 public agents serve, and 2 must\n  \
          bring edges-2 back first, or replace it with `castrum node replace`, and apply then; `castrum status` says what is wrong"
        ]
    );
    let lower = cluster.limits(|limits| limits.public_minimum = Some(1)).set("runtime", "level", json!(2));
    assert!(proof(&changed(&sketch, &lower)).holds());
}

#[test]
fn whoever_serves_goes_only_when_those_that_are_to_serve_do() {
    let whole = Sketch::whole(&camp(3, 2, 2));
    let renamed = Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group("workers", Role::Agent, 2)
        .group("ways", Role::PublicAgent, 2);
    let renamed = changed(&whole, &renamed);
    assert!(
        proof(&renamed).holds(),
        "whoever leaves is seen off first, and those that are to serve do by then"
    );
    let refused = proven(&renamed, &joined(&foreseen(&renamed)));
    let rules: Vec<Rule> = refused.breaches.iter().map(|breach| breach.rule).collect();
    assert_eq!(rules, [Rule::PublicMinimum, Rule::Agents], "{:#?}", told(&refused));
    assert_eq!(
        told(&refused)[1],
        "workers-1, workers-2 are away already (its machine is not there); with agents-1, agents-2 taken down as well, no private \
         agent serves\n  remove what is to go only when workers-1, workers-2 serve: declare it as well until then, and apply"
    );
    // Fewer of them are no trouble while one serves, and none at all was asked for.
    assert!(proof(&changed(&whole, &camp(3, 1, 1))).holds());
    let none = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 3);
    assert!(proof(&changed(&whole, &none)).holds());
    // The one that stays does not serve.
    let mut ill = changed(&whole, &camp(3, 1, 1));
    ill.phase("edges-1", "edge", Phase::Failing);
    assert_eq!(
        told(&proven(&ill, &joined(&foreseen(&ill)))),
        [
            "edges-1 is away already (edge is failing there); with edges-2 taken down as well, 0 public agents serve, and 1 must\n  \
          remove what is to go only when edges-1 serves: declare it as well until then, and apply"
        ]
    );
}

#[test]
fn a_group_that_is_spread_over_zones_serves_somewhere_and_no_zone_is_emptied() {
    let cluster = camp(3, 2, 2).cloud();
    let mut sketch = all_change(&cluster);
    assert!(proof(&sketch).holds(), "{:#?}", proof(&sketch));
    pause(&mut sketch, "agents-1");
    assert_eq!(
        told(&proof(&sketch)),
        [
            "agents-1 is away already (its machine is paused); with agents-2 taken down as well, nobody of the group agents serves in \
          any of its zones\n  bring agents-1 back first, or replace it with `castrum node replace`, and apply then; `castrum status` says what is wrong"
        ]
    );
    // Batches leave more than half of the group and somebody in each zone, by themselves.
    let sketch = all_change(&camp(3, 8, 2).cloud());
    let forecast = foreseen(&sketch);
    let rounds: Vec<String> = forecast.rounds.iter().map(|round| given(round, "agents").join(" ")).collect();
    let rounds: Vec<&str> = rounds.iter().map(String::as_str).filter(|round| !round.is_empty()).collect();
    let batches = ["agents-1", "agents-2 agents-3 agents-4", "agents-5 agents-6 agents-7", "agents-8"];
    assert_eq!(rounds, batches);
    assert!(proof(&sketch).holds());
    let refused = proven(&sketch, &joined(&forecast));
    let zone = refused.breaches.iter().find(|breach| breach.rule == Rule::Zone);
    assert!(zone.is_none(), "then nobody of the group is left at all");
    assert!(refused.breaches.iter().any(|breach| breach.rule == Rule::Group), "{:#?}", told(&refused));
    // One by one they may be the last in their zone: each has to be changed some time.
    let mut one = all_change(&camp(3, 4, 2).cloud());
    pause(&mut one, "agents-1");
    assert!(proof(&one).holds(), "{:#?}", told(&proof(&one)));
}

#[test]
fn of_a_group_of_private_agents_half_go_on_serving() {
    let sketch = all_change(&camp(3, 5, 2));
    let forecast = foreseen(&sketch);
    let counts: Vec<usize> = forecast.rounds.iter().map(|round| given(round, "agents").len()).collect();
    let batch = counts.iter().position(|count| *count == 2).expect("as many as leave two, and one more");
    let merges: Vec<bool> = (0..counts.len()).map(|at| at > batch).collect();
    assert_eq!(
        told(&proven(&sketch, &merged(&forecast, &merges)))[0],
        "with agents-2, agents-3, agents-4 and 1 more taken down at once, 1 of 5 nodes of the group agents serve, and 2 must, also when \
         one more fails\n  change fewer of them at once"
    );
    // Of two with one that is dead, nobody would be left.
    let mut two = all_change(&camp(3, 2, 2));
    pause(&mut two, "agents-1");
    let fails =
        "with agents-2 taken down as well, nobody of the group agents serves\n  bring agents-1 back first";
    assert!(told(&proof(&two))[0].contains(fails), "{:#?}", told(&proof(&two)));
    let mut four = all_change(&camp(3, 4, 2));
    pause(&mut four, "agents-1");
    pause(&mut four, "agents-2");
    assert!(proof(&four).holds(), "{:#?}", told(&proof(&four)));
}

#[test]
fn no_more_agents_are_changed_at_once_than_the_limit_says() {
    let cluster = camp(3, 8, 2).limits(|limits| limits.agents_at_once = 3);
    let sketch = all_change(&cluster);
    assert!(proof(&sketch).holds());
    let refused = proven(&sketch, &joined(&foreseen(&sketch)));
    let batch = refused.breaches.iter().find(|breach| breach.rule == Rule::Batch).expect("refused");
    assert_eq!(
        batch.to_string(),
        "with agents-1, agents-2, agents-3 and 7 more taken down at once, 10 agents are changed, and `rollout.maxUnavailable` is 3"
    );
    let masters = refused.breaches.iter().find(|breach| breach.rule == Rule::Quorum);
    assert!(masters.is_none(), "the store is not changed");
}

#[test]
fn masters_that_would_go_together_are_refused_whoever_planned_it() {
    let sketch = store_changes(3);
    let refused = proven(&sketch, &joined(&foreseen(&sketch)));
    assert_eq!(
        told(&refused),
        [
            "with masters-1, masters-2, masters-3 taken down at once, store has 0 of 3 masters, and 2 are needed\n  change one after \
          the other"
        ]
    );
    assert_eq!(refused.breaches[0].round, Some(1));
}

#[test]
fn what_only_brings_up_is_never_refused() {
    let cluster = camp(3, 2, 2);
    assert!(proof(&Sketch::empty(&cluster)).holds(), "a first install");
    let whole = Sketch::whole(&cluster);
    for nodes in [
        &["masters-1"][..],
        &["masters-1", "masters-2", "masters-3"],
        &["agents-1", "agents-2", "edges-1", "edges-2"],
    ] {
        let mut sketch = whole.clone();
        for node in nodes {
            switch_off(&mut sketch, node);
        }
        let forecast = foreseen(&sketch);
        assert!(!forecast.rounds[0].steps.is_empty() && proof(&sketch).holds(), "{:#?}", proof(&sketch));
    }
    let mut gone = whole.clone();
    for node in ["agents-1", "edges-2"] {
        gone.observed.gone(&machine(node));
        gone.observed.nodes.remove(&name(node));
    }
    assert!(proof(&gone).holds());
    // What is off is brought up first, and what is changed afterwards finds it serving.
    let mut sketch = store_changes(3);
    switch_off(&mut sketch, "masters-2");
    assert!(proof(&sketch).holds(), "{:#?}", told(&proof(&sketch)));
    // A change that may mend it goes to the one that is ill.
    let mut sketch = store_changes(3);
    sketch.phase("masters-2", "store", Phase::Failing);
    assert!(proof(&sketch).holds(), "{:#?}", told(&proof(&sketch)));
}

#[test]
fn what_is_taken_up_while_it_runs_takes_nothing_down() {
    let mut sketch = store_changes(3);
    pause(&mut sketch, "masters-3");
    let store: ComponentName = "store".parse().expect("a name");
    let change = |class| Change {
        component: store.clone(),
        nodes: BTreeMap::new(),
        class,
        undo: Undo::Reversible,
        differences: Vec::new(),
    };
    let holds = |class| {
        prove(&sketch.desired, &sketch.observed, &foreseen(&sketch), &[change(class)], sketch.now).holds()
    };
    assert!(holds(Class::Live) && holds(Class::Reload) && !holds(Class::Restart));
}

fn proven(sketch: &Sketch, forecast: &Forecast) -> Proof {
    prove(&sketch.desired, &sketch.observed, forecast, &[], sketch.now)
}

/// The same with all rounds at once.
fn joined(forecast: &Forecast) -> Forecast {
    let steps = forecast.rounds.iter().flat_map(|round| round.steps.clone()).collect();
    Forecast { rounds: vec![Plan { steps, ..Plan::default() }], ..forecast.clone() }
}

/// The nodes of a group that a round gives a manifest.
fn given(round: &Plan, group: &str) -> Vec<String> {
    let nodes = round.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest.node.to_string()),
        _ => None,
    });
    nodes.filter(|node| node.starts_with(group)).collect()
}

/// What of the world matters here, in the plainest way: by node, what it holds and whether that serves.
#[derive(Clone)]
struct Plain {
    nodes: BTreeMap<NodeName, BTreeMap<ComponentName, (String, bool)>>,
}

/// What an enumeration finds, without words.
type Found = BTreeSet<(Rule, String)>;

impl Plain {
    fn of(sketch: &Sketch) -> Self {
        let silence = u64::from(sketch.desired.limits.silence_seconds) * 1000;
        let node = |(name, node): (&NodeName, &castrum_planner::desired::DesiredNode)| {
            let machine = sketch.observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
            let runs =
                machine.is_none_or(|machine| matches!(machine.power, PowerState::On | PowerState::Unknown));
            let heard = sketch.observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
            let near = heard.is_some_and(|heard| heard.at.plus(silence) > sketch.now) && runs;
            let serves = |phase| near && matches!(phase, Phase::Healthy | Phase::Settling);
            let held = heard.into_iter().flat_map(|heard| &heard.status.components);
            let held =
                held.map(|(c, status)| (c.clone(), (status.applied.to_string(), serves(status.phase))));
            (name.clone(), held.collect())
        };
        Self { nodes: sketch.desired.nodes.iter().map(node).collect() }
    }

    fn serves(&self, node: &NodeName) -> bool {
        !self.nodes[node].is_empty() && self.nodes[node].values().all(|(_, serves)| *serves)
    }

    fn without(&self, away: &[(NodeName, BTreeSet<ComponentName>)]) -> Self {
        let mut left = self.clone();
        for (node, interrupted) in away {
            for (name, (_, serves)) in left.nodes.get_mut(node).expect("known") {
                *serves &= !interrupted.contains(name);
            }
        }
        left
    }
}

fn stands_on(sketch: &Sketch, name: &ComponentName, below: &ComponentName) -> bool {
    let requires = sketch.desired.renderer.requires(name);
    name == below || requires.iter().any(|required| stands_on(sketch, required, below))
}

/// Whom a round changes, with what of it is interrupted.
fn hand(sketch: &Sketch, world: &Plain, round: &Plan) -> Vec<(NodeName, BTreeSet<ComponentName>)> {
    let publishes = round.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest),
        _ => None,
    });
    let hand = publishes.map(|manifest| {
        let held = &world.nodes[&manifest.node];
        let differs = |c: &&castrum_model::manifest::ComponentManifest| {
            held.get(&c.name).is_some_and(|(applied, _)| *applied != c.digest.to_string())
        };
        let components = manifest.components.iter().map(AsRef::as_ref);
        let differing: Vec<_> = components.filter(differs).map(|c| c.name.clone()).collect();
        let interrupted =
            held.keys().filter(|name| differing.iter().any(|below| stands_on(sketch, name, below)));
        (manifest.node.clone(), interrupted.cloned().collect::<BTreeSet<_>>())
    });
    hand.filter(|(_, interrupted)| !interrupted.is_empty()).collect()
}

fn nodes(sketch: &Sketch, role: Role) -> Vec<NodeName> {
    sketch.desired.nodes.iter().filter(|(_, node)| node.role == role).map(|(name, _)| name.clone()).collect()
}

/// Whether the masters have a majority of a component, and whether they would after the failure of any one.
fn quorum(world: &Plain, masters: &[NodeName], name: &ComponentName) -> (bool, bool) {
    let has = |node: &NodeName| world.nodes[node].get(name).is_some_and(|(_, serves)| *serves);
    let majority = |failed: Option<&NodeName>| {
        masters.iter().filter(|node| Some(*node) != failed && has(node)).count() * 2 > masters.len()
    };
    (majority(None), masters.iter().all(|failed| majority(Some(failed))))
}

/// What breaks in one moment that could be kept: a cluster of which only one node is taken away keeps it.
fn broken(sketch: &Sketch, world: &Plain, away: &[(NodeName, BTreeSet<ComponentName>)]) -> Found {
    let (left, mut found) = (world.without(away), Found::new());
    let masters = nodes(sketch, Role::Master);
    let store: ComponentName = "store".parse().expect("a name");
    let (before, after) = (quorum(world, &masters, &store), quorum(&left, &masters, &store));
    let best = |needs_more: usize| masters.len().saturating_sub(1 + needs_more) * 2 > masters.len();
    if before.0 && !after.0 && best(0) {
        found.insert((Rule::Quorum, store.to_string()));
    } else if before.1 && after.0 && !after.1 && best(1) {
        found.insert((Rule::OneMoreFailure, store.to_string()));
    }
    let public = nodes(sketch, Role::PublicAgent);
    let serving = |world: &Plain, of: &[NodeName]| of.iter().filter(|node| world.serves(node)).count();
    let least = sketch.desired.limits.public_least(public.len()).max(1);
    let (before, after) = (serving(world, &public), serving(&left, &public));
    // While several are away, one more may fail.
    if public.len() > 1 && after < before && after < least + usize::from(before - after > 1) {
        found.insert((Rule::PublicMinimum, String::new()));
    }
    for (group, zones) in parts(sketch) {
        let all: Vec<NodeName> = zones.values().flatten().cloned().collect();
        let private = sketch.desired.nodes[&all[0]].role == Role::Agent;
        if all.len() == 1 || !(private || zones.len() > 1) {
            continue;
        }
        if serving(world, &all) > 0 && serving(&left, &all) == 0 {
            found.insert((Rule::Group, group.clone()));
            continue;
        }
        let (before, after) = (serving(world, &all), serving(&left, &all));
        if private && before - after > 1 && after <= all.len() / 2 {
            found.insert((Rule::Half, group.clone()));
        }
        for (zone, nodes) in &zones {
            if serving(world, nodes) > 1 && serving(&left, nodes) == 0 {
                found.insert((Rule::Zone, format!("{group} {zone}")));
            }
        }
    }
    let agents = away.iter().filter(|(node, _)| sketch.desired.nodes[node].role != Role::Master).count();
    if agents > sketch.desired.limits.agents_at_once as usize {
        found.insert((Rule::Batch, String::new()));
    }
    found
}

/// By group of agents and zone, the nodes.
fn parts(sketch: &Sketch) -> BTreeMap<String, BTreeMap<String, Vec<NodeName>>> {
    let mut parts: BTreeMap<String, BTreeMap<String, Vec<NodeName>>> = BTreeMap::new();
    for (name, node) in sketch.desired.nodes.iter().filter(|(_, node)| node.role != Role::Master) {
        let zone = sketch.desired.zone_of(node).unwrap_or_default().to_owned();
        parts.entry(node.group.to_string()).or_default().entry(zone).or_default().push(name.clone());
    }
    parts
}

/// Every subset of what each round changes, one by one.
fn enumerated(sketch: &Sketch, forecast: &Forecast) -> Found {
    let (mut world, mut found) = (Plain::of(sketch), Found::new());
    for round in &forecast.rounds {
        let hand = hand(sketch, &world, round);
        let mut at_once = Found::new();
        for chosen in 0..1_u32 << hand.len() {
            let away: Vec<_> = hand
                .iter()
                .enumerate()
                .filter(|(at, _)| chosen >> at & 1 == 1)
                .map(|(_, one)| one.clone())
                .collect();
            at_once.extend(broken(sketch, &world, &away));
        }
        found.extend(worst(&at_once));
        for step in &round.steps {
            if let Action::Publish { manifest, .. } = &step.action {
                let whole =
                    manifest.components.iter().map(|c| (c.name.clone(), (c.digest.to_string(), true)));
                world.nodes.insert(manifest.node.clone(), whole.collect());
            }
        }
    }
    found
}

/// Of what breaks in one round, what is not merely on the way to worse.
fn worst(found: &Found) -> Found {
    let worse = |(rule, about): &(Rule, String)| match rule {
        Rule::OneMoreFailure => found.contains(&(Rule::Quorum, about.clone())),
        Rule::Half => found.contains(&(Rule::Group, about.clone())),
        Rule::Zone => found.contains(&(Rule::Group, about.split(' ').next().unwrap_or_default().to_owned())),
        _ => false,
    };
    found.iter().filter(|one| !worse(one)).cloned().collect()
}

#[derive(Debug, Clone)]
enum Harm {
    Paused(usize),
    Silent(usize),
    Ill(usize, usize),
}

fn a_harm() -> impl Strategy<Value = Harm> {
    let n = any::<usize>;
    prop_oneof![
        n().prop_map(Harm::Paused),
        n().prop_map(Harm::Silent),
        (n(), n()).prop_map(|(node, component)| Harm::Ill(node, component)),
    ]
}

fn harm(sketch: &mut Sketch, harm: &Harm) {
    let (Harm::Paused(n) | Harm::Silent(n) | Harm::Ill(n, _)) = harm;
    let node = sketch.nodes()[n % sketch.desired.nodes.len()].clone();
    match harm {
        Harm::Paused(_) => pause(sketch, node.as_str()),
        Harm::Silent(_) => {
            let at = Timestamp(sketch.now.0 - 100_000);
            sketch.observed.nodes.get_mut(&node).expect("known").heard.as_mut().expect("heard").at = at;
        }
        Harm::Ill(_, c) => {
            let carried = &sketch.desired.carried[&sketch.desired.nodes[&node].role];
            let component = carried[c % carried.len()].to_string();
            sketch.phase(node.as_str(), &component, Phase::Failing);
        }
    }
}

/// The same forecast with some rounds at once, as nobody would plan it.
fn merged(forecast: &Forecast, merges: &[bool]) -> Forecast {
    let mut rounds: Vec<Plan> = Vec::new();
    for (at, round) in forecast.rounds.iter().enumerate() {
        match rounds.last_mut().filter(|_| merges.get(at).copied().unwrap_or_default()) {
            Some(last) => last.steps.extend(round.steps.clone()),
            None => rounds.push(Plan { steps: round.steps.clone(), ..Plan::default() }),
        }
    }
    Forecast { rounds, ..forecast.clone() }
}

fn worlds(masters: u32, cloud: bool) -> Sketch {
    let cluster =
        camp(masters, 4, 3).limits(|limits| (limits.agents_at_once, limits.canary_seconds) = (2, 0));
    let cluster = if cloud { cluster.cloud() } else { cluster };
    let next = cluster.clone().set("store", "quota", json!(11)).set("runtime", "level", json!(2));
    changed(&Sketch::whole(&cluster), &next)
}

thread_local! {
    static WORLDS: Vec<Sketch> = [(1, false), (3, false), (3, true), (4, true), (5, false)].map(|(m, cloud)| worlds(m, cloud)).into();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_proof_finds_what_trying_every_moment_finds(
        world in 0..5_usize,
        harms in proptest::collection::vec(a_harm(), 0..4),
        merges in proptest::collection::vec(any::<bool>(), 0..8),
    ) {
        let mut sketch = WORLDS.with(|worlds| worlds[world].clone());
        for one in &harms {
            harm(&mut sketch, one);
        }
        let planned = foreseen(&sketch);
        for forecast in [merged(&planned, &[]), merged(&planned, &merges)] {
            let proof = proven(&sketch, &forecast);
            let found: Found = proof.breaches.iter().map(|breach| (breach.rule, String::new())).collect();
            let tried: Found = enumerated(&sketch, &forecast).into_iter().map(|(rule, _)| (rule, String::new())).collect();
            prop_assert_eq!(found, tried, "{:#?}", told(&proof));
        }
    }
}
