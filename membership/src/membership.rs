//! The membership of one node: its entry points and its clock.

mod audit;
mod daemon;
mod differences;
mod guests;
mod inbound;
mod incarnations;
mod join;
mod lookout;
mod newcomers;
mod orphans;
pub(crate) mod own;
mod probing;
mod records;
mod restrictions;
pub(crate) mod revocations;
mod roll_call;
mod settle;
mod suspects;
mod tombs;
mod twins;
mod watching;

use crate::membership::differences::SentRecord;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use foca::{Member as SwimMember, Message, State};
use rand::rngs::ChaCha8Rng;

use self::daemon::Downstream;
use self::guests::Guest;
use self::incarnations::KnownIncarnations;
use self::join::Join;
use self::lookout::Lookout;
use self::newcomers::Newcomers;
use self::orphans::Handshakes;
use self::probing::Probes;
use self::revocations::Revocations;
use self::roll_call::RollCall;
use self::tombs::Tombs;
use self::watching::Heartbeats;
use crate::dissemination::gossip::Gossip;
use crate::dissemination::pieces::Assemblies;
use crate::dissemination::registry::Registry;
use crate::dissemination::wants::Wants;
use crate::id::SwimId;
use crate::links::peers::Peers;
use crate::links::seeds::Seeds;
use crate::random::{fork, jitter, sample};
use crate::swim::tempo::Tempo;
use crate::swim::{LEFT, Swim};
use crate::wire::codec::{is_refusal, packet, shorten};
use crate::wire::frame::Frame;
use crate::wire::packet::{News, PacketBuilder};
use crate::{Config, Epoch, Event, Input, May, Member, NodeId, Output, Record, Time};

/// The membership of one node.
///
/// After every call that takes `now`, drain [`Membership::poll_output`] to `None`, and call [`Membership::handle`] with [`Input::Timeout`] when [`Membership::poll_timeout`] says.
///
/// ```
/// use rolecast_membership::*;
///
/// let identity = Identity { id: NodeId::from_bytes([1; 32]), epoch: Epoch(1), addr: ([127, 0, 0, 1], 7400).into() };
/// let config = Config { record: Record::new(identity), seeds: vec![([127, 0, 0, 1], 7401).into()], profile: Profile::Lan };
/// let mut membership = Membership::new(config, 42, Time::ZERO);
/// assert!(matches!(membership.poll_output(), Some(Output::DialSeed { .. })));
/// let registration = membership.take_up(Time::ZERO, RoleName::new("db:master")?, 0)?;
/// assert_eq!(membership.record().roles.values().next(), Some(&registration));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Membership {
    pub(crate) now: Time,
    pub(crate) tempo: Tempo,
    pub(crate) phase: Phase,
    pub(crate) swim: Swim,
    pub(crate) probes: Probes,
    pub(crate) roll_call: Option<RollCall>,
    pub(crate) heartbeats: Heartbeats,
    /// Whether this node is a process that gets its daemon's heartbeats.
    pub(crate) is_watched: bool,
    /// Whether any member has ever been a daemon that watches.
    pub(crate) has_watchers: bool,
    pub(crate) downstream: Downstream,
    pub(crate) handshakes: Handshakes,
    pub(crate) registry: Registry,
    pub(crate) gossip: Gossip,
    /// The version of this node's record that its processes have been sent.
    pub(crate) passed_down: Option<(Epoch, u64)>,
    pub(crate) peers: Peers,
    /// The direct peers whose certificates restrict them.
    pub(crate) certified: BTreeMap<NodeId, May>,
    pub(crate) revocations: Revocations,
    /// Set if this node has a credential.
    pub(crate) guest: Option<Guest>,
    /// The sender of the last packet or frame.
    pub(crate) heard: Option<NodeId>,
    pub(crate) seeds: Seeds,
    pub(crate) lookout: Lookout,
    pub(crate) tombs: Tombs,
    pub(crate) newcomers: Newcomers,
    pub(crate) wants: Wants,
    pub(crate) assemblies: Assemblies,
    pub(crate) incarnations: KnownIncarnations,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) outputs: VecDeque<Output>,
    /// When a digest is next sent to a random peer, unless one is piggybacked on a probe before.
    pub(crate) next_exchange: Time,
    /// How many peers were sent a digest on connecting since the last exchange.
    pub(crate) greeted: u32,
    /// How many more bytes of records each peer may get until the next exchange.
    pub(crate) answered: BTreeMap<NodeId, usize>,
    /// The large records that peers were sent since the last exchange, by the peer and the record's node.
    pub(crate) sent_large: BTreeMap<(NodeId, NodeId), SentRecord>,
    pub(crate) join: Join,
    /// When the nodes that are declared down are next contacted, if there are any.
    pub(crate) next_reach: Time,
    /// When the members' suspicion states are next checked, if any may have changed.
    pub(crate) next_watch: Time,
    /// The earliest of all deadlines.
    deadline: Option<Time>,
    last_stall: Option<Time>,
}

/// Whether this node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Active,
    /// The node left or was superseded, and produces no more output.
    Over,
}

impl Membership {
    /// Starts a mesh of one, and looks for the seeds.
    ///
    /// Equal arguments and equal calls give equal outputs, on every machine.
    ///
    /// # Panics
    /// If the record does not pass [`Record::check`]: no peer would accept it.
    #[must_use]
    pub fn new(config: Config, seed: u64, now: Time) -> Self {
        let Config {
            record,
            seeds,
            profile,
        } = config;
        record.check().expect("the caller checked the record");
        let tempo = Tempo::of(profile);
        let mut rng = fork(seed, 1);
        let mut peers = Peers::default();
        peers.daemon = record.daemon();
        let mut membership = Membership {
            now,
            tempo,
            phase: Phase::Active,
            swim: Swim::new(record.identity, tempo, fork(seed, 2)),
            probes: Probes::default(),
            roll_call: None,
            heartbeats: Heartbeats::new(now, tempo.probe_period),
            is_watched: record.may().is_guest(),
            guest: record.may().is_guest().then(|| Guest::new(now)),
            revocations: Revocations::default(),
            has_watchers: false,
            downstream: Downstream::default(),
            handshakes: Handshakes::default(),
            seeds: Seeds::new(now, seeds, record.identity.addr),
            lookout: Lookout::default(),
            registry: Registry::new(record),
            gossip: Gossip::new(tempo.gossip_period),
            passed_down: None,
            peers,
            certified: BTreeMap::new(),
            heard: None,
            tombs: Tombs::default(),
            newcomers: Newcomers::default(),
            wants: Wants::default(),
            assemblies: Assemblies::default(),
            incarnations: KnownIncarnations::default(),
            next_exchange: now + jitter(&mut rng, tempo.exchange_period),
            greeted: 0,
            answered: BTreeMap::new(),
            sent_large: BTreeMap::new(),
            join: Join::new(now),
            next_reach: now,
            next_watch: now,
            rng,
            outputs: VecDeque::new(),
            deadline: None,
            last_stall: None,
        };
        membership.dial_seeds();
        membership.find_deadline();
        membership
    }

    /// The number of other nodes that are remembered: members, and nodes that are down or have left.
    ///
    /// It is bounded by the number of live nodes plus the limit on tombstones, however many nodes came and went.
    #[must_use]
    pub fn remembered(&self) -> usize {
        self.registry.members().count() + self.tombs.len()
    }

    /// Handles an input; a peer's bytes cannot make it fail.
    pub fn handle(&mut self, now: Time, input: Input) {
        if !self.begin(now) {
            return;
        }
        match input {
            Input::PeerConnected(identity) => self.on_connected(identity),
            Input::PeerDisconnected(id) => self.on_disconnected(id),
            Input::LinkIdleClosed(id) => self.on_idle_closed(id),
            Input::PeerIndirect(id) => self.on_indirect(id),
            Input::Datagram { from, bytes } => {
                self.on_heard(from);
                self.on_datagram(from, &bytes, true);
            }
            Input::DatagramOfStranger { from, bytes } => {
                self.on_heard(from);
                self.on_datagram(from, &bytes, false);
            }
            Input::Frame { from, bytes } => {
                self.on_heard(from);
                self.on_frame(from, &bytes);
            }
            Input::Changes { from, bytes } => self.on_changes(from, &bytes),
            Input::Timeout => {
                self.run_guest();
                self.run_heartbeats();
                self.run_probes();
                self.run_roll_call();
                self.swim.on_timeout(self.now, self.is_watched);
            }
        }
        self.finish();
    }

    fn on_heard(&mut self, from: NodeId) {
        self.swim.on_heard(self.now);
        self.heartbeats.on_heard(from);
        self.peers.on_heard(from);
        if let Some(call) = &mut self.roll_call {
            call.on_heard(from);
        }
        self.heard = Some(from);
        self.on_heard_as_guest(from);
        self.on_heard_as_lookout(from);
    }

    /// What is to be done next; drain to `None` after every call that takes `now`.
    #[inline]
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        if output.is_none() {
            // Clearing resets the ring to its start, which is still in the processor's caches.
            self.outputs.clear();
            if self.outputs.capacity() > OUTPUTS_ROOM {
                // Frees the capacity left over from a burst, such as a mass join.
                self.outputs = VecDeque::new();
            }
        }
        output
    }

    /// Whether [`Membership::poll_output`] has anything to return.
    #[inline]
    #[must_use]
    pub fn has_output(&self) -> bool {
        !self.outputs.is_empty()
    }

    /// When to call `handle` with `Input::Timeout` at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.deadline
    }

    /// When this process last resumed after a stall, whichever input came first.
    #[must_use]
    pub fn last_stall(&self) -> Option<Time> {
        self.last_stall
    }

    /// Recomputes the cached deadline.
    pub(crate) fn find_deadline(&mut self) {
        self.review_lookout();
        self.deadline = self.next_deadline();
    }

    fn next_deadline(&self) -> Option<Time> {
        if self.phase == Phase::Over {
            return None;
        }
        Time::first_of([
            self.detection_deadline(),
            self.gossip.deadline(),
            self.downstream.deadline(),
            self.peers.deadline(),
            self.seeds.deadline(),
            self.lookout.deadline(),
            self.wants.deadline(),
            (!self.is_watched).then_some(self.next_exchange),
            (!self.tombs.is_empty() && !self.is_watched).then_some(self.next_reach),
            self.swim.in_doubt().then_some(self.next_watch),
        ])
    }

    /// The next deadline of failure detection.
    fn detection_deadline(&self) -> Option<Time> {
        Time::first_of([
            self.swim.deadline(),
            self.probes.deadline(),
            self.roll_call.as_ref().map(|call| call.next),
            self.heartbeats.deadline(),
            self.guest.as_ref().map(|guest| guest.moves_at),
        ])
    }

    /// Looks for the mesh at these addresses instead of the former seeds; at most [`SEEDS_MAX`](crate::SEEDS_MAX) of them count.
    ///
    /// An address that was a seed before is dialled when it was due anyway, another one at once.
    pub fn set_seeds(&mut self, now: Time, seeds: Vec<SocketAddr>) {
        if self.begin(now) {
            self.seeds.replace(self.now, seeds);
            self.lookout.retain(|addr| self.seeds.contains(addr));
            self.dial_seeds();
            self.find_deadline();
        }
    }

    /// Tells the mesh that this node leaves; the farewell is the last output.
    pub fn leave(&mut self, now: Time) {
        if !self.begin(now) {
            return;
        }
        let own = self.swim.identity();
        let farewell = Frame::Farewell(own.0).encode();
        for to in self.peers.ids() {
            self.outputs.push_back(Output::Frame {
                to,
                bytes: farewell.clone(),
            });
        }
        let members = self.registry.members().map(|member| member.record.identity);
        for to in sample(&mut self.rng, members, FAREWELLS_MAX) {
            let down = SwimMember::new(own, LEFT, State::Down);
            let swim = packet(own, SwimId(to), Message::Gossip, &[down]);
            let bytes = PacketBuilder::new(self.registry.side(), &shorten(&swim)).finish();
            self.outputs.push_back(Output::Datagram { to, bytes });
        }
        self.phase = Phase::Over;
        self.find_deadline();
    }

    /// This node's own record.
    #[must_use]
    pub fn record(&self) -> &Record {
        self.registry.own()
    }

    /// The live member with this id; this node itself is not among them.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.registry.member(id)
    }

    /// Whether a node is a member, or the limit of members lets it become one.
    #[must_use]
    pub fn has_room_for(&self, id: NodeId) -> bool {
        self.swim.active() < MEMBERS_MAX || self.live_epoch(id).is_some()
    }

    /// Whether a live member is suspect, as [`Member::liveness`] says too.
    #[must_use]
    pub fn is_suspect(&self, id: NodeId) -> bool {
        self.registry.is_suspect(id)
    }

    /// After this long without any packet, something is wrong near this node.
    #[must_use]
    pub fn silence(&self) -> Duration {
        self.tempo.silence()
    }

    /// The live members in the order of their ids; this node itself is not among them.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.registry.members()
    }

    /// The epoch in which a node is alive, whether its record is known or not.
    pub(crate) fn live_epoch(&self, id: NodeId) -> Option<Epoch> {
        let stamp = self.wants.vital(id).or_else(|| self.registry.stamp(id));
        stamp.map(|stamp| stamp.epoch)
    }

    /// Advances the clock; returns whether this node is still active.
    pub(crate) fn begin(&mut self, now: Time) -> bool {
        self.now = self.now.max(now);
        if (self.deadline).is_some_and(|deadline| self.now.since(deadline) >= STALL_MIN) {
            self.last_stall = Some(self.now);
        }
        let late = self
            .detection_deadline()
            .map(|deadline| self.now.since(deadline));
        if let Some(late) = late.filter(|late| *late > self.tempo.probe_rtt) {
            self.swim.put_off(late);
            self.probes.put_off(late);
            self.roll_call = None;
            self.heartbeats.put_off(late);
            self.guest.iter_mut().for_each(|guest| guest.put_off(late));
        }
        self.check_handshakes();
        self.phase == Phase::Active
    }

    /// Runs the timers that are due, and applies their effects.
    fn finish(&mut self) {
        self.check_daemon();
        self.settle();
        self.find_deadline();
        // Usually nothing is due.
        if self.deadline.is_none_or(|deadline| deadline > self.now) {
            return;
        }
        self.watch();
        self.hail();
        self.reach();
        self.fetch();
        self.exchange();
        self.dial_seeds();
        self.look_out();
        self.settle();
        self.spread();
        self.flush_downstream();
        self.find_deadline();
    }

    /// Announces this node to connected peers that are not members.
    fn hail(&mut self) {
        for identity in self.peers.take_hails(self.now) {
            self.swim.announce(self.now, identity);
        }
    }

    fn dial_seeds(&mut self) {
        if self
            .seeds
            .deadline()
            .is_none_or(|deadline| deadline > self.now)
        {
            return;
        }
        let alone = self.swim.active() == 0;
        let has_member_at = |addr| {
            self.registry
                .members()
                .any(|member| member.record.identity.addr == addr)
        };
        for addr in self
            .seeds
            .take_due(self.now, alone, has_member_at, &mut self.rng)
        {
            self.outputs.push_back(Output::DialSeed { addr });
        }
    }

    /// Emits an event for the layer above.
    pub(crate) fn tell(&mut self, event: Event) {
        if !matches!(event, Event::Updated(_)) {
            self.lookout.on_members_changed();
        }
        self.outputs.push_back(Output::Event(Box::new(event)));
    }

    pub(crate) fn send_frames(&mut self, to: NodeId, frames: Vec<Bytes>) {
        self.outputs
            .extend(frames.into_iter().map(|bytes| Output::Frame { to, bytes }));
    }

    /// Sends SWIM updates to one node.
    pub(crate) fn send_updates(&mut self, to: SwimId, updates: &[SwimMember<SwimId>]) {
        let swim = packet(self.swim.identity(), to, Message::Gossip, updates);
        self.send_swim(to, &swim);
    }

    pub(crate) fn send_swim(&mut self, to: SwimId, swim: &[u8]) {
        if !self.affords(to.id()) {
            return;
        }
        let bytes = self.begin_packet(swim).finish();
        self.outputs.push_back(Output::Datagram { to: to.0, bytes });
    }

    /// Begins a datagram with one of SWIM's packets.
    pub(crate) fn begin_packet(&self, swim: &[u8]) -> PacketBuilder {
        let mut packet = PacketBuilder::new(self.registry.side(), &shorten(swim));
        if is_refusal(swim) {
            packet.add(&News::Weight(self.weight()).encode());
        }
        packet
    }
}

/// A deadline that is this long past shows that the process has stalled.
const STALL_MIN: Duration = Duration::from_secs(1);
/// How many members learn of a leave by a packet; every connected peer learns of it by a frame.
const FAREWELLS_MAX: usize = 128;
/// The capacity that the empty output queue may keep.
const OUTPUTS_ROOM: usize = 64;

/// The most other members that a node admits, whatever peers send.
pub const MEMBERS_MAX: usize = 8_192;
