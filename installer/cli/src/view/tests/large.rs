//! Ten thousand nodes: every view stays short.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_model::manifest::{MANIFEST_FORMAT, Manifest};
use castrum_model::names::{Digest, Timestamp};
use castrum_planner::plan::{
    Action, Blocked, Forecast, Plan, Progress, Step, StepId, StepReason, WaitReason,
};
use castrum_planner::planner::plan;
use clap::ValueEnum as _;

use super::fixtures::{Case, NOW, blank, make_healthy, node, opts, plan_report};
use crate::view::condition::WaitCondition;
use crate::view::explain_wait::{WaitQuery, waits_text};
use crate::view::get::{Filter, ListKind, get_text};
use crate::view::graph::{GraphFormat, graph_text};
use crate::view::plan::{plan_json, plan_text};
use crate::view::run_summary::{RunSummary, finish_text};
use crate::view::status::{status_json, status_text};

const AGENTS: u32 = 9_990;

fn large() -> Case {
    blank(&[("masters", "master", 5), ("agents", "agent", AGENTS), ("public", "public-agent", 5)])
}

fn publications(case: &Case) -> Vec<Step> {
    let step = |number: u32| {
        let name = node(&format!("agents-{number}"));
        let manifest = Manifest {
            format_version: MANIFEST_FORMAT,
            cluster: case.desired.cluster.clone(),
            cluster_name: case.desired.name.clone(),
            role: castrum_model::names::Role::Agent,
            generation: 1,
            content: Digest::of(b"x"),
            agent: case.desired.agents[&case.desired.architecture].clone(),
            masters: Vec::new(),
            preflight: None,
            incarnation: None,
            failed_peers: std::collections::BTreeSet::new(),
            authorized_keys: Vec::new(),
            certificate_lifetime: None,
            other_agents: Vec::new(),
            hooks: None,
            bake: None,
            member_operations: std::collections::BTreeMap::new(),
            batch_rollback: std::collections::BTreeMap::new(),
            prefetch: std::collections::BTreeMap::new(),
            availability: castrum_model::availability::Availability::Active,
            credentials: None,
            components: Vec::new(),
            node: name.clone(),
        };
        let action = Action::Publish { manifest: Arc::new(manifest), content: Digest::of(b"x") };
        Step {
            id: StepId::Publish { node: name, generation: 1 },
            action,
            reason: StepReason::ComponentsChanged,
            warning: None,
        }
    };
    (1..=AGENTS).map(step).collect()
}

fn waits() -> Vec<Blocked> {
    let engine = super::fixtures::component("engine");
    let wait = |number: u32| Blocked {
        subject: castrum_planner::plan::Subject::Component {
            component: engine.clone(),
            node: node(&format!("agents-{number}")),
        },
        waits_for: WaitReason::Checks { component: engine.clone() },
        condition: castrum_planner::plan::Condition::Agent { reconnect: false },
        since: Timestamp(NOW.0 - u64::from(number)),
        last_seen: format!("engine starting for the {number}th time"),
        node: Some(node(&format!("agents-{number}"))),
        stalled: false,
    };
    (1..=AGENTS).map(wait).collect()
}

#[test]
fn plan_for_ten_thousand_nodes_fits_in_few_lines() {
    let case = large();
    let first = plan(&case.desired, &case.observed, NOW).unwrap();
    let second = Plan { steps: publications(&case), blocked: waits(), ..Plan::default() };
    let forecast = Forecast {
        classes: BTreeMap::new(),
        rounds: vec![first, second.clone(), Plan { steps: Vec::new(), ..second }],
        progress: Progress::Pending,
    };
    let report = plan_report(&case, forecast);
    let text = plan_text(&report, &opts(100));
    assert!(text.lines().count() < 40, "{text}");
    assert!(text.contains("reconfigure agents-1..agents-9990 (9990 nodes)"), "{text}");
    assert!(
        text.contains("engine instances on agents-1..agents-9990 wait for their checks to pass"),
        "{text}"
    );
    plan_json(&report, None);
}

#[test]
fn status_of_ten_thousand_nodes_fits_in_few_lines() {
    let mut case = large();
    make_healthy(&mut case);
    let healthy = status_text(&case.cluster(), "cluster.yaml", &opts(120));
    assert!(healthy.lines().count() < 25, "{healthy}");
    assert!(healthy.contains("9990 nodes healthy"), "{healthy}");
    for number in 1..=500 {
        case.observed.nodes.remove(&node(&format!("agents-{number}")));
    }
    case.plan.blocked = waits();
    let unhealthy = status_text(&case.cluster(), "cluster.yaml", &opts(120));
    assert!(
        unhealthy.lines().count() < 75 && unhealthy.contains("460 more that are not healthy"),
        "{unhealthy}"
    );
    let each =
        waits_text(&case.cluster(), WaitQuery { about: None, blueprint: "c.yaml", run: true }, &opts(100));
    assert!(each.lines().count() < 250 && each.contains("more waits; `castrum run waits NODE`"), "{each}");
    let finish =
        RunSummary { errors: &[], cluster: case.cluster(), events: &[], blueprint: "cluster.yaml", code: 30 };
    let end = finish_text(&finish, &opts(120));
    assert!(end.lines().count() < 95, "{end}");
    status_json(&case.cluster(), NOW);
}

#[test]
fn lists_graphs_and_conditions_handle_ten_thousand_nodes() {
    let mut case = large();
    make_healthy(&mut case);
    let cluster = case.cluster();
    for subject in ListKind::value_variants().iter().copied() {
        let text = get_text(subject, &cluster, &Filter::default(), &opts(120));
        let expected = match subject {
            ListKind::Nodes => 10_001,
            ListKind::Checks => 1 + 5 * 4 + 9_990 * 2 + 5 * 3,
            ListKind::Resources => 10_003,
            _ => text.lines().count().min(60),
        };
        assert_eq!(text.lines().count(), expected, "{subject}");
    }
    let svg = graph_text(&case.desired, &case.stack, GraphFormat::Svg);
    assert!(svg.len() < 20_000);
    assert!(WaitCondition::Healthy.evaluate(&case.desired, &case.cluster().health(NOW)).is_ok());
}
