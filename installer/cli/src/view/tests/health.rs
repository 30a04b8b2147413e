//! `status`, `wait-for` and the summary of a run agree on what the Kubernetes API reports.

use castrum_planner::health::{KubernetesNode, ObservedApi};
use castrum_planner::plan::Plan;
use castrum_planner::software::{ObservedRelease, ReleaseInfo, ScaledDown};

use super::fixtures::{Case, NOW, blank, make_healthy, opts};
use crate::view::ClusterView;
use crate::view::condition::WaitCondition;
use crate::view::run_summary::{RunSummary, finish_text};
use crate::view::status::{status_json, status_text};

/// An API with the release `db`, and with a Ready Node for every node before `edit`.
pub(super) fn answers(
    case: &Case,
    observed: Option<ObservedRelease>,
    edit: impl FnOnce(&mut KubernetesNode),
) -> ObservedApi {
    let nodes =
        case.desired.nodes.keys().map(|name| KubernetesNode { name: name.to_string(), faults: Vec::new() });
    let mut nodes: Vec<_> = nodes.collect();
    edit(&mut nodes[0]);
    let release =
        ReleaseInfo { name: "db".to_owned(), source: Some("castrum/postgresql".to_owned()), observed };
    ObservedApi::Answered { nodes, releases: vec![release], refusals: Vec::new() }
}

#[test]
fn every_view_reports_a_problem_in_the_same_layer() {
    let mut case = blank(&[("masters", "master", 1)]);
    make_healthy(&mut case);
    case.plan = Plan::default();
    let with_node = |edit: fn(&mut KubernetesNode)| answers(&case, Some(ObservedRelease::default()), edit);
    let scaled = ObservedRelease { scaled_down: vec![ScaledDown::default()], ..ObservedRelease::default() };

    for (api, problem) in [
        (with_node(|_| {}), None),
        (with_node(|node| node.name = "other".into()), Some(("nodes", "not-registered"))),
        (
            with_node(|node| node.faults.push(("NotReady".into(), "no CNI".into()))),
            Some(("nodes", "condition")),
        ),
        (ObservedApi::Failed("refused".to_owned()), Some(("platform", "api-unavailable"))),
        (answers(&case, None, |_| {}), Some(("releases", "not-installed"))),
        (answers(&case, Some(scaled), |_| {}), Some(("releases", "scaled-down"))),
    ] {
        let cluster = ClusterView { api: &api, ..case.cluster() };
        let json = &status_json(&cluster, NOW)["health"];
        let text = status_text(&cluster, "cluster.yaml", &opts(0));
        let summary =
            finish_text(&RunSummary { cluster, errors: &[], events: &[], blueprint: "c", code: 0 }, &opts(0));
        let is_met = |text: &str| {
            text.parse::<WaitCondition>().unwrap().evaluate(&case.desired, &cluster.health(NOW)).is_ok()
        };

        let verdicts = [
            json["healthy"] == true,
            text.contains("up to date"),
            summary.contains("and everything is healthy"),
            is_met("healthy"),
        ];
        assert_eq!(verdicts, [problem.is_none(); 4], "{text}");
        let Some((layer, kind)) = problem else { continue };
        assert_eq!(json[layer]["problems"][0]["kind"], kind);
        assert!(text.contains(&format!("{layer}: not healthy")), "{text}");
        assert_eq!(json["releases"]["state"] == "unknown", layer == "platform");
        assert_eq!([is_met("platform"), is_met("release/db")], [layer == "releases", layer == "nodes"]);
    }
}
