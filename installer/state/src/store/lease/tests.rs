//! Tests mutual exclusion of the lease under simulated clock drift, pauses, and late or lost responses.

use proptest::prelude::*;

use super::*;

const LENGTH: u64 = 30_000;

impl LeaseTerm {
    fn is_valid(&self, now: MonotonicTime) -> bool {
        now < self.ends_at()
    }
}

fn lease(id: &str) -> Lease {
    let at = Timestamp(0);
    let holder = LockHolder { run: "run".into(), pid: 1, verb: "apply".into() };
    Lease {
        id: id.into(),
        who: id.into(),
        holder,
        length_ms: LENGTH,
        taken_at: at,
        renewed_at: at,
        expires_at: at,
    }
}

#[test]
fn unrenewed_lease_expires_after_its_full_duration() {
    let free = LeaseRecord::new();
    assert_eq!(LeaseWatcher::default().observe(&free, MonotonicTime(5)), LeaseVerdict::Free);
    let held = free.taken(|token| lease(&format!("{token}-x")));
    let mut watch = LeaseWatcher::default();
    assert_eq!(watch.observe(&held, MonotonicTime(5)), LeaseVerdict::Unsure(MonotonicTime(5 + LENGTH)));
    assert_eq!(
        watch.observe(&held, MonotonicTime(4 + LENGTH)),
        LeaseVerdict::Unsure(MonotonicTime(5 + LENGTH))
    );
    assert_eq!(watch.observe(&held, MonotonicTime(5 + LENGTH)), LeaseVerdict::Expired);
    assert_eq!(watch.observe(&held.renewed(Timestamp(9)), MonotonicTime(6 + LENGTH)), LeaseVerdict::Alive);
    assert_eq!(
        watch.observe(&held.free(LeaseEnd { who: "x".into(), broken: false }), MonotonicTime(7)),
        LeaseVerdict::Free
    );
}

#[test]
fn fencing_token_grows_when_the_holder_changes_and_count_grows_on_every_write() {
    let ended = |broken| LeaseEnd { who: "x".into(), broken };
    let records = [
        LeaseRecord::new(),
        LeaseRecord::new().taken(|_| lease("a")),
        LeaseRecord::new().taken(|_| lease("a")).renewed(Timestamp(1)),
        LeaseRecord::new().taken(|_| lease("a")).renewed(Timestamp(1)).free(ended(true)),
        LeaseRecord::new()
            .taken(|_| lease("a"))
            .renewed(Timestamp(1))
            .free(ended(true))
            .taken(|_| lease("b")),
    ];
    assert_eq!(records.clone().map(|record| record.token), [0, 1, 1, 2, 3]);
    assert_eq!(records.map(|record| record.count), [0, 1, 2, 3, 4]);
}

#[test]
fn holder_stops_five_sixths_of_a_lease_after_its_newest_renewal() {
    let term = LeaseTerm::new(LENGTH, MonotonicTime(100)).renewed(MonotonicTime(50));
    assert_eq!((term.renew_at(), term.ends_at()), (MonotonicTime(10_100), MonotonicTime(25_100)));
    assert!(term.is_valid(MonotonicTime(25_099)) && !term.is_valid(MonotonicTime(25_100)));
}

/// A simulated command that competes for the lease. `speed` is its clock rate in thousandths of real time.
struct Actor {
    speed: u64,
    offset: u64,
    watch: LeaseWatcher,
    term: Option<LeaseTerm>,
    /// The request in flight.
    request: Option<PendingRequest>,
    /// The last record that this actor read.
    last_record: Option<LeaseRecord>,
    paused_until: u64,
}

struct PendingRequest {
    action: ActorAction,
    sent: MonotonicTime,
    arrives: u64,
    /// When the response arrives. `None` if it is lost.
    answered: Option<u64>,
    answer: Option<LeaseRecord>,
}

/// An actor's next action.
#[derive(Clone)]
enum ActorAction {
    Nothing,
    Read,
    /// Writes the record if the stored count still equals the `u64` (a compare-and-swap).
    Write(Box<LeaseRecord>, u64),
}

/// The random delays and faults of one request.
#[derive(Debug, Clone, Copy)]
struct Faults {
    request_delay: u64,
    response_delay: u64,
    lost: bool,
    pause: u64,
}

fn faults() -> impl Strategy<Value = Faults> {
    let pause = prop_oneof![8 => Just(0), 1 => 0..20_000_u64, 1 => 0..90_000_u64];
    let delay = || prop_oneof![8 => 1..500_u64, 1 => 500..40_000_u64];
    (delay(), delay(), prop::bool::weighted(0.15), pause).prop_map(
        |(request_delay, response_delay, lost, pause)| Faults { request_delay, response_delay, lost, pause },
    )
}

impl Actor {
    /// `speed` is the number of local milliseconds per real second.
    fn new(speed: u64, offset: u64) -> Self {
        let watch = LeaseWatcher::default();
        let term = None;
        Self { speed, offset, watch, term, request: None, last_record: None, paused_until: 0 }
    }

    fn clock(&self, now: u64) -> MonotonicTime {
        MonotonicTime(self.offset + now * self.speed / 1000)
    }

    fn thinks_it_holds_lease(&self, now: u64) -> bool {
        self.term.is_some_and(|term| term.is_valid(self.clock(now)))
    }

    /// Chooses the next action when no request is in flight.
    fn next(&mut self, name: usize, now: u64) -> ActorAction {
        let clock = self.clock(now);
        match (self.term, &self.last_record) {
            (Some(term), _) if !term.is_valid(clock) => {
                (self.term, self.watch) = (None, LeaseWatcher::default());
                ActorAction::Nothing
            }
            (Some(term), Some(record)) if clock >= term.renew_at() => {
                ActorAction::Write(Box::new(record.renewed(Timestamp(now))), record.count)
            }
            (Some(_), _) => ActorAction::Nothing,
            (None, None) => ActorAction::Read,
            (None, Some(record)) => match self.watch.observe(record, clock) {
                LeaseVerdict::Free | LeaseVerdict::Expired => {
                    let next = record.taken(|token| lease(&format!("{token}-{name}")));
                    ActorAction::Write(Box::new(next), record.count)
                }
                LeaseVerdict::Alive => {
                    self.watch = LeaseWatcher::default();
                    ActorAction::Read
                }
                LeaseVerdict::Unsure(_) => ActorAction::Read,
            },
        }
    }

    /// Processes a response.
    fn handle_response(&mut self, request: PendingRequest) -> Option<LeaseRecord> {
        let record = request.answer?;
        if let ActorAction::Write(next, _) = &request.action {
            match (self.term, record == **next) {
                (Some(term), true) => self.term = Some(term.renewed(request.sent)),
                (None, true) => self.term = Some(LeaseTerm::new(LENGTH, request.sent)),
                (_, false) => (self.term, self.watch) = (None, LeaseWatcher::default()),
            }
        }
        Some(record)
    }
}

/// Delivers a request to the store, even while its sender is paused.
fn arrive(store: &mut LeaseRecord, request: &mut PendingRequest, now: u64) {
    if request.answer.is_some() || now < request.arrives {
        return;
    }
    if let ActorAction::Write(next, count) = &request.action
        && store.count == *count
    {
        *store = LeaseRecord::clone(next);
    }
    request.answer = Some(store.clone());
}

impl Actor {
    /// Handles a response or timeout, then sends the next request.
    fn step(&mut self, name: usize, now: u64, fault_plan: &mut impl Iterator<Item = Faults>) {
        let is_answered = |request: &PendingRequest| request.answered.is_some_and(|at| now >= at);
        let lost = |request: &PendingRequest| request.answered.is_none() && now >= request.arrives + 5_000;
        if let Some(request) = self.request.take_if(|request| is_answered(request)) {
            self.last_record = self.handle_response(request);
        } else if self.request.take_if(|request| lost(request)).is_some() && !self.thinks_it_holds_lease(now)
        {
            // The lost request may have succeeded, so read the record again.
            self.last_record = None;
        }
        if self.request.is_some() {
            return;
        }
        let action = self.next(name, now);
        if !matches!(action, ActorAction::Nothing) {
            let faults = fault_plan.next().expect("the fault plan repeats endlessly");
            let arrives = now + faults.request_delay;
            let answered = (!faults.lost).then_some(arrives + faults.response_delay);
            self.request =
                Some(PendingRequest { action, sent: self.clock(now), arrives, answered, answer: None });
            self.paused_until = now + faults.pause;
        }
    }
}

/// Simulates three competing actors for ten minutes. Yields the actors that think they hold the lease, every
/// 100 ms.
fn simulate(speeds: Vec<(u64, u64)>, fault_plan: Vec<Faults>) -> impl Iterator<Item = (u64, Vec<usize>)> {
    let mut store = LeaseRecord::new();
    let mut actors: Vec<Actor> =
        speeds.into_iter().map(|(speed, offset)| Actor::new(speed, offset)).collect();
    let mut fault_plan = fault_plan.into_iter().cycle();
    (0..600_000_u64).step_by(100).map(move |now| {
        for (name, actor) in actors.iter_mut().enumerate() {
            if let Some(request) = &mut actor.request {
                arrive(&mut store, request, now);
            }
            if now >= actor.paused_until {
                actor.step(name, now, &mut fault_plan);
            }
        }
        (now, (0..actors.len()).filter(|name| actors[*name].thinks_it_holds_lease(now)).collect())
    })
}

fn speeds() -> impl Strategy<Value = Vec<(u64, u64)>> {
    prop::collection::vec((960..1040_u64, 0..1_000_000_u64), 3)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn at_most_one_actor_holds_the_lease(
        speeds in speeds(),
        fault_plan in prop::collection::vec(faults(), 60..200),
    ) {
        for (now, holders) in simulate(speeds, fault_plan) {
            prop_assert!(holders.len() <= 1, "{holders:?} hold the lease together at {now} ms");
        }
    }

    /// Liveness holds only on a working network: one actor soon acquires the lease and keeps it.
    #[test]
    fn without_faults_one_actor_acquires_and_keeps_the_lease(
        speeds in speeds(),
        delays in prop::collection::vec((1..500_u64, 1..500_u64), 60..200),
    ) {
        let no_faults = |(request_delay, response_delay)| Faults { request_delay, response_delay, lost: false, pause: 0 };
        let holders: Vec<_> = simulate(speeds, delays.into_iter().map(no_faults).collect())
            .skip_while(|(_, holders)| holders.is_empty())
            .collect();
        let first = holders.first().ok_or_else(|| TestCaseError::fail("no actor acquired the lease"))?;
        prop_assert!(first.0 <= 10_000, "the lease was first acquired at {}", first.0);
        for (now, who) in &holders {
            prop_assert_eq!(who, &first.1, "at {}", now);
        }
    }
}

#[test]
fn lease_of_an_earlier_release_names_its_holder_and_its_files() {
    let sample = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/samples/0.2.0/bucket");
    let read = |name: &str| std::fs::read(sample.join(name)).expect(name);

    let held: LeaseRecord = serde_json::from_slice(&read("held-lease.json")).unwrap();
    let lease = held.lease.expect("a lease");
    assert_eq!((lease.who.as_str(), lease.length_ms), ("alice@laptop", 40_000));

    let released: LeaseRecord = serde_json::from_slice(&read("objects/lease.json")).unwrap();
    assert_eq!((released.format_version, released.token), (LEASE_FORMAT, held.token));
    assert_eq!(released.ended, Some(LeaseEnd { who: lease.who, broken: false }));
    for (file, digest) in [(StateFile::State, released.state), (StateFile::Keyring, released.keyring)] {
        let digest = digest.expect("a digest");
        assert_eq!(Digest::of(&read(&format!("objects/{}", file.object(&digest)))), digest);
    }
}
