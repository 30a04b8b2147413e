//! Certificate renewal and key rotation on a running cluster, including runs that are killed midway.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::keys::{NodeCertificate, PublicKeys, Renewal, RotationStage};
use castrum_model::names::{Role, Timestamp};
use castrum_model::status::{CertificateUse, Phase};
use castrum_model::trust::Validity;
use castrum_planner::plan::{Condition as WaitsFor, Progress};
use castrum_provider_sim::{Faults, Settings, SimEvent, SimEventKind};
use castrum_tests::assertions::{assert_converged, assert_masters_one_at_a_time};
use castrum_tests::cluster::Cluster;
use castrum_tests::fixture::{PlanFixture, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::interceptor::{Interceptor, KillPoint};
use castrum_tests::keyring::begin_rotation;
use castrum_tests::stack::stack_with_certificates;

const YEAR: u64 = 365 * 24 * 3600 * 1000;

/// Three masters and four agents.
fn test_cluster() -> Cluster {
    Cluster::new(stack_with_certificates()).group("masters", Role::Master, 3).group("agents", Role::Agent, 4)
}

/// A running cluster whose node certificates last a year, and whose CA lasts `ca_years`.
async fn with_ca_years(ca_years: u64) -> Harness {
    apply_with_ca_years(test_cluster(), ca_years).await
}

async fn apply_with_ca_years(cluster: Cluster, ca_years: u64) -> Harness {
    let harness = Harness::new(cluster, Settings::instant());
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let issued = harness.world.now();
    let nodes = harness.desired().nodes.keys().cloned().collect::<Vec<_>>();
    let certificate = NodeCertificate {
        certificate: None,
        issued,
        expires: issued.plus(YEAR),
        from_current_ca: true,
        replaces_expired: false,
        renewable: true,
    };
    harness.project.change_keys(|keys| {
        keys.ca_expires = issued.plus(ca_years * YEAR);
        keys.authorities = vec!["CA 1".to_owned()];
        keys.verify_keys = vec!["key 1".to_owned()];
        keys.login_keys = vec!["login 1".to_owned()];
        keys.nodes = nodes.into_iter().map(|node| (node, certificate.clone())).collect();
    });
    harness.world.record();
    harness
}

/// How often each component was restarted.
fn restarts(events: &[SimEvent]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for event in events {
        if let SimEventKind::Started(component) = &event.kind {
            *counts.entry(component.to_string()).or_default() += 1;
        }
    }
    counts
}

fn assert_rotation_finished(harness: &Harness) {
    let keys = harness.project.keys();
    assert_eq!((keys.stage, &keys.authorities[..]), (RotationStage::Steady, &["CA 2".to_owned()][..]));
    assert_eq!(keys.login_keys, ["login 2"]);
    for node in keys.nodes.keys() {
        assert_eq!(keys.credentials(node).expect("credentials").login_keys, ["login 2"], "{node}");
    }
    let signed_by_new_ca =
        |entry: &NodeCertificate| entry.certificate.as_ref().is_some_and(|pem| pem.contains("by CA 2"));
    assert!(keys.nodes.values().all(signed_by_new_ca), "{keys:#?}");
    assert_converged(harness);
}

#[test]
fn renewal_restarts_only_certificate_users_one_master_at_a_time() {
    on_sim(async {
        let early = with_ca_years(1).await;
        let (outcome, recorder) = early.apply().await.expect("manifests render");
        assert_eq!(
            (outcome.progress, recorder.started().len()),
            (Some(Progress::Converged), 0),
            "no certificate is due for renewal yet"
        );
        let harness = with_ca_years(10).await;
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let started = recorder.started();
        let renewed = started.iter().filter(|id| id.starts_with("renew ")).count();
        assert_eq!(renewed, 7, "{started:?}");
        let events = harness.world.events();
        let expected = BTreeMap::from([("gauge".to_owned(), 7), ("store".to_owned(), 3)]);
        assert_eq!(restarts(&events), expected);
        assert_masters_one_at_a_time(&harness, &events);
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn killed_renewal_is_completed_by_the_next_run() {
    kill_at_every_operation(
        |_| {},
        |harness| {
            let keys = harness.project.keys();
            assert!(keys.nodes.values().all(|entry| entry.certificate.is_some()), "{keys:#?}");
            assert_converged(harness);
        },
    );
}

/// Kills an `apply` at each call and write in turn, then runs one more and checks the result with
/// `assert_final_state`.
fn kill_at_every_operation(before: fn(&mut PublicKeys), assert_final_state: fn(&Harness)) {
    let small = || {
        Cluster::new(stack_with_certificates()).group("masters", Role::Master, 1).group(
            "agents",
            Role::Agent,
            2,
        )
    };
    let mut operations = 0;
    on_sim(async {
        let harness = apply_with_ca_years(small(), 10).await;
        harness.project.change_keys(before);
        let interceptor = Interceptor::new(&harness, None);
        let (engine, _canceller) = interceptor.engine(&harness);
        interceptor
            .run_until_killed(engine.converge(harness.desired()))
            .await
            .expect("the run is not killed")
            .expect("manifests render");
        assert_final_state(&harness);
        operations = interceptor.operations().iter().filter(|operation| !operation.journal).count();
    });
    assert!(operations > 10, "{operations} operations");
    let mut kills = 0;
    for nth in 0.. {
        let mut was_killed = false;
        on_sim(async {
            let harness = apply_with_ca_years(small(), 10).await;
            harness.project.change_keys(before);
            let interceptor = Interceptor::new(
                &harness,
                Some((nth, [KillPoint::Before, KillPoint::AfterEffect, KillPoint::AfterResponse][nth % 3])),
            );
            let (engine, _canceller) = interceptor.engine(&harness);
            was_killed = interceptor.run_until_killed(engine.converge(harness.desired())).await.is_none();
            drop(engine);
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "killed at {nth}: {:#?}", outcome.plan);
            assert_final_state(&harness);
        });
        if !was_killed {
            break;
        }
        kills += 1;
    }
    assert!(kills >= operations, "{kills} kills for {operations} operations");
}

#[test]
fn rotation_takes_three_rollouts_and_leaves_only_the_new_keys() {
    on_sim(async {
        let harness = with_ca_years(1).await;
        harness.project.change_keys(begin_rotation);
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_rotation_finished(&harness);
        let started = recorder.started();
        let stage_changes: Vec<&String> =
            started.iter().filter(|id| id.starts_with("advance key rotation")).collect();
        assert_eq!(stage_changes, ["advance key rotation from overlap", "advance key rotation from reissue"]);
        let at = |step: &str| started.iter().position(|id| id == step).expect("a step");
        let renewals = started.iter().enumerate().filter(|(_, id)| id.starts_with("renew "));
        let renewals: Vec<usize> = renewals.map(|(at, _)| at).collect();
        assert_eq!(renewals.len(), 7, "{started:?}");
        assert!(
            renewals.iter().all(|nth| (at(stage_changes[0])..at(stage_changes[1])).contains(nth)),
            "{started:?}"
        );
        let events = harness.world.events();
        let step = BTreeMap::from([("gauge".to_owned(), 21), ("store".to_owned(), 9)]);
        assert_eq!(restarts(&events), step, "components that read keys restart once per stage");
        assert_masters_one_at_a_time(&harness, &events);
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn killed_rotation_is_completed_by_the_next_run() {
    kill_at_every_operation(begin_rotation, assert_rotation_finished);
}

#[test]
fn unreachable_node_blocks_the_next_rotation_stage_and_is_reported() {
    on_sim(async {
        let harness = with_ca_years(1).await;
        harness.world.hang(&name("agents-4"));
        harness.project.change_keys(begin_rotation);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(
            harness.project.keys().stage,
            RotationStage::Overlap,
            "the rotation should not advance while agents-4 does not trust the new keys"
        );
        let waits = outcome
            .plan
            .blocked
            .iter()
            .filter(|wait| wait.subject.to_string().starts_with("advance key rotation"));
        let waits: Vec<_> = waits.collect();
        assert_eq!(waits.len(), 1, "{waits:#?}");
        assert_eq!(waits[0].waits_for.to_string(), "agents-4 to trust both the old and the new keys");
        assert_eq!((&waits[0].condition, waits[0].stalled), (&WaitsFor::Agent { reconnect: true }, true));
        harness.world.thaw(&name("agents-4"));
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_rotation_finished(&harness);
    });
}

#[test]
fn recreated_machine_does_not_get_the_old_certificate() {
    on_sim(async {
        let harness = Harness::new(test_cluster(), Settings::instant());
        harness.project.track_keys(&harness.world);
        harness.apply().await.expect("manifests render");
        harness.project.change_keys(begin_rotation);
        harness.apply().await.expect("manifests render");
        assert_rotation_finished(&harness);
        harness.world.lose(&name("agents-1"));
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let keys = harness.project.keys();
        let certificate = &keys.nodes[&name("agents-1")].certificate;
        assert_eq!(
            *certificate, None,
            "the new machine should keep the certificate that it got when it joined"
        );
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started().len()), (Some(Progress::Converged), 0));
    });
}

#[test]
fn rotation_on_an_unobserved_site_ends_as_partial() {
    on_sim(async {
        let mut harness = with_ca_years(1).await;
        harness.project.change_keys(begin_rotation);
        let faults = Faults { unobserved: 1.0, ..Faults::default() };
        harness.set_settings(Settings { faults, ..Settings::instant() });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        harness.set_settings(Settings::instant());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_rotation_finished(&harness);
    });
}

#[test]
fn expired_certificates_are_replaced_without_waiting_for_healthy_peers() {
    let mut fixture = PlanFixture::converged(&test_cluster());
    let renewed_after_expiry = |name: &str| {
        let issued = fixture.now;
        let expires = fixture.now.plus(YEAR);
        let certificate = Some(format!("another of {name}"));
        NodeCertificate {
            certificate,
            issued,
            expires,
            from_current_ca: true,
            replaces_expired: true,
            renewable: true,
        }
    };
    let nodes =
        fixture.nodes().into_iter().map(|node| (node.clone(), renewed_after_expiry(node.as_str()))).collect();
    let authorities = vec!["CA 1".to_owned()];
    let verify_keys = vec!["key 1".to_owned()];
    fixture.desired =
        fixture.desired.with_keys(PublicKeys { authorities, verify_keys, nodes, ..PublicKeys::default() });
    let published = |fixture: &PlanFixture| {
        let steps = fixture.steps().into_iter().filter(|id| id.starts_with("publish masters-"));
        steps.map(|id| id.split('@').next().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    assert!(published(&fixture).len() < 2, "masters should change one at a time while the store is healthy");

    let expired = Validity { from: Timestamp(0), until: fixture.now };
    for node in fixture.nodes() {
        fixture.edit_status(node.as_str(), |status| {
            status.certificates.insert(CertificateUse::Components, expired);
        });
    }
    assert_eq!(published(&fixture).len(), 3, "the store only looks healthy");

    for master in ["masters-1", "masters-2", "masters-3"] {
        fixture.set_phase(master, "store", Phase::Failing);
    }
    let all = ["publish masters-1", "publish masters-2", "publish masters-3"];
    assert_eq!(published(&fixture), all, "the masters would otherwise deadlock");
    // Once the certificates are replaced, masters change one at a time again, even if their stores are
    // unhealthy.
    for node in fixture.nodes() {
        let credentials =
            fixture.desired.keys.credentials(&node).map(|credentials| credentials.digest.clone());
        fixture.edit_status(node.as_str(), |status| status.credentials = credentials);
    }
    assert!(published(&fixture).len() < 2, "masters should change one at a time again");
}

#[test]
fn key_installation_times_out_only_on_a_node_that_was_sent_the_new_keys() {
    let mut fixture = PlanFixture::converged(&test_cluster());
    let authorities = vec!["CA 1".to_owned()];
    let verify_keys = vec!["key 1".to_owned()];
    fixture.desired = fixture.desired.with_keys(PublicKeys {
        rotated: true,
        authorities,
        verify_keys,
        ..PublicKeys::default()
    });
    for observed_node in fixture.observed.nodes.values_mut() {
        observed_node.published_at = Some(Timestamp(0));
    }
    let waits = |plan: &castrum_planner::plan::Plan| {
        plan.blocked.iter().filter(|wait| wait.subject.to_string().starts_with("keys of ")).count()
    };
    let plan = fixture.plan();
    assert_eq!((plan.failures.len(), waits(&plan)), (0, 0), "{plan:#?}");
    let last = castrum_planner::forecast::forecast_outcome(&fixture.desired, &fixture.observed, fixture.now)
        .expect("manifests render");
    let mut fixture = PlanFixture { desired: last.desired, observed: last.observed, ..fixture };
    fixture.edit_status("agents-1", |status| status.credentials = None);
    for observed_node in fixture.observed.nodes.values_mut() {
        observed_node.published_at = Some(Timestamp(0));
    }
    let plan = fixture.plan();
    assert_eq!((plan.failures.len(), waits(&plan)), (1, 1), "{plan:#?}");
    assert_eq!(plan.failures[0].subject.to_string(), "keys of agents-1");
}

#[test]
fn expired_certificates_are_renewed_and_delivered_over_ssh_to_unreachable_nodes() {
    let mut fixture = PlanFixture::converged(&test_cluster());
    let issued = Timestamp(fixture.now.0 - 2 * YEAR);
    let expires = Timestamp(fixture.now.0 - YEAR);
    let certificate = NodeCertificate {
        certificate: None,
        issued,
        expires,
        from_current_ca: true,
        replaces_expired: false,
        renewable: true,
    };
    let nodes = fixture.nodes().into_iter().map(|node| (node, certificate.clone())).collect();
    let authorities = vec!["CA 1".to_owned()];
    let verify_keys = vec!["key 1".to_owned()];
    fixture.desired =
        fixture.desired.with_keys(PublicKeys { authorities, verify_keys, nodes, ..PublicKeys::default() });
    for observed_node in fixture.observed.nodes.values_mut() {
        (observed_node.heartbeat, observed_node.enrolled_at) = (None, None);
    }
    let ids = |verb: &str| fixture.nodes().iter().map(|node| format!("{verb} {node}")).collect::<Vec<_>>();
    let steps = |fixture: &PlanFixture| fixture.steps().into_iter().collect::<BTreeSet<_>>();
    assert_eq!(
        steps(&fixture),
        ids("renew certificate of").into_iter().collect(),
        "expired certificates are not delivered"
    );
    let blocked = fixture.plan().blocked;
    let waits = blocked.iter().filter(|blocked| blocked.subject.to_string().starts_with("node "));
    let named = waits.filter(|blocked| blocked.last_seen.contains("certificate has expired"));
    assert_eq!(named.count(), fixture.nodes().len(), "{blocked:#?}");
    let mut keys = (*fixture.desired.keys).clone();
    for certificate in keys.nodes.values_mut() {
        (certificate.issued, certificate.expires, certificate.replaces_expired) =
            (fixture.now, fixture.now.plus(YEAR), true);
        certificate.certificate = Some("another".to_owned());
    }
    let renewed_fixture = PlanFixture { desired: fixture.desired.clone().with_keys(keys), ..fixture.clone() };
    assert_eq!(
        steps(&renewed_fixture),
        ids("enroll").into_iter().collect(),
        "every node should get its certificate over SSH, even if it first joined another way"
    );
}

/// A cluster in which `agents-1` fell silent a month ago, just before its certificate was renewed.
fn with_undelivered_certificate(cause: Renewal) -> PlanFixture {
    let mut fixture = PlanFixture::converged(&test_cluster());
    let renewed = NodeCertificate {
        certificate: Some("another".to_owned()),
        issued: fixture.now,
        expires: fixture.now.plus(YEAR),
        from_current_ca: true,
        replaces_expired: cause == Renewal::Expired,
        renewable: true,
    };
    let nodes = [(name("agents-1"), renewed)].into();
    let authorities = vec!["CA 1".to_owned()];
    fixture.desired = fixture.desired.with_keys(PublicKeys { authorities, nodes, ..PublicKeys::default() });

    fixture.now = fixture.now.plus(YEAR / 12);
    for (node, observed) in &mut fixture.observed.nodes {
        if node.as_str() != "agents-1" {
            observed.heartbeat.as_mut().expect("a heartbeat").at = fixture.now;
        }
    }
    fixture.observed.listening_since = Some(fixture.now);
    fixture
}

fn enrolls(fixture: &PlanFixture) -> bool {
    fixture.steps().iter().any(|step| step == "enroll agents-1")
}

#[test]
fn agent_that_missed_a_timely_renewal_is_enrolled_once_its_certificate_has_expired() {
    let mut fixture = with_undelivered_certificate(Renewal::ShortLived);

    for until in [fixture.now.plus(YEAR), fixture.now] {
        fixture.edit_status("agents-1", |status| {
            status.certificates.insert(CertificateUse::Agent, Validity { from: Timestamp(0), until });
        });
        assert_eq!(enrolls(&fixture), until == fixture.now, "{:#?}", fixture.plan());
    }
}

#[test]
fn renewed_agent_without_a_status_is_enrolled_after_the_heartbeat_timeout() {
    let mut fixture = with_undelivered_certificate(Renewal::ShortLived);
    let timeout_ms = u64::from(fixture.desired.limits.heartbeat_seconds) * 1000;

    for waited_ms in [0, timeout_ms] {
        let node = fixture.observed.nodes.get_mut("agents-1").expect("a node");
        node.heartbeat = None;
        node.awaited_since = Some(Timestamp(fixture.now.0 - waited_ms));
        assert_eq!(enrolls(&fixture), waited_ms > 0, "{:#?}", fixture.plan());
    }
}

#[test]
fn expired_agent_with_a_stale_heartbeat_is_enrolled_until_the_boot_timeout() {
    let mut fixture = with_undelivered_certificate(Renewal::Expired);
    assert!(enrolls(&fixture), "{:#?}", fixture.plan());

    fixture.observed.listening_since = Some(Timestamp(fixture.now.0 - YEAR / 12));
    assert!(!enrolls(&fixture) && !fixture.plan().failures.is_empty(), "{:#?}", fixture.plan());
}
