//! The membership of one node: its entry points and its clock.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use bytes::Bytes;
use foca::{Member as SwimMember, Message, State};
use rand::rngs::ChaCha8Rng;

use crate::codec::{packet, shorten};
use crate::frame::Frame;
use crate::gossip::Gossip;
use crate::life::Life;
use crate::lives::Lives;
use crate::packet::PacketBuilder;
use crate::peers::Peers;
use crate::random::{fork, jitter, sample};
use crate::registry::Registry;
use crate::seeds::Seeds;
use crate::swim::{LEFT, Swim};
use crate::tempo::Tempo;
use crate::tombs::Tombs;
use crate::wants::Wants;
use crate::{Config, Epoch, Event, Input, Member, NodeId, Output, Record, Time};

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
/// let registration = membership.take_up(Time::ZERO, RoleName::new("db:master")?)?;
/// assert_eq!(membership.record().roles.values().next(), Some(&registration));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Membership {
    pub(crate) now: Time,
    pub(crate) tempo: Tempo,
    pub(crate) phase: Phase,
    pub(crate) swim: Swim,
    pub(crate) registry: Registry,
    pub(crate) gossip: Gossip,
    pub(crate) peers: Peers,
    /// From whom something came last.
    pub(crate) heard: Option<NodeId>,
    pub(crate) seeds: Seeds,
    pub(crate) tombs: Tombs,
    pub(crate) wants: Wants,
    pub(crate) lives: Lives,
    pub(crate) rng: ChaCha8Rng,
    pub(crate) outputs: VecDeque<Output>,
    /// When a digest is exchanged with some peer, if none rode on a packet before.
    pub(crate) next_exchange: Time,
    /// How many peers that connected were sent one since.
    pub(crate) greeted: u32,
    /// How many bytes of records each peer that asked for some since may still get.
    pub(crate) answered: BTreeMap<NodeId, usize>,
    /// When those that are down are called, as long as there are any.
    pub(crate) next_reach: Time,
    /// When members are looked at for suspicion, if there is a doubt.
    pub(crate) next_watch: Time,
    /// The earliest of all deadlines.
    deadline: Option<Time>,
}

/// Whether this node takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Active,
    /// It left or was superseded: nothing comes out any more.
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
        let encoded = record.encode();
        let mut membership = Membership {
            now,
            tempo,
            phase: Phase::Active,
            swim: Swim::new(record.identity, tempo, fork(seed, 2)),
            seeds: Seeds::new(now, seeds, record.identity.addr),
            registry: Registry::new(record, encoded),
            gossip: Gossip::new(tempo.gossip_period),
            peers: Peers::default(),
            heard: None,
            tombs: Tombs::default(),
            wants: Wants::default(),
            lives: Lives::default(),
            next_exchange: now + jitter(&mut rng, tempo.exchange_period),
            greeted: 0,
            answered: BTreeMap::new(),
            next_reach: now,
            next_watch: now,
            rng,
            outputs: VecDeque::new(),
            deadline: None,
        };
        membership.dial_seeds();
        membership.find_deadline();
        membership
    }

    /// Of how many other nodes something is remembered: those that are members, and those that are down or left and are still called now and then.
    ///
    /// It is bounded by what lives and by the tombs that are kept, whatever came and went.
    #[must_use]
    pub fn remembered(&self) -> usize {
        self.registry.members().count() + self.tombs.len()
    }

    /// Takes in what happened; a peer's bytes cannot make it fail.
    pub fn handle(&mut self, now: Time, input: Input) {
        if !self.begin(now) {
            return;
        }
        match input {
            Input::PeerConnected(identity) => self.on_connected(identity),
            Input::PeerDisconnected(id) => self.on_disconnected(id),
            Input::LinkIdleClosed(id) => self.on_rest(id),
            Input::Datagram { from, bytes } => {
                self.on_heard(from);
                self.on_datagram(from, &bytes);
            }
            Input::Frame { from, bytes } => {
                self.on_heard(from);
                self.on_frame(from, &bytes);
            }
            Input::Timeout => self.swim.on_timeout(self.now, &self.peers),
        }
        self.finish();
    }

    fn on_heard(&mut self, from: NodeId) {
        self.swim.on_heard(self.now);
        self.heard = Some(from);
    }

    /// What is to be done next; drain to `None` after every call that takes `now`.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.outputs.pop_front();
        if output.is_none() {
            // What comes next goes where the last was, which is still in the processor's caches.
            self.outputs.clear();
            if self.outputs.capacity() > OUTPUTS_ROOM {
                // What there was to say when everybody came at once needs no room for ever.
                self.outputs = VecDeque::new();
            }
        }
        output
    }

    /// When to call `handle` with `Input::Timeout` at the latest.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.deadline
    }

    /// Takes over when something is due next.
    pub(crate) fn find_deadline(&mut self) {
        self.deadline = self.next_deadline();
    }

    fn next_deadline(&self) -> Option<Time> {
        if self.phase == Phase::Over {
            return None;
        }
        Time::first_of([
            self.swim.deadline(),
            self.gossip.deadline(),
            self.peers.deadline(),
            self.seeds.deadline(),
            self.wants.deadline(),
            Some(self.next_exchange),
            (!self.tombs.is_empty()).then_some(self.next_reach),
            self.swim.in_doubt().then_some(self.next_watch),
        ])
    }

    /// Looks for the mesh at these addresses instead of the former seeds; at most [`SEEDS_MAX`](crate::SEEDS_MAX) of them count.
    ///
    /// An address that was a seed before is dialled when it was due anyway, another one at once.
    pub fn set_seeds(&mut self, now: Time, seeds: Vec<SocketAddr>) {
        if self.begin(now) {
            self.seeds.replace(self.now, seeds);
            self.dial_seeds();
            self.find_deadline();
        }
    }

    /// Tells the mesh that this node leaves; nothing but the farewell comes out from here on.
    pub fn leave(&mut self, now: Time) {
        if !self.begin(now) {
            return;
        }
        let own = self.swim.life();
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
            let swim = packet(own, Life(to), Message::Gossip, &[down]);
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

    /// Whether a live member is suspect, as [`Member::liveness`] says too.
    #[must_use]
    pub fn is_suspect(&self, id: NodeId) -> bool {
        self.registry.is_suspect(id)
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

    /// Sets the time; says whether this node takes part at all.
    pub(crate) fn begin(&mut self, now: Time) -> bool {
        self.now = self.now.max(now);
        if self.phase == Phase::Active {
            self.swim.absorb_stall(self.now);
        }
        self.phase == Phase::Active
    }

    /// Does whatever is due, and what follows from it.
    fn finish(&mut self) {
        self.settle();
        self.find_deadline();
        // Mostly nothing is.
        if self.deadline.is_none_or(|deadline| deadline > self.now) {
            return;
        }
        self.watch();
        self.hail();
        self.reach();
        self.fetch();
        self.exchange();
        self.dial_seeds();
        self.settle();
        self.spread();
        self.find_deadline();
    }

    /// Asks connected peers that are no members to take this node in.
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
        let members = self.registry.members();
        let mut addrs: Vec<SocketAddr> = members.map(|m| m.record.identity.addr).collect();
        addrs.sort_unstable();
        let lives_at = |addr| addrs.binary_search(&addr).is_ok();
        for addr in self
            .seeds
            .take_due(self.now, alone, lives_at, &mut self.rng)
        {
            self.outputs.push_back(Output::DialSeed { addr });
        }
    }

    /// Tells the layer above.
    pub(crate) fn tell(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(Box::new(event)));
    }

    pub(crate) fn send_frames(&mut self, to: NodeId, frames: Vec<Bytes>) {
        self.outputs
            .extend(frames.into_iter().map(|bytes| Output::Frame { to, bytes }));
    }

    /// Says what this node knows of some members.
    pub(crate) fn send_updates(&mut self, to: Life, updates: &[SwimMember<Life>]) {
        let swim = packet(self.swim.life(), to, Message::Gossip, updates);
        self.send_swim(to, &swim);
    }

    pub(crate) fn send_swim(&mut self, to: Life, swim: &[u8]) {
        let bytes = PacketBuilder::new(self.registry.side(), &shorten(swim)).finish();
        self.outputs.push_back(Output::Datagram { to: to.0, bytes });
    }
}

/// How many members hear of a leave by a packet; every connected peer hears of it by a frame.
const FAREWELLS_MAX: usize = 128;
/// For so many outputs room is kept when there are none.
const OUTPUTS_ROOM: usize = 64;
