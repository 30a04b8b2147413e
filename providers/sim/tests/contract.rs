//! Tests the simulator against the provider contract in `docs/extending/provider-contract.md`.

use std::sync::Arc;

use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, Role};
use castrum_model::os::Architecture;
use castrum_model::resource::Size;
use castrum_provider::{
    Attachments, Change, EnsureRequest, FailureClass, MachineSpec, NetworkSpec, PowerState, Provider,
    RemoveOutcome, ResourceSpec, UserData,
};
use castrum_provider_sim::{CallClass, Faults, RateLimit, Settings, Sim, World, runtime};

fn path(text: &str) -> ResourcePath {
    text.parse().expect("a path")
}

fn network() -> EnsureRequest {
    let spec = ResourceSpec::Network(NetworkSpec { nodes: 8, ..NetworkSpec::default() });
    EnsureRequest { path: path("here/network/main"), spec, user_data: None }
}

fn machine(memory_mib: u32) -> EnsureRequest {
    let spec = ResourceSpec::Machine(Box::new(MachineSpec {
        architecture: Architecture::Amd64,
        node: "masters-1".parse().expect("a name"),
        role: Role::Master,
        size: Size { cpus: 1, memory_mib: memory_mib.into(), disk_gib: 4 },
        disks: Vec::new(),
        zone: None,
        image: None,
        open_ports: Vec::new(),
        existing: None,
        attached: Attachments::default(),
        settings: [].into(),
        group_settings: [].into(),
        host: None,
    }));
    let user_data = Some(UserData::new("#cloud-config\n{}\n".to_owned()));
    EnsureRequest { path: path("here/machine/masters-1"), spec, user_data }
}

fn site(world: &Arc<World>, settings: Settings) -> Sim {
    Sim::with(world, "here".parse().expect("a name"), settings).expect("a site")
}

fn world() -> Arc<World> {
    World::new(ClusterId::from_bytes([7; 6]))
}

fn run<T>(work: impl Future<Output = T>) -> T {
    runtime().expect("a runtime").block_on(work)
}

#[test]
fn ensure_and_remove_are_idempotent() {
    run(async {
        let world = world();
        let network = network();
        let machine = machine(512);
        let sim = site(&world, Settings::default());
        for request in [&network, &machine] {
            assert_eq!(sim.ensure(request).await.expect("created").change, Change::Created);
            assert_eq!(sim.ensure(request).await.expect("found").change, Change::Unchanged);
        }
        assert_eq!(world.audit().created, 2);
        assert_eq!(sim.remove(&machine.path).await.expect("removed"), RemoveOutcome::Removed);
        assert_eq!(sim.remove(&machine.path).await.expect("gone"), RemoveOutcome::Absent);
    });
}

#[test]
fn concurrent_ensures_create_one_machine() {
    run(async {
        let world = world();
        let machine = machine(512);
        let one = site(&world, Settings::default());
        let two = site(&world, Settings::default());
        let (first, second) = tokio::join!(one.ensure(&machine), two.ensure(&machine));
        assert_eq!(first.expect("created").resource.id, second.expect("created").resource.id);
        assert!(world.audit().duplicates.is_empty());
        assert_eq!(world.audit().created, 1);
    });
}

#[test]
fn retry_after_a_lost_response_creates_no_duplicate() {
    run(async {
        let world = world();
        let machine = machine(512);
        let lossy = Settings { faults: Faults { after: 1.0, ..Faults::default() }, ..Settings::default() };
        let lost = site(&world, lossy).ensure(&machine).await.expect_err("the answer is lost");
        assert_eq!(lost.class, FailureClass::Transient);
        assert_eq!(world.audit().created, 1, "the call took effect");
        let again = site(&world, Settings::default()).ensure(&machine).await.expect("found");
        assert_eq!(again.change, Change::Unchanged);
        assert_eq!(world.audit().created, 1);
    });
}

#[test]
fn ensure_reports_a_change_for_a_new_spec_but_not_for_new_user_data() {
    run(async {
        let world = world();
        let sim = site(&world, Settings::default());
        let created = sim.ensure(&machine(512)).await.expect("created");
        let new_user_data =
            EnsureRequest { user_data: Some(UserData::new("other".to_owned())), ..machine(512) };
        assert_eq!(sim.ensure(&new_user_data).await.expect("found").change, Change::Unchanged);
        let larger = machine(1024);
        let changed = sim.ensure(&larger).await.expect("changed");
        assert_eq!(changed.change, Change::Changed);
        assert_eq!(changed.resource.spec, Some(larger.spec.digest()));
        let incarnation = |ensured: castrum_provider::EnsureResponse| {
            ensured.resource.machine.expect("a machine").incarnation
        };
        assert_eq!(incarnation(changed), incarnation(created), "it is the same machine");
    });
}

#[test]
fn unreachable_site_is_reported_as_unobserved_not_empty() {
    run(async {
        let world = world();
        site(&world, Settings::default()).ensure(&network()).await.expect("created");
        let unreachable =
            Settings { faults: Faults { unobserved: 1.0, ..Faults::default() }, ..Settings::default() };
        let observation = site(&world, unreachable).observe().await;
        assert!(observation.resources.is_empty());
        assert_eq!(observation.unobserved.len(), 1, "{observation:?}");
        let observation = site(&world, Settings::default()).observe().await;
        assert_eq!((observation.resources.len(), observation.unobserved.len()), (1, 0));
    });
}

#[test]
fn each_simulated_failure_has_the_matching_failure_class() {
    run(async {
        let world = world();
        let machine = machine(512);
        let class = async |settings| match site(&world, settings).ensure(&machine).await {
            Ok(_) => None,
            Err(failure) => Some((failure.class, failure.retry_after_ms.is_some())),
        };
        let faults = |faults| Settings { faults, ..Settings::default() };
        let denied = faults(Faults { denied: ["masters-1".to_owned()].into(), ..Faults::default() });
        assert_eq!(class(denied).await, Some((FailureClass::Denied, false)));
        let lost = faults(Faults { before: 1.0, ..Faults::default() });
        assert_eq!(class(lost).await, Some((FailureClass::Transient, false)));
        let full = Settings { machines: Some(0), ..Settings::default() };
        assert_eq!(class(full).await, Some((FailureClass::Exhausted, false)));
        assert_eq!(world.audit().created, 0, "a failed call must have no effect");
        let limit = RateLimit { capacity: 1, refill_per_second: 0.1 };
        let busy = site(&world, Settings { bucket: Some(limit), ..Settings::default() });
        let (first, second) = tokio::join!(busy.ensure(&machine), busy.ensure(&machine));
        assert_eq!(first.expect("the first call").change, Change::Created);
        let throttled = second.expect_err("one call too many");
        assert_eq!((throttled.class, throttled.retry_after_ms.is_some()), (FailureClass::Throttled, true));
    });
}

#[test]
fn network_with_machines_cannot_be_deleted() {
    run(async {
        let sim = site(&world(), Settings::default());
        sim.ensure(&network()).await.expect("created");
        sim.ensure(&machine(512)).await.expect("created");
        let early = sim.remove(&network().path).await.expect_err("a machine is in it");
        assert_eq!(early.class, FailureClass::NotReady);
        sim.remove(&machine(512).path).await.expect("removed");
        assert_eq!(sim.remove(&network().path).await.expect("removed"), RemoveOutcome::Removed);
    });
}

#[test]
fn machine_stays_in_its_power_state_until_it_is_set_or_ensure_powers_it_on() {
    run(async {
        let world = world();
        let machine = machine(512);
        let sim = site(&world, Settings::default());
        let power = sim.power().expect("the simulator supports power control");
        assert_eq!(power.state(&machine.path).await.expect_err("no machine").class, FailureClass::Invalid);
        sim.ensure(&machine).await.expect("created");
        for desired in [PowerState::Paused, PowerState::On, PowerState::Off, PowerState::Off] {
            power.set(&machine.path, desired).await.expect("set");
            assert_eq!(power.state(&machine.path).await.expect("a power state"), desired);
        }
        assert_eq!(sim.ensure(&machine).await.expect("on again").change, Change::Changed);
        assert_eq!(power.state(&machine.path).await.expect("a power state"), PowerState::On);
        power.kill(&machine.path).await.expect("killed");
        assert_eq!(power.state(&machine.path).await.expect("a power state"), PowerState::Off);
    });
}

#[test]
fn resource_kinds_outside_the_capabilities_are_unsupported() {
    run(async {
        let sim = site(&world(), Settings::default());
        let capabilities = sim.capabilities();
        assert!(capabilities.user_data && capabilities.power == sim.power().is_some());
        assert!(!capabilities.kinds.contains(&ResourceKind::Volume));
        let volume = EnsureRequest { path: path("here/volume/main"), ..network() };
        assert_eq!(sim.ensure(&volume).await.expect_err("no volumes").class, FailureClass::Unsupported);
    });
}

#[test]
fn observations_are_eventually_consistent() {
    run(async {
        let world = world();
        let stale = Faults { stale: 60_000, ..Faults::default() };
        let sim = site(&world, Settings { faults: stale, ..Settings::default() });
        assert_eq!(sim.capabilities().stale_ms, 60_000);
        let pass = async |millis| world.clock().sleep_until(world.now().plus(millis)).await;
        let mut missed = 0;
        sim.ensure(&network()).await.expect("created");
        for _ in 0..10 {
            missed += usize::from(sim.observe().await.resources.is_empty());
        }
        assert!(missed > 3, "only {missed} of 10 observations were stale");
        pass(60_000).await;
        assert_eq!(sim.observe().await.resources.len(), 1, "no observation is older than `stale`");
        sim.remove(&network().path).await.expect("removed");
        let mut shown = 0;
        for _ in 0..10 {
            shown += sim.observe().await.resources.len();
        }
        assert!(shown > 3, "only {shown} of 10 observations were stale");
        pass(60_000).await;
        assert_eq!(sim.observe().await.resources.len(), 0);
        assert_eq!(sim.remove(&network().path).await.expect("gone"), RemoveOutcome::Absent);
    });
}

#[test]
fn faults_configured_for_a_resource_make_its_deletion_hang_fail_or_linger() {
    run(async {
        let world = world();
        let make = site(&world, Settings::default());
        make.ensure(&machine(512)).await.expect("created");
        let name = || ["masters-1".to_owned()].into();
        let sim = |faults| site(&world, Settings { faults, ..Settings::default() });
        let path = machine(512).path;
        let hangs = sim(Faults { hangs: name(), ..Faults::default() });
        let day = std::time::Duration::from_hours(24);
        assert!(tokio::time::timeout(day, hangs.remove(&path)).await.is_err(), "it never answers");
        let dead = sim(Faults { dead: name(), ..Faults::default() }).remove(&path).await;
        assert_eq!(dead.expect_err("dead").class, FailureClass::Transient);
        let foreign = sim(Faults { foreign: name(), ..Faults::default() }).remove(&path).await;
        assert_eq!(foreign.expect_err("foreign").class, FailureClass::NotOwned);
        let held = sim(Faults { held: name(), ..Faults::default() }).remove(&path).await;
        assert_eq!(held.expect_err("held").class, FailureClass::NotReady);
        assert_eq!(world.audit().resources, 1, "a failed call must have no effect");
        let lingers = sim(Faults { lingers: name(), ..Faults::default() });
        assert_eq!(lingers.remove(&path).await.expect("removed"), RemoveOutcome::Removed);
        assert_eq!((world.audit().resources, lingers.observe().await.resources.len()), (0, 1));
    });
}

#[test]
fn each_call_class_has_its_own_rate_limit() {
    run(async {
        let limit = RateLimit { capacity: 1, refill_per_second: 2.0 };
        let buckets = [(CallClass::Machine, limit)].into();
        let sim = site(&world(), Settings { buckets, ..Settings::instant() });
        sim.ensure(&machine(512)).await.expect("the only token");
        for _ in 0..20 {
            sim.ensure(&network()).await.expect("networks have no rate limit");
            assert!(sim.observe().await.unobserved.is_empty(), "observations have no rate limit");
        }
        let throttled = sim.ensure(&machine(512)).await.expect_err("no token is left");
        assert_eq!((throttled.class, throttled.retry_after_ms), (FailureClass::Throttled, Some(500)));
    });
}
