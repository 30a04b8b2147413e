//! Keys over the life of a cluster: certificates are signed anew before they end, keys are rotated while everything runs,
//! and nothing of it depends on who dies on the way.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::keys::{Keys, NodeKeys, Stage};
use castrum_model::names::{Role, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::plan::{Gate as WaitsFor, Progress};
use castrum_provider_sim::{Faults, Happened, Happening, Settings};
use castrum_tests::assertions::{assert_masters_one_at_a_time, assert_whole};
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::{Sketch, name};
use castrum_tests::harness::{Rig, on_sim};
use castrum_tests::interceptor::{Gate, Moment};
use castrum_tests::keyring::begin_rotation;
use castrum_tests::stack::reading;

const YEAR: u64 = 365 * 24 * 3600 * 1000;

/// Three masters and four agents.
fn camp() -> Cluster {
    Cluster::new(reading()).group("masters", Role::Master, 3).group("agents", Role::Agent, 4)
}

/// A cluster that runs, in which every node has used up so many hundredths of its certificate's life.
async fn made(used: u64) -> Rig {
    made_of(camp(), used).await
}

async fn made_of(cluster: Cluster, used: u64) -> Rig {
    let rig = Rig::new(cluster, Settings::instant());
    let (outcome, _) = rig.apply().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let issued = Timestamp(rig.world.now().0 - YEAR / 100 * used);
    let nodes = rig.desired().nodes.keys().cloned().collect::<Vec<_>>();
    let known = NodeKeys {
        certificate: None,
        issued,
        until: issued.plus(YEAR),
        current: true,
        after_end: false,
        renewable: true,
    };
    rig.project.change_keys(|keys| {
        keys.authorities = vec!["CA 1".to_owned()];
        keys.verify_keys = vec!["key 1".to_owned()];
        keys.logins = vec!["login 1".to_owned()];
        keys.nodes = nodes.into_iter().map(|node| (node, known.clone())).collect();
    });
    rig.world.record();
    rig
}

/// How often each component was started anew.
fn restarts(happenings: &[Happening]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for happening in happenings {
        if let Happened::Started(component) = &happening.what {
            *counts.entry(component.to_string()).or_default() += 1;
        }
    }
    counts
}

fn assert_ended(rig: &Rig) {
    let keys = rig.project.keys();
    assert_eq!((keys.stage, &keys.authorities[..]), (Stage::Steady, &["CA 2".to_owned()][..]));
    assert_eq!(keys.logins, ["login 2"]);
    for node in keys.nodes.keys() {
        assert_eq!(keys.credentials(node).expect("credentials").logins, ["login 2"], "{node}");
    }
    let by = |known: &NodeKeys| known.certificate.as_ref().is_some_and(|pem| pem.contains("by CA 2"));
    assert!(keys.nodes.values().all(by), "{keys:#?}");
    assert_whole(rig);
}

#[test]
fn certificates_that_are_due_are_signed_anew_and_restart_only_what_reads_them_in_the_order_of_changes() {
    on_sim(async {
        let early = made(57).await;
        let (outcome, heard) = early.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 0), "none is due");
        let rig = made(68).await;
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let started = heard.started();
        let renewed = started.iter().filter(|id| id.starts_with("renew ")).count();
        assert_eq!(renewed, 7, "{started:?}");
        let happenings = rig.world.happenings();
        let wanted = BTreeMap::from([("gauge".to_owned(), 7), ("store".to_owned(), 3)]);
        assert_eq!(restarts(&happenings), wanted);
        assert_masters_one_at_a_time(&rig, &happenings);
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn a_renewal_killed_at_any_call_or_write_is_completed_by_one_more() {
    killed_everywhere(
        |_| {},
        |rig| {
            let keys = rig.project.keys();
            assert!(keys.nodes.values().all(|known| known.certificate.is_some()), "{keys:#?}");
            assert_whole(rig);
        },
    );
}

/// Kills an apply at every touch of calls and writes, then lets one more run.
fn killed_everywhere(before: fn(&mut Keys), end: fn(&Rig)) {
    let small = || Cluster::new(reading()).group("masters", Role::Master, 1).group("agents", Role::Agent, 2);
    let mut touches = 0;
    on_sim(async {
        let rig = made_of(small(), 68).await;
        rig.project.change_keys(before);
        let gate = Gate::new(&rig, None);
        let (engine, _canceller) = gate.engine(&rig);
        gate.until_dead(engine.converge(rig.desired())).await.expect("alive").expect("rendered");
        end(&rig);
        touches = gate.touches().iter().filter(|touch| !touch.journal).count();
    });
    assert!(touches > 10, "{touches} touches");
    let mut deaths = 0;
    for nth in 0.. {
        let mut died = false;
        on_sim(async {
            let rig = made_of(small(), 68).await;
            rig.project.change_keys(before);
            let gate =
                Gate::new(&rig, Some((nth, [Moment::Before, Moment::Effect, Moment::Answer][nth % 3])));
            let (engine, _canceller) = gate.engine(&rig);
            died = gate.until_dead(engine.converge(rig.desired())).await.is_none();
            drop(engine);
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "killed at {nth}: {:#?}", outcome.plan);
            end(&rig);
        });
        if !died {
            break;
        }
        deaths += 1;
    }
    assert!(deaths >= touches, "{deaths} deaths at {touches} touches");
}

#[test]
fn a_rotation_goes_over_the_nodes_in_three_changes_and_ends_with_the_new_keys_alone() {
    on_sim(async {
        let rig = made(10).await;
        rig.project.change_keys(begin_rotation);
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_ended(&rig);
        let started = heard.started();
        let turns: Vec<&String> = started.iter().filter(|id| id.starts_with("turn keys")).collect();
        assert_eq!(turns, ["turn keys from overlap", "turn keys from reissue"]);
        let at = |wanted: &str| started.iter().position(|id| id == wanted).expect("a step");
        let renewals = started.iter().enumerate().filter(|(_, id)| id.starts_with("renew "));
        let renewals: Vec<usize> = renewals.map(|(at, _)| at).collect();
        assert_eq!(renewals.len(), 7, "{started:?}");
        assert!(renewals.iter().all(|nth| (at(turns[0])..at(turns[1])).contains(nth)), "{started:?}");
        let happenings = rig.world.happenings();
        let wanted = BTreeMap::from([("gauge".to_owned(), 21), ("store".to_owned(), 9)]);
        assert_eq!(restarts(&happenings), wanted, "what reads keys is restarted once in each stage");
        assert_masters_one_at_a_time(&rig, &happenings);
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn a_rotation_killed_at_any_call_or_write_is_completed_by_one_more() {
    killed_everywhere(begin_rotation, assert_ended);
}

#[test]
fn a_node_that_is_away_holds_up_the_next_stage_and_is_named() {
    on_sim(async {
        let rig = made(10).await;
        rig.world.hang(&name("agents-4"));
        rig.project.change_keys(begin_rotation);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(rig.project.keys().stage, Stage::Overlap, "it does not trust the new keys yet");
        let waits =
            outcome.plan.blocked.iter().filter(|wait| wait.subject.to_string().starts_with("turn keys"));
        let waits: Vec<_> = waits.collect();
        assert_eq!(waits.len(), 1, "{waits:#?}");
        assert_eq!(waits[0].waits_for.to_string(), "agents-4 to trust the new keys beside the old ones");
        assert_eq!((&waits[0].gate, waits[0].by_debt), (&WaitsFor::Agent { again: true }, true));
        rig.world.thaw(&name("agents-4"));
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_ended(&rig);
    });
}

#[test]
fn a_machine_that_is_made_anew_is_not_given_the_certificate_of_the_one_before() {
    on_sim(async {
        let rig = Rig::new(camp(), Settings::instant());
        rig.project.keep_keys(&rig.world);
        rig.apply().await.expect("rendered");
        rig.project.change_keys(begin_rotation);
        rig.apply().await.expect("rendered");
        assert_ended(&rig);
        rig.world.lose(&name("agents-1"));
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let keys = rig.project.keys();
        let certificate = &keys.nodes[&name("agents-1")].certificate;
        assert_eq!(*certificate, None, "it has one from joining");
        let (outcome, heard) = rig.apply().await.expect("rendered");
        assert_eq!((outcome.progress, heard.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn a_rotation_in_a_place_that_cannot_be_seen_ends_and_says_so() {
    on_sim(async {
        let mut rig = made(10).await;
        rig.project.change_keys(begin_rotation);
        let faults = Faults { blind: 1.0, ..Faults::default() };
        rig.settle(Settings { faults, ..Settings::instant() });
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        rig.settle(Settings::instant());
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_ended(&rig);
    });
}

#[test]
fn where_certificates_have_ended_nobody_waits_for_others_to_be_well_first() {
    let mut sketch = Sketch::whole(&camp());
    let ended = |name: &str| {
        let (issued, until) = (sketch.now, sketch.now.plus(YEAR));
        let certificate = Some(format!("another of {name}"));
        NodeKeys { certificate, issued, until, current: true, after_end: true, renewable: true }
    };
    let nodes = sketch.nodes().into_iter().map(|node| (node.clone(), ended(node.as_str()))).collect();
    let (authorities, verify_keys) = (vec!["CA 1".to_owned()], vec!["key 1".to_owned()]);
    sketch.desired = sketch.desired.with_keys(Keys { authorities, verify_keys, nodes, ..Keys::default() });
    let published = |sketch: &Sketch| {
        let steps = sketch.steps().into_iter().filter(|id| id.starts_with("publish masters-"));
        steps.map(|id| id.split('@').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    assert!(published(&sketch).len() < 2, "as long as the stores serve, one after the other");
    for master in ["masters-1", "masters-2", "masters-3"] {
        sketch.phase(master, "store", Phase::Failing);
    }
    let all = ["publish masters-1", "publish masters-2", "publish masters-3"];
    assert_eq!(published(&sketch), all, "each would wait for the others for ever");
    // What ended was replaced, and the stores are ill for another reason.
    for node in sketch.nodes() {
        let credentials =
            sketch.desired.keys.credentials(&node).map(|credentials| credentials.digest.clone());
        sketch.says(node.as_str(), |status| status.credentials = credentials);
    }
    assert!(published(&sketch).len() < 2, "the order of changes holds again");
}

#[test]
fn who_waits_for_its_turn_to_get_other_keys_is_no_debt_and_who_does_not_take_them_up_is() {
    let mut sketch = Sketch::whole(&camp());
    let (authorities, verify_keys) = (vec!["CA 1".to_owned()], vec!["key 1".to_owned()]);
    sketch.desired =
        sketch.desired.with_keys(Keys { rotated: true, authorities, verify_keys, ..Keys::default() });
    for seen in sketch.observed.nodes.values_mut() {
        seen.published_at = Some(Timestamp(0));
    }
    let waits = |plan: &castrum_planner::plan::Plan| {
        plan.blocked.iter().filter(|wait| wait.subject.to_string().starts_with("keys of ")).count()
    };
    let plan = sketch.plan();
    assert_eq!((plan.debt.len(), waits(&plan)), (0, 0), "{plan:#?}");
    let last =
        castrum_planner::forecast::foresee(&sketch.desired, &sketch.observed, sketch.now).expect("rendered");
    let mut sketch = Sketch { desired: last.desired, observed: last.observed, ..sketch };
    sketch.says("agents-1", |status| status.credentials = None);
    for seen in sketch.observed.nodes.values_mut() {
        seen.published_at = Some(Timestamp(0));
    }
    let plan = sketch.plan();
    assert_eq!((plan.debt.len(), waits(&plan)), (1, 1), "{plan:#?}");
    assert_eq!(plan.debt[0].subject.to_string(), "keys of agents-1");
}

#[test]
fn what_has_ended_is_signed_anew_and_brought_over_ssh_to_those_that_are_not_heard() {
    let mut sketch = Sketch::whole(&camp());
    let (issued, until) = (Timestamp(sketch.now.0 - 2 * YEAR), Timestamp(sketch.now.0 - YEAR));
    let known =
        NodeKeys { certificate: None, issued, until, current: true, after_end: false, renewable: true };
    let nodes = sketch.nodes().into_iter().map(|node| (node, known.clone())).collect();
    let (authorities, verify_keys) = (vec!["CA 1".to_owned()], vec!["key 1".to_owned()]);
    sketch.desired = sketch.desired.with_keys(Keys { authorities, verify_keys, nodes, ..Keys::default() });
    for seen in sketch.observed.nodes.values_mut() {
        (seen.heard, seen.enrolled_at) = (None, None);
    }
    let ids = |verb: &str| sketch.nodes().iter().map(|node| format!("{verb} {node}")).collect::<Vec<_>>();
    let steps = |sketch: &Sketch| sketch.steps().into_iter().collect::<BTreeSet<_>>();
    assert_eq!(steps(&sketch), ids("renew").into_iter().collect(), "nobody is brought what has ended");
    let blocked = sketch.plan().blocked;
    let waits = blocked.iter().filter(|blocked| blocked.subject.to_string().starts_with("node "));
    let named = waits.filter(|blocked| blocked.last_seen.contains("certificate has ended"));
    assert_eq!(named.count(), sketch.nodes().len(), "{blocked:#?}");
    let mut keys = (*sketch.desired.keys).clone();
    for known in keys.nodes.values_mut() {
        (known.issued, known.until, known.after_end) = (sketch.now, sketch.now.plus(YEAR), true);
        known.certificate = Some("another".to_owned());
    }
    let brought = Sketch { desired: sketch.desired.clone().with_keys(keys), ..sketch.clone() };
    assert_eq!(
        steps(&brought),
        ids("enroll").into_iter().collect(),
        "also to those that no installer made join"
    );
}
