//! A site's `image` and a group's `settings`: both apply when a machine is created, so a change replaces machines.

use std::collections::BTreeMap;

use castrum_model::names::{Digest, ResourceKind, SiteName};
use castrum_model::resource::{Capabilities, ImageSource};
use castrum_planner::change::{MachineChange, MachineDiff};
use castrum_planner::desired::resolve;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Progress;
use castrum_planner::record::machine_configs;
use castrum_provider_sim::Settings;
use castrum_tests::cluster::{Cluster, SITE, small};
use castrum_tests::harness::{Harness, on_sim};

fn capabilities(cluster: &Cluster) -> BTreeMap<SiteName, Capabilities> {
    cluster.capabilities(|provider| {
        provider.kinds.push(ResourceKind::Image);
        provider.image_sources = true;
    })
}

/// Sets the site's image, and returns the path of its resource.
fn set_image(cluster: &mut Cluster, location: &str, content: &str) -> String {
    let sha256 = Digest::of(content.as_bytes());
    let path = format!("here/image/sha256-{}", sha256.short());
    let image = ImageSource { location: location.to_owned(), sha256 };
    cluster.blueprint.sites.get_mut(SITE).expect("a site").image = Some(image);
    path
}

/// The machine changes that the plan of a run showed, and the steps that the run started.
struct Applied {
    changes: Vec<MachineChange>,
    steps: Vec<String>,
    observed: Observed,
}

/// Marks outdated machines for replacement and converges, as `castrum apply` does.
async fn apply(harness: &Harness, observed: &Observed) -> Applied {
    let Cluster { blueprint, stack, .. } = &harness.cluster;
    let capabilities = capabilities(&harness.cluster);
    let desired =
        || resolve(blueprint, stack, &harness.project.cluster_record(), &capabilities).expect("it resolves");
    let diff = MachineDiff::new(
        &harness.project.cluster_record(),
        machine_configs(blueprint, &capabilities),
        &capabilities,
    );
    let before = desired();
    harness.project.change(|record| diff.record(&mut record.state, &before, observed));
    let changes = diff.changes(&harness.project.cluster_record().state);
    let (engine, events, _canceller) = harness.engine();
    let outcome = engine.converge(desired()).await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    Applied { changes, steps: events.started(), observed: outcome.observed }
}

fn harness() -> Harness {
    Harness::new(small(2), Settings { image: true, ..Settings::default() })
}

fn removals(applied: &Applied) -> Vec<&str> {
    applied.steps.iter().filter_map(|step| step.strip_prefix("remove ")).collect()
}

#[test]
fn new_image_replaces_the_machines_and_the_old_image_is_removed_last() {
    on_sim(async {
        let mut harness = harness();
        let old = set_image(&mut harness.cluster, "/images/node.raw", "old");
        let created = apply(&harness, &Observed::default()).await;
        let new = set_image(&mut harness.cluster, "/images/node.raw", "new");
        let changed = apply(&harness, &created.observed).await;
        let attributes = changed.changes.iter().map(|change| change.differences[0].attribute.to_string());
        assert_eq!(attributes.collect::<Vec<_>>(), ["image of its machines"; 3]);
        assert_eq!(changed.steps[0], format!("ensure {new}"));
        let removed = removals(&changed);
        assert_eq!((removed.len(), removed[6]), (7, old.as_str()), "{removed:?}");
    });
}

#[test]
fn moving_the_image_file_changes_nothing() {
    on_sim(async {
        let mut harness = harness();
        set_image(&mut harness.cluster, "/home/one/node.raw", "same");
        let created = apply(&harness, &Observed::default()).await;
        set_image(&mut harness.cluster, "/home/other/node.raw", "same");
        let moved = apply(&harness, &created.observed).await;
        assert_eq!((moved.changes, moved.steps), (Vec::new(), Vec::new()));
    });
}

#[test]
fn image_is_refused_if_the_provider_cannot_boot_it() {
    let mut cluster = small(1);
    set_image(&mut cluster, "/images/node.raw", "any");
    let refused = resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &cluster.capabilities(|_| {}));
    assert!(refused.expect_err("it is refused").to_string().contains("remove `sites.here.image`"));
}

#[test]
fn changed_group_settings_replace_only_the_machines_of_that_group() {
    on_sim(async {
        let mut harness = harness();
        let created = apply(&harness, &Observed::default()).await;
        let agents = harness.cluster.blueprint.groups.get_mut("agents").expect("a group");
        agents.settings.insert("cpuModel".to_owned(), "host".into());
        let changed = apply(&harness, &created.observed).await;
        assert_eq!(
            changed.changes[0].differences[0].attribute.to_string(),
            "settings.cpuModel of its machines"
        );
        assert_eq!(removals(&changed), ["here/machine/agents-1", "here/machine/agents-2"]);
    });
}

#[test]
fn changed_cloud_init_replaces_only_the_machines_of_that_group() {
    on_sim(async {
        let mut harness = harness();
        let created = apply(&harness, &Observed::default()).await;
        let agents = harness.cluster.blueprint.groups.get_mut("agents").expect("a group");
        agents.cloud_init.insert("timezone".to_owned(), "UTC".into());
        let changed = apply(&harness, &created.observed).await;
        assert_eq!(changed.changes[0].differences[0].attribute.to_string(), "cloudInit of its machines");
        assert_eq!(removals(&changed), ["here/machine/agents-1", "here/machine/agents-2"]);
    });
}

#[test]
fn new_os_replaces_only_the_machines_of_that_group() {
    on_sim(async {
        let mut harness = harness();
        let created = apply(&harness, &Observed::default()).await;
        harness.cluster.blueprint.groups.get_mut("agents").expect("a group").os =
            Some("debian-12".to_owned());
        let changed = apply(&harness, &created.observed).await;
        assert_eq!(changed.changes[0].differences[0].attribute.to_string(), "os of its machines");
        assert_eq!(changed.steps[0], "ensure here/image/debian-12");
        assert_eq!(removals(&changed), ["here/machine/agents-1", "here/machine/agents-2"]);
    });
}

#[test]
fn os_is_refused_if_the_provider_has_no_images() {
    let mut cluster = small(1);
    cluster.blueprint.groups.get_mut("agents").expect("a group").os = Some("debian-12".to_owned());
    let refused = resolve(&cluster.blueprint, &cluster.stack, &cluster.record, &cluster.capabilities(|_| {}));
    assert!(refused.expect_err("it is refused").to_string().contains("remove `groups.agents.os`"));
}
