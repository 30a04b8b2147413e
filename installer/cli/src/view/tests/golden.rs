//! Snapshot tests of every view of the small test cluster.

use std::fmt::Write as _;

use castrum_engine::ops::SiteFailure;
use castrum_model::diagnostic::Severity;
use castrum_model::keys::{NodeCertificate, PublicKeys};
use castrum_model::names::Timestamp;
use castrum_model::preflight::{self, PreflightFailure, PreflightReport};
use castrum_planner::event::EventKind;
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{
    Action, FailureArea, FailureReason, Plan, PlanFailure, Progress, Step, StepReason,
};
use castrum_planner::record::StateChange;
use clap::ValueEnum as _;
use insta::assert_snapshot;

use super::fixtures::{NOW, blank, make_healthy, node, opts, plan_report, small};
use super::timelines::apply_events;
use crate::view::Opts;
use crate::view::condition::WaitCondition;
use crate::view::events::{EventFilter, events_ndjson, events_text};
use crate::view::explain_wait::{WaitQuery, waits_json, waits_text};
use crate::view::get::{Filter, ListKind, get_json, get_text};
use crate::view::graph::{GraphFormat, graph_text};
use crate::view::plan::{plan_json, plan_text};
use crate::view::preflight::{Preflight, preflight_json, preflight_text};
use crate::view::run_summary::{RunSummary, destroyed_text, finish_text};
use crate::view::status::{node_json, node_text, status_json, status_text};
use crate::view::style::{json_text, yaml};

const GROUPS: &[(&str, &str, u32)] =
    &[("masters", "master", 3), ("agents", "agent", 2), ("public", "public-agent", 1)];

#[test]
fn first_plan_lists_every_round() {
    let mut case = blank(GROUPS);
    case.desired.state.apply(StateChange::Reset);
    let report = plan_report(&case, forecast(&case.desired, &case.observed, NOW).unwrap());
    assert_snapshot!(plan_text(&report, &opts(100)));
    let json = plan_json(&report, None);
    assert_eq!(json["complete"], true);
    assert_eq!(json["summary"]["create"], 8);
    assert_snapshot!("a_first_plan_in_numbers", json_text(&json["summary"]));
}

#[test]
fn truncated_plan_is_called_incomplete() {
    let case = blank(GROUPS);
    let mut forecast = forecast(&case.desired, &case.observed, NOW).unwrap();
    forecast.rounds.truncate(2);
    forecast.progress = Progress::Pending;
    let report = plan_report(&case, forecast);
    let text = plan_text(&report, &opts(400));
    assert!(text.contains("Incomplete plan: ") && !text.contains("Afterwards"), "{text}");
    assert_eq!(plan_json(&report, None)["complete"], false);
}

#[test]
fn plan_lists_failures_and_remaining_waits() {
    let case = small();
    let report = plan_report(&case, forecast(&case.desired, &case.observed, NOW).unwrap());
    assert_snapshot!(plan_text(&report, &opts(100)));
}

#[test]
fn status_shows_nodes_components_and_problems() {
    let case = small();
    assert_snapshot!(status_text(&case.cluster(), "cluster.yaml", &opts(110)));
    assert_snapshot!("status_narrow", status_text(&case.cluster(), "cluster.yaml", &opts(40)));
    assert_snapshot!("status_json", json_text(&status_json(&case.cluster(), NOW)));
}

#[test]
fn status_has_the_virtual_address_of_the_ingress() {
    let mut case = small();
    case.desired.ingress_address = Some([203, 0, 113, 250].into());
    assert_eq!(status_json(&case.cluster(), NOW)["ingress_address"], "203.0.113.250");
}

#[test]
fn status_lists_the_public_addresses_of_nodes_without_a_load_balancer() {
    let mut case = small();
    for machine in case.observed.resources.values_mut().filter_map(|resource| resource.machine.as_mut()) {
        machine.public_address = Some([203, 0, 113, 7].into());
    }
    let status = status_json(&case.cluster(), NOW);
    let endpoints = status["endpoints"].as_array().unwrap();
    let roles: Vec<_> = endpoints.iter().map(|endpoint| endpoint["role"].as_str().unwrap()).collect();
    assert_eq!(roles, ["master", "master", "master", "public-agent"]);
    let text = status_text(&case.cluster(), "cluster.yaml", &opts(60));
    assert!(text.contains("203.0.113.7  80/tcp, 8080/tcp"), "{text}");
}

#[test]
fn status_of_a_cluster_without_resources_says_that_it_does_not_exist() {
    let mut case = blank(GROUPS);
    case.observed = castrum_planner::observed::Observed::default();
    case.plan = castrum_planner::planner::plan(&case.desired, &case.observed, NOW).unwrap();
    let text = status_text(&case.cluster(), "cluster.yaml", &opts(110));
    assert!(text.contains("destroyed or not created yet"), "{text}");
}

#[test]
fn explain_wait_details_each_matching_wait() {
    let case = small();
    let query = |about, run| WaitQuery { about, blueprint: "c.yaml", run };
    let all = waits_text(&case.cluster(), query(None, true), &opts(110));
    let narrow = waits_text(&case.cluster(), query(Some("public-1"), true), &opts(50));
    let none = waits_text(&case.cluster(), query(Some("agents-1"), true), &opts(110));
    assert_snapshot!(format!("{all}== public-1\n{narrow}== agents-1\n{none}"));
    assert_snapshot!("waits_json", json_text(&waits_json(&case.cluster(), query(None, true), NOW)));
    let by_component = waits_json(&case.cluster(), query(Some("edge"), true), NOW);
    assert_eq!(by_component["waits"].as_array().map(Vec::len), Some(1));
}

#[test]
fn waits_suggest_apply_when_no_run_is_active() {
    let mut case = small();
    let query = |about| WaitQuery { about, blueprint: "c.yaml", run: false };
    let waits = waits_text(&case.cluster(), query(None), &opts(110));
    let action = Action::EndReplacement { node: node("agents-1") };
    case.plan.steps = vec![Step::new(action, StepReason::MachineGone)];
    let due = waits_text(&case.cluster(), query(Some("agents-1")), &opts(110));
    assert_snapshot!(format!("{waits}== agents-1\n{due}"));
    let json = waits_json(&case.cluster(), query(None), NOW);
    let needed: Vec<_> = json["waits"].as_array().unwrap().iter().map(|wait| &wait["needs_apply"]).collect();
    assert_eq!(
        (&json["steps"], &json["run"], needed),
        (&1.into(), &false.into(), vec![&false.into(), &true.into()])
    );
}

#[test]
fn node_status_shows_components_and_checks() {
    let case = small();
    assert_snapshot!(node_text(&case.cluster(), &node("public-1"), &opts(110)).unwrap());
    assert_snapshot!("one_paused_node", node_text(&case.cluster(), &node("agents-2"), &opts(110)).unwrap());
    assert!(node_text(&case.cluster(), &node("agents-3"), &opts(110)).is_none());
    assert_eq!(node_json(&case.cluster(), &node("public-1"), &[], None, NOW).unwrap()["healthy"], false);
    assert!(node_json(&case.cluster(), &node("agents-3"), &[], None, NOW).is_none());
}

#[test]
fn get_renders_every_kind_of_list() {
    let case = small();
    let mut text = String::new();
    for subject in ListKind::value_variants().iter().copied() {
        let list = get_text(subject, &case.cluster(), &Filter::default(), &opts(120));
        let _ = write!(text, "== {subject}\n{list}");
    }
    assert_snapshot!(text);
}

#[test]
fn get_filters_by_role_group_and_site() {
    let case = small();
    let agents = Filter { role: Some(castrum_model::names::Role::Agent), ..Filter::default() };
    let nowhere = Filter { site: Some("there".parse().unwrap()), ..Filter::default() };
    let public = Filter { group: Some("public".parse().unwrap()), ..Filter::default() };
    let mut text = String::new();
    for (name, filter) in [("agents", &agents), ("public", &public), ("nowhere", &nowhere)] {
        for subject in ListKind::value_variants().iter().copied() {
            let list = get_text(subject, &case.cluster(), filter, &opts(120));
            let _ = write!(text, "== {subject} of {name}\n{list}");
        }
    }
    assert_snapshot!(text);
    assert_snapshot!("lists_yaml", yaml(&get_json(ListKind::Firewall, &case.cluster(), &public, NOW)));
}

#[test]
fn events_are_rendered_and_filtered_by_node_and_run() {
    let events = apply_events();
    assert_snapshot!(events_text(&events, &EventFilter::default(), &opts(100)));
    let of_node = EventFilter { node: Some(node("agents-1")), ..EventFilter::default() };
    assert_snapshot!("events_of_a_node", events_text(&events, &of_node, &opts(100)));
    assert_eq!(events_ndjson(&events, &EventFilter::default()).lines().count(), events.len());
    let other = EventFilter { run: Some("none".to_owned()), ..EventFilter::default() };
    assert_eq!(events_text(&events, &other, &opts(100)), "");
}

#[test]
fn graph_is_rendered_in_every_format() {
    let case = small();
    for (name, format) in [
        ("dot", GraphFormat::Dot),
        ("mermaid", GraphFormat::Mermaid),
        ("svg", GraphFormat::Svg),
        ("json", GraphFormat::Json),
    ] {
        assert_snapshot!(format!("graph_{name}"), graph_text(&case.desired, &case.stack, format));
    }
}

#[test]
fn apply_summary_shows_failures_and_next_commands() {
    let mut case = small();
    case.plan.failures.push(PlanFailure {
        subject: castrum_planner::plan::Subject::AgentUpdate { node: node("public-1") },
        reason: FailureReason::AgentRolledBack {
            node: node("public-1"),
            agent: format!("{:0<64}", "bd4b852dc9a1").parse().unwrap(),
            message: "it does not start".to_owned(),
        },
        since: Timestamp(NOW.0 - 90_000),
        area: FailureArea::Platform,
    });
    let events = apply_events();
    let finish = RunSummary {
        errors: &[],
        cluster: case.cluster(),
        events: &events,
        blueprint: "my clusters/demo.yaml",
        code: 30,
    };
    assert_snapshot!(finish_text(&finish, &opts(110)));
    case = blank(GROUPS);
    make_healthy(&mut case);
    let finish =
        RunSummary { errors: &[], cluster: case.cluster(), events: &[], blueprint: "cluster.yaml", code: 0 };
    assert_snapshot!("successful_apply_summary", finish_text(&finish, &opts(110)));
}

#[test]
fn software_summary_omits_only_a_healthy_platform() {
    let mut case = blank(GROUPS);
    make_healthy(&mut case);
    let [healthy, unhealthy] = [case, small()].map(|case| {
        let api = super::health::answers(&case, None, |_| {});
        let cluster = crate::view::ClusterView { api: &api, ..case.cluster() };
        let finish = RunSummary { cluster, errors: &[], events: &[], blueprint: "c.yaml", code: 25 };
        finish_text(&finish, &Opts { verbose: false, ..opts(0) })
    });
    assert!(healthy.contains("not installed") && healthy.contains("castrum apply -f c.yaml"), "{healthy}");
    assert!(!healthy.contains("Nodes") && !healthy.contains("destroy"), "{healthy}");
    assert!(unhealthy.contains("Nodes"), "{unhealthy}");
}

#[test]
fn journal_shows_the_causes_of_a_failed_step() {
    let mut events = apply_events();
    for event in &mut events {
        if let EventKind::StepFailed { causes, .. } = &mut event.kind {
            causes.push("no such image".to_owned());
        }
    }
    assert!(events_text(&events, &EventFilter::default(), &opts(0)).contains("  no such image\n"));
}

#[test]
fn destroy_summary_lists_what_was_not_deleted() {
    let case = small();
    let done = destroyed_text(&Plan::default(), &case.desired.name, 0, &opts(100));
    let left = destroyed_text(&small().plan, &case.desired.name, 30, &opts(100));
    assert_snapshot!("destroy_summary", format!("{done}---\n{left}"));
}

#[test]
fn colour_only_adds_escape_codes() {
    let case = small();
    let plain = status_text(&case.cluster(), "cluster.yaml", &opts(110));
    let coloured =
        status_text(&case.cluster(), "cluster.yaml", &crate::view::Opts { color: true, ..opts(110) });
    assert!(coloured.contains("\u{1b}[31m"));
    let mut stripped = coloured;
    for code in ["0", "1", "2", "31", "32", "33", "36"] {
        stripped = stripped.replace(&format!("\u{1b}[{code}m"), "");
    }
    assert_eq!(stripped, plain);
}

#[test]
fn views_render_an_empty_cluster() {
    let mut case = blank(GROUPS);
    case.desired.nodes = std::sync::Arc::default();
    case.desired.resources = std::sync::Arc::default();
    case.stack.components.clear();
    case.record.pins.components.clear();
    case.observed = castrum_planner::observed::Observed::default();
    let cluster = case.cluster();
    let mut text = status_text(&cluster, "cluster.yaml", &opts(100));
    for subject in ListKind::value_variants().iter().copied() {
        text += &get_text(subject, &cluster, &Filter::default(), &opts(100));
        assert!(get_json(subject, &cluster, &Filter::default(), NOW)["items"].is_array());
    }
    text += &finish_text(
        &RunSummary { errors: &[], cluster, events: &[], blueprint: "cluster.yaml", code: 0 },
        &opts(100),
    );
    text += &graph_text(&case.desired, &case.stack, GraphFormat::Dot);
    assert!(graph_text(&case.desired, &case.stack, GraphFormat::Svg).ends_with("</svg>\n"));
    assert!(WaitCondition::Healthy.evaluate(&case.desired, &case.cluster().health(NOW)).is_err());
    assert_snapshot!(text);
}

#[test]
fn status_warns_about_expiring_certificates() {
    let mut case = small();
    let year = 365 * 86_400_000;
    for (days, expected) in [(183, ""), (181, "expires in 181d"), (1, "expires in 1d 0h"), (0, "has expired")]
    {
        let now = Timestamp(NOW.0 - 600_000 + year - days * 86_400_000);
        let text = status_text(&case.cluster(), "cluster.yaml", &Opts { now, ..opts(110) });
        assert_eq!(text.contains("certificate"), !expected.is_empty(), "{text}");
        assert!(text.contains(expected), "{text}");
        let json = status_json(&case.cluster(), now);
        let expiry = &json["nodes"][0]["certificates"]["components"]["expiry"];
        assert_eq!(
            *expiry,
            if expected.is_empty() {
                "valid"
            } else if days > 0 {
                "expiring"
            } else {
                "expired"
            }
        );
    }

    let now = NOW.plus(9 * year + year / 2);
    let text = status_text(&case.cluster(), "cluster.yaml", &Opts { now, ..opts(110) });
    assert!(
        text.contains("a CA of the cluster expires in") && text.contains("castrum keys rotate"),
        "{text}"
    );

    case.observed.nodes.clear();
    assert!(!status_text(&case.cluster(), "cluster.yaml", &opts(110)).contains("certificate"));
    // An agent with an expired certificate cannot connect, so the expiry comes from the keyring.
    let certificate = None;
    let until = Timestamp(NOW.0 - 1);
    let ended = NodeCertificate {
        certificate,
        issued: Timestamp(0),
        expires: until,
        from_current_ca: true,
        replaces_expired: false,
        renewable: true,
    };
    let keys = PublicKeys { nodes: [(node("agents-1"), ended)].into(), ..PublicKeys::default() };
    case.desired = case.desired.with_keys(keys);
    assert_snapshot!(
        "status_with_an_expired_certificate",
        status_text(&case.cluster(), "cluster.yaml", &opts(110))
    );
}

#[test]
fn preflight_shows_the_worst_path_between_each_pair_of_sites() {
    let mut case = small();
    for (name, site) in [("agents-1", "rack"), ("public-1", "shop")] {
        let nodes = std::sync::Arc::make_mut(&mut case.desired.nodes);
        nodes.get_mut(&node(name)).unwrap().machine.site = site.parse().unwrap();
    }
    let path = |to: &str, peer: &str, state| preflight::SitePath {
        from: "rack".parse().unwrap(),
        to: to.parse().unwrap(),
        peer: node(peer),
        between_masters: false,
        state,
    };
    let reachable = |rtt_us, path| preflight::PathState::Reachable {
        rtt_us,
        mtu: Some(preflight::PathMtu { path, interface: 1500, is_black_hole: false }),
    };
    let report = PreflightReport {
        requirements_digest: case.desired.preflight_of(&case.desired.nodes[&node("agents-1")]).digest.clone(),
        at: NOW,
        attempt: 1,
        failures: Vec::new(),
        paths: vec![
            path("here", "masters-1", reachable(12_300, 1400)),
            path("here", "masters-2", reachable(20_000, 1500)),
            path("shop", "public-1", preflight::PathState::Unreachable("no response".to_owned())),
            path("removed", "removed-1", reachable(1, 1500)),
        ],
        blocks_install: false,
    };
    let heartbeat = case.observed.nodes.get_mut(&node("agents-1")).unwrap().heartbeat.as_mut().unwrap();
    std::sync::Arc::make_mut(&mut heartbeat.status).preflight = Some(report);

    let all = Preflight::new(case.cluster(), &[], None, NOW);
    let text = preflight_text(&all, &opts(100)).split_whitespace().collect::<Vec<_>>().join(" ");
    let expected = "Paths between sites FROM TO STATE MTU RTT NODE PEER \
        rack here reachable 1400 12.3 ms agents-1 masters-1 \
        rack shop unreachable unknown - agents-1 public-1 \
        here shop not measured - - - - Nodes";
    assert!(text.contains(expected), "{text}");
    assert_eq!(preflight_json(&all)["paths"].as_array().unwrap().len(), 4);
    let one = preflight_json(&Preflight::new(case.cluster(), &[], Some(&node("masters-1")), NOW));
    let expected = serde_json::json!([{
        "from": "rack", "to": "here", "state": "reachable", "node": "agents-1", "peer": "masters-1",
        "rtt_ms": 12.3, "mtu": 1400, "interface_mtu": 1500, "mtu_black_hole": false,
    }]);
    assert_eq!(one["paths"], expected);
}

#[test]
fn preflight_lists_site_and_node_failures() {
    let mut case = small();
    let failure = |subject, severity, text: &str, hint: &str| PreflightFailure {
        category: subject,
        severity,
        message: text.to_owned(),
        hint: hint.to_owned(),
        peer: None,
    };
    let port_in_use = "port 9090/tcp, which metrics needs, is in use by `python3` (pid 7)";
    let ports = failure(
        preflight::PreflightCategory::Ports,
        Severity::Error,
        port_in_use,
        "stop that process, or move it to another port",
    );
    let memory = failure(
        preflight::PreflightCategory::Memory,
        Severity::Warning,
        "it has 900 MiB of memory",
        "give the machine more memory",
    );
    for (name, failures, blocks_install) in [
        ("masters-1", vec![ports, memory.clone()], true),
        ("masters-2", vec![memory], false),
        ("agents-1", vec![], false),
    ] {
        let digest = case.desired.preflight_of(&case.desired.nodes[&node(name)]).digest.clone();
        let heartbeat = case.observed.nodes.get_mut(&node(name)).unwrap().heartbeat.as_mut().unwrap();
        let at = Timestamp(heartbeat.status.at.0 - 3_000);
        let report = PreflightReport {
            requirements_digest: digest,
            at,
            attempt: 4,
            failures,
            paths: Vec::new(),
            blocks_install,
        };
        std::sync::Arc::make_mut(&mut heartbeat.status).preflight = Some(report);
    }
    let site = SiteFailure {
        site: "here".into(),
        message: "no `/dev/kvm`".into(),
        hint: Some("load the module".into()),
    };
    assert_snapshot!(preflight_text(&Preflight::new(case.cluster(), &[site], None, NOW), &opts(100)));
    let json = preflight_json(&Preflight::new(case.cluster(), &[], Some(&node("masters-1")), NOW));
    assert_snapshot!("preflight_json", json_text(&json));
    assert!(
        !Preflight::new(case.cluster(), &[], None, NOW).is_clear()
            && Preflight::new(case.cluster(), &[], Some(&node("masters-2")), NOW).is_clear()
    );
}

#[test]
fn unmeasured_node_of_an_existing_cluster_fails_preflight_with_a_reason() {
    let mut case = blank(GROUPS);
    assert!(Preflight::new(case.cluster(), &[], None, NOW).is_clear(), "there is no cluster yet");
    make_healthy(&mut case);
    assert!(
        Preflight::new(case.cluster(), &[], None, NOW).is_clear(),
        "nodes that run components have passed preflight"
    );
    case.observed.nodes.remove(&node("agents-2"));
    case.observed.record_deletion(&case.desired.nodes[&node("public-1")].machine);
    case.observed.nodes.remove(&node("public-1"));
    for (name, text) in [("agents-2", "never reported"), ("public-1", "no machine")] {
        let name = node(name);
        assert!(!Preflight::new(case.cluster(), &[], Some(&name), NOW).is_clear());
        let json = preflight_json(&Preflight::new(case.cluster(), &[], Some(&name), NOW));
        assert!(json["nodes"][0]["unmeasured"]["message"].as_str().unwrap().contains(text), "{json:#}");
        assert!(
            preflight_text(&Preflight::new(case.cluster(), &[], Some(&name), NOW), &opts(100)).contains(text)
        );
    }
    assert!(Preflight::new(case.cluster(), &[], Some(&node("agents-1")), NOW).is_clear());
}

#[test]
fn status_shows_why_the_state_of_a_machine_is_unknown() {
    let mut case = small();
    let resource = case.observed.resources.get_mut(&case.desired.nodes[&node("agents-1")].machine).unwrap();
    resource.machine.as_mut().unwrap().power = castrum_model::resource::PowerState::Unknown;
    resource.note = Some("cannot connect to 192.0.2.1".to_owned());
    let text = status_text(&case.cluster(), "cluster.yaml", &opts(200));
    assert!(text.contains("cannot connect to 192.0.2.1"), "{text}");
}
