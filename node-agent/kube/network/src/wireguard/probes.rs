//! Tests the paths to the masters and to a few nodes of the own site, with UDP inside the tunnel.
//!
//! The probes find silent peers, keep NATs open, and measure the MTU without ICMP. The socket is bound to the device, so they
//! also work before any route leads there. WireGuard vouches for their source addresses.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_model::names::NodeName;
use castrum_model::wireguard::{MIN_MTU, PathCondition, PathReport, PeerList, PublicKey};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_freebind, set_ip_mtu_discover};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use super::tunnel::DEVICE;

pub const PORT: u16 = 51821;
const INTERVAL: Duration = Duration::from_secs(1);
/// After this long without an answer, a master forwards no more.
const FAILOVER: Duration = Duration::from_secs(5);
/// After this long without an answer, a path is reported. WireGuard itself begins a new handshake after 15 s.
const SILENCE: Duration = Duration::from_secs(22);
const SIZE_INTERVAL: Duration = Duration::from_secs(5);
/// A packet size counts as usable for this long after its last answer.
const SIZE_MEMORY: Duration = Duration::from_secs(18);
/// The MTU inside the tunnel on a link of 1460 bytes, which is GCP's default. Only a lower one is reported.
const USUAL_MTU: u32 = 1392;
/// The MTUs that are tried below that of the device. They fit links of 1460, 1440, 1400 and 1340 bytes. WireGuard pads packets
/// to a multiple of 16 bytes (its paper, section 5.4.6).
const LOWER_MTUS: [u32; 4] = [USUAL_MTU, 1376, 1328, MIN_MTU];
const HEADER_BYTES: u32 = 28;
/// The number of other agents of the own site that are probed.
const NEIGHBOURS: usize = 4;
/// The round trips of which the shortest counts, because a busy node answers late.
const ROUND_TRIP_SAMPLES: usize = 20;
/// etcd's heartbeat interval, which its tuning guide wants near the round-trip time.
const MAX_ETCD_ROUND_TRIP: Duration = Duration::from_millis(100);

/// One datagram, as JSON. A size probe is padded with spaces.
#[derive(Debug, Serialize, Deserialize)]
enum Message {
    /// `mtu` is set if the sender gets the answers, and has the size that passes.
    Ping {
        sent_us: u64,
        mtu: Option<u32>,
    },
    /// A master names the nodes that it does not hear, by their positions in the list with this serial.
    Pong {
        sent_us: u64,
        serial: u64,
        unreachable_nodes: Vec<(usize, usize)>,
    },
    Size {
        mtu: u32,
        is_answer: bool,
    },
}

/// What the probes show about one peer.
#[derive(Debug, Clone, PartialEq)]
pub struct Path {
    /// Whether packets have passed in both directions in the last few seconds.
    pub answers: bool,
    pub fault: Option<PathCondition>,
    /// The largest packet that passes inside the tunnel, in bytes.
    pub mtu: Option<u32>,
    /// For a master, the nodes that it exchanges packets with.
    pub reachable: BTreeSet<NodeName>,
}

struct Target {
    address: Ipv4Addr,
    key: PublicKey,
    /// Whether both nodes are masters.
    carries_etcd: bool,
    since: Instant,
    /// The start and the end of the last period with answers.
    answered: Option<(Instant, Instant)>,
    sizes_sent_at: Option<Instant>,
    sizes: BTreeMap<u32, Instant>,
    round_trips: VecDeque<Duration>,
    reachable: BTreeSet<NodeName>,
}

impl Target {
    fn new(address: Ipv4Addr, key: PublicKey, carries_etcd: bool) -> Self {
        Self {
            address,
            key,
            carries_etcd,
            since: Instant::now(),
            answered: None,
            sizes_sent_at: None,
            sizes: BTreeMap::new(),
            round_trips: VecDeque::new(),
            reachable: BTreeSet::new(),
        }
    }

    fn answers(&self) -> bool {
        self.answered.is_some_and(|(_, last)| last.elapsed() < FAILOVER)
    }

    /// A silent peer keeps its last MTU.
    fn mtu(&self) -> Option<u32> {
        let (_, last) = self.answered?;
        let passing = self.sizes.iter().filter(|(_, at)| last.saturating_duration_since(**at) < SIZE_MEMORY);
        passing.map(|(mtu, _)| *mtu).max()
    }

    fn fault(&self) -> Option<PathCondition> {
        match self.answered {
            None if self.since.elapsed() < SILENCE => Some(PathCondition::Untested),
            None => Some(PathCondition::Silent),
            Some((_, last)) if last.elapsed() >= SILENCE => Some(PathCondition::Silent),
            Some(_) if self.mtu().is_some() => None,
            Some((first, last)) if last - first < FAILOVER => Some(PathCondition::Untested),
            Some(_) => Some(PathCondition::DropsLargePackets),
        }
    }

    fn findings(&self, device_mtu: u32) -> Vec<PathCondition> {
        if let Some(fault) = self.fault() {
            return vec![fault];
        }

        let low_mtu = self
            .mtu()
            .filter(|mtu| *mtu < device_mtu.min(USUAL_MTU))
            .map(|mtu| PathCondition::LowMtu { mtu });
        let round_trip =
            self.round_trips.iter().min().filter(|_| self.round_trips.len() == ROUND_TRIP_SAMPLES);
        let slow = round_trip.filter(|time| self.carries_etcd && **time > MAX_ETCD_ROUND_TRIP).map(|time| {
            // Rounded, so that the report does not change with every probe.
            let round_trip_ms = u32::try_from(time.as_millis() / 10 * 10).unwrap_or(u32::MAX);
            PathCondition::Slow { round_trip_ms }
        });
        low_mtu.into_iter().chain(slow).collect()
    }

    fn record_answer(&mut self, round_trip: Duration) {
        let now = Instant::now();
        let first = self.answered.filter(|_| self.answers()).map_or(now, |(first, _)| first);
        self.answered = Some((first, now));

        if self.round_trips.len() == ROUND_TRIP_SAMPLES {
            self.round_trips.pop_front();
        }
        self.round_trips.push_back(round_trip);
    }

    /// The messages of one round.
    fn probes(&mut self, sent_us: u64, device_mtu: u32) -> Vec<Message> {
        let mtu = self.mtu().filter(|_| self.answers());
        let mut messages = vec![Message::Ping { sent_us, mtu }];

        let is_due = mtu.is_none() || self.sizes_sent_at.is_none_or(|at| at.elapsed() >= SIZE_INTERVAL);
        if is_due && self.answers() {
            // The largest comes first, so that a good path does not briefly look narrow.
            let sizes =
                [device_mtu].into_iter().chain(LOWER_MTUS.into_iter().filter(|mtu| *mtu < device_mtu));
            messages.extend(sizes.map(|mtu| Message::Size { mtu, is_answer: false }));
            self.sizes_sent_at = Some(Instant::now());
        }
        messages
    }
}

#[derive(Default)]
struct State {
    serial: u64,
    /// The nodes in the order of the list.
    nodes: Vec<(NodeName, Ipv4Addr)>,
    is_master: bool,
    device_mtu: u32,
    targets: BTreeMap<NodeName, Target>,
    /// The nodes that get this node's answers, with the time of their last ping and the MTU that they have measured.
    callers: BTreeMap<Ipv4Addr, (Instant, u32)>,
    /// The result of [`Self::unreachable_nodes`] in the last round.
    unreachable_nodes: Vec<(usize, usize)>,
}

impl State {
    fn hears(&self, address: Ipv4Addr) -> bool {
        self.callers.get(&address).is_some_and(|(at, _)| at.elapsed() < FAILOVER)
    }

    /// The runs of nodes that this one does not hear, as half-open ranges of positions. Only as many as fit into a small packet.
    fn unreachable_nodes(&self) -> Vec<(usize, usize)> {
        const MAX_RUNS: usize = 80;
        let mut runs: Vec<(usize, usize)> = Vec::new();
        for (position, _) in self.nodes.iter().enumerate().filter(|(_, (_, address))| !self.hears(*address)) {
            match runs.last_mut() {
                Some((_, end)) if *end == position => *end += 1,
                _ => runs.push((position, position + 1)),
            }
        }
        runs.truncate(MAX_RUNS);
        runs
    }

    fn paths(&self) -> BTreeMap<NodeName, Path> {
        let callers = self.nodes.iter().filter_map(|(name, address)| {
            let mtu = Some(self.callers.get(address)?.1.clamp(MIN_MTU.min(self.device_mtu), self.device_mtu));
            let path = Path { answers: self.hears(*address), fault: None, mtu, reachable: BTreeSet::new() };
            Some((name.clone(), path))
        });
        let targets = self.targets.iter().map(|(name, target)| {
            let reachable = target.reachable.clone();
            let path =
                Path { answers: target.answers(), fault: target.fault(), mtu: target.mtu(), reachable };
            (name.clone(), path)
        });
        callers.chain(targets).collect()
    }

    /// Returns the answer, if the message needs one.
    fn receive(&mut self, from: Ipv4Addr, message: Message, now_us: u64) -> Option<Message> {
        let target = self.targets.values_mut().find(|target| target.address == from);
        match message {
            Message::Ping { sent_us, mtu } => {
                self.callers.extend(mtu.map(|mtu| (from, (Instant::now(), mtu))));
                let unreachable_nodes = self.unreachable_nodes.clone();
                Some(Message::Pong { sent_us, serial: self.serial, unreachable_nodes })
            }
            Message::Pong { sent_us, serial, unreachable_nodes } => {
                let target = target?;
                target.record_answer(Duration::from_micros(now_us.saturating_sub(sent_us)));
                if serial == self.serial && !self.is_master {
                    let is_reachable = |position| {
                        !unreachable_nodes.iter().any(|&(start, end)| (start..end).contains(&position))
                    };
                    let reachable =
                        self.nodes.iter().enumerate().filter(|(position, _)| is_reachable(*position));
                    target.reachable = reachable.map(|(_, (name, _))| name.clone()).collect();
                }
                None
            }
            // A compromised peer must not shrink the packets to other nodes.
            Message::Size { mtu, .. } if mtu > self.device_mtu || mtu < MIN_MTU.min(self.device_mtu) => None,
            Message::Size { mtu, is_answer: false } => Some(Message::Size { mtu, is_answer: true }),
            Message::Size { mtu, is_answer: true } => {
                let target = target?;
                target.sizes.retain(|_, at| at.elapsed() < SIZE_MEMORY);
                target.sizes.insert(mtu, Instant::now());
                None
            }
        }
    }
}

pub struct Prober {
    socket: UdpSocket,
    started: Instant,
    state: RefCell<State>,
    changed: Arc<Notify>,
}

impl Prober {
    /// Notifies `changed` whenever [`Self::paths`] or [`Self::findings`] changes.
    pub fn new(address: Ipv4Addr, changed: Arc<Notify>) -> Result<Self> {
        let open = || -> std::io::Result<UdpSocket> {
            let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
            let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
            // At boot, the uplink may not have its address yet.
            set_ip_freebind(&socket, true)?;
            set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
            bind(&socket, &SocketAddr::from((address, PORT)))?;

            let socket = UdpSocket::from_std(socket.into())?;
            socket.bind_device(Some(DEVICE.as_bytes()))?;
            Ok(socket)
        };

        let socket = open().with_context(|| format!("failed to listen on port {PORT}/udp of {DEVICE}"))?;
        Ok(Self { socket, started: Instant::now(), state: RefCell::default(), changed })
    }

    /// Chooses the peers to probe: the masters, and the agents that follow `own_name` in its site.
    pub fn follow(&self, list: &PeerList, own_name: &NodeName, device_mtu: u32) {
        let Some(own) = list.nodes.get(own_name) else { return };
        let keyed = || list.nodes.iter().filter(|(name, node)| *name != own_name && node.key.is_some());
        let agents =
            || keyed().filter(|(_, node)| !node.is_master() && node.site == own.site && !own.is_master());
        let following = agents().filter(|(name, _)| *name > own_name);
        let neighbours = following.chain(agents().filter(|(name, _)| *name < own_name)).take(NEIGHBOURS);

        let mut state = self.state.borrow_mut();
        let mut known = std::mem::take(&mut state.targets);
        for (name, node) in keyed().filter(|(_, node)| node.is_master()).chain(neighbours) {
            let Some(key) = node.key.clone() else { continue };
            let same =
                known.remove(name).filter(|target| (target.address, &target.key) == (node.address, &key));
            let target =
                same.unwrap_or_else(|| Target::new(node.address, key, own.is_master() && node.is_master()));
            state.targets.insert(name.clone(), target);
        }

        if state.serial != list.serial {
            state.serial = list.serial;
            state.nodes = list.nodes.iter().map(|(name, node)| (name.clone(), node.address)).collect();
            state.unreachable_nodes = state.unreachable_nodes();
        }
        state.is_master = own.is_master();
        state.device_mtu = device_mtu;
    }

    pub fn paths(&self) -> BTreeMap<NodeName, Path> {
        self.state.borrow().paths()
    }

    pub fn findings(&self) -> Vec<PathReport> {
        let state = self.state.borrow();
        let mut findings = Vec::new();
        for (name, target) in &state.targets {
            let conditions = target.findings(state.device_mtu).into_iter();
            findings.extend(conditions.map(|condition| PathReport { peer: name.clone(), condition }));
        }
        findings
    }

    /// Never returns.
    pub async fn run(&self) {
        tokio::join!(self.probe(), self.listen());
    }

    async fn probe(&self) {
        let mut rounds = tokio::time::interval(INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut known = None;
        loop {
            rounds.tick().await;
            let current = Some((self.paths(), self.findings()));
            if current != known {
                known = current;
                self.changed.notify_one();
            }

            let state = &mut *self.state.borrow_mut();
            state.unreachable_nodes = if state.is_master { state.unreachable_nodes() } else { Vec::new() };
            for target in state.targets.values_mut() {
                for message in target.probes(self.now_us(), state.device_mtu) {
                    self.send(target.address, &message);
                }
            }
        }
    }

    async fn listen(&self) {
        let mut buffer = [0; 1500];
        loop {
            let Ok((length, SocketAddr::V4(from))) = self.socket.recv_from(&mut buffer).await else {
                continue;
            };
            let Ok(message) = serde_json::from_slice(&buffer[..length]) else { continue };
            if from.port() != PORT {
                continue;
            }

            let answer = self.state.borrow_mut().receive(*from.ip(), message, self.now_us());
            if let Some(answer) = answer {
                self.send(*from.ip(), &answer);
            }
        }
    }

    fn send(&self, address: Ipv4Addr, message: &Message) {
        let mut datagram = serde_json::to_vec(message).expect("a message is plain data");
        if let Message::Size { mtu, .. } = message {
            datagram.resize(datagram.len().max(mtu.saturating_sub(HEADER_BYTES) as usize), b' ');
        }

        // A probe that cannot be sent is a lost probe.
        let _ = self.socket.try_send_to(&datagram, (address, PORT).into());
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::wireguard::Report;

    use super::*;

    const PEER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

    /// Probes a master for `seconds`, over a path that passes packets of up to `limit` bytes after `delay_ms`.
    async fn probe(state: &mut State, seconds: u64, limit: u32, delay_ms: u64) -> Vec<PathCondition> {
        let mut master = State { device_mtu: 1420, ..State::default() };
        for _ in 0..seconds {
            for message in state.targets.values_mut().next().unwrap().probes(0, 1420) {
                let size = if let Message::Size { mtu, .. } = message { mtu } else { 100 };
                if size <= limit {
                    let answer = master.receive(Ipv4Addr::LOCALHOST, message, 0).unwrap();
                    state.receive(PEER, answer, delay_ms * 1000);
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
        state.targets.values().next().unwrap().findings(1420)
    }

    #[tokio::test(start_paused = true)]
    async fn findings_follow_the_path() {
        let name: NodeName = "masters-1".parse().unwrap();
        let target = Target::new(PEER, Report::assumed(&name, 0).public_key, true);
        let state = &mut State { device_mtu: 1420, targets: [(name, target)].into(), ..State::default() };

        assert_eq!(probe(state, 10, 0, 1).await, [PathCondition::Untested]);
        assert_eq!(probe(state, 2, 1500, 1).await, []);
        assert_eq!(probe(state, 25, 1400, 1).await, []);
        assert_eq!(probe(state, 25, 1350, 1).await, [PathCondition::LowMtu { mtu: 1328 }]);
        assert_eq!(probe(state, 25, 1000, 1).await, [PathCondition::DropsLargePackets]);
        assert_eq!(probe(state, 25, 0, 1).await, [PathCondition::Silent]);
        assert_eq!(probe(state, 25, 1500, 155).await, [PathCondition::Slow { round_trip_ms: 150 }]);
    }

    #[tokio::test(start_paused = true)]
    async fn master_names_the_nodes_that_do_not_get_its_answers() {
        let nodes =
            (0..5).map(|number| (format!("agents-{number}").parse().unwrap(), [10, 0, 0, number].into()));
        let mut master = State { nodes: nodes.collect(), ..State::default() };
        for (number, mtu) in [(0, Some(1420)), (1, None), (3, Some(1420))] {
            master.receive([10, 0, 0, number].into(), Message::Ping { sent_us: 0, mtu }, 0);
        }
        assert_eq!(master.unreachable_nodes(), [(1, 3), (4, 5)]);

        tokio::time::sleep(FAILOVER).await;
        assert_eq!(master.unreachable_nodes(), [(0, 5)]);
    }
}
