//! A daemon answers for the processes that are attached to it, so that they neither probe nor are probed.
//!
//! Every other probe period it sends them all a heartbeat with its digest, and probes those that do not answer.
//! A process is *covered* while its daemon is a member that watches it, their link works, and it is not suspect. Otherwise it is probed like any member.
//! A process that misses the heartbeats probes its daemon, and only if that fails the other members.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use foca::{Member as SwimMember, Message, State};
use rand::RngExt as _;

use crate::dissemination::registry::Registry;
use crate::id::SwimId;
use crate::membership::Membership;
use crate::swim::is_active;
use crate::swim::suspicion::CONFIRMATIONS_MAX;
use crate::wire::codec::shorten;
use crate::wire::entry::Digest;
use crate::wire::packet::{News, PacketBuilder};
use crate::{Liveness, NodeId, Output, Time};

/// The probe periods between two heartbeats. Those of the default profile replace QUIC's keep-alives.
const HEARTBEAT_PROBES: u32 = 2;
/// If many processes are silent at once, they are probed only after so many more heartbeats.
const CROWDED_HEARTBEATS: u32 = 2;
/// A process waits one more probe period for its daemon for each so many members, up to a limit.
const MEMBERS_IN_A_PERIOD: u32 = 32;
const ALLOWANCE_PERIODS_MAX: u32 = 30;
/// While records keep changing, digests differ anyway, and only one in so many heartbeats has one.
const DIGEST_HEARTBEATS: u32 = 5;
/// The farewell of a process that has left may arrive this long after the end of its connection.
const FAREWELL_DELAY: Duration = Duration::from_millis(200);

/// The timers of a daemon, or of a process.
#[derive(Default)]
pub(crate) struct Heartbeats {
    next: Option<Time>,
    /// The processes that have not answered the last one, and when they are probed.
    silent: BTreeSet<NodeId>,
    check_at: Time,
    /// Since when many processes have missed every heartbeat, and when they last did.
    crowded: Option<(Time, Time)>,
    /// When this process misses its daemon's next heartbeat.
    missed_at: Option<Time>,
    /// Until this time a process that has just started waits for heartbeats: it does not know yet how many others start with it.
    starting_until: Time,
    /// Whether the time that a large mesh adds has been granted since the last heartbeat.
    is_extended: bool,
    /// Whether this process waits for a heartbeat before it relies on its daemon again.
    has_missed: bool,
    /// The processes whose connections have ended, and when they are declared down.
    ended: VecDeque<(Time, SwimId)>,
    /// The digest at the last heartbeat, and how many heartbeats in a row had none.
    digest: Option<Digest>,
    without_digest: u32,
}

impl Heartbeats {
    pub(crate) fn new(now: Time, probe_period: Duration) -> Self {
        Heartbeats {
            starting_until: now + probe_period * ALLOWANCE_PERIODS_MAX,
            ..Heartbeats::default()
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        let check_at = (!self.silent.is_empty()).then_some(self.check_at);
        let ended = self.ended.front().map(|(at, _)| *at);
        Time::first_of([self.next, check_at, self.missed_at, ended])
    }

    /// Postpones everything by the time for which this process did not run.
    pub(crate) fn put_off(&mut self, late: Duration) {
        self.next = self.next.map(|at| at + late);
        self.check_at = self.check_at + late;
        self.missed_at = self.missed_at.map(|at| at + late);
        self.ended.iter_mut().for_each(|(at, _)| *at = *at + late);
    }

    pub(crate) fn on_heard(&mut self, from: NodeId) {
        self.silent.remove(&from);
    }
}

impl Registry {
    /// Whether a daemon answers for this member.
    pub(crate) fn is_covered(&self, id: NodeId) -> bool {
        let Some(member) = self.member(id) else {
            return false;
        };
        let process = &member.record;
        let own = self.own();
        let daemon = process.daemon().and_then(|id| {
            if id == own.identity.id {
                Some(own)
            } else {
                Some(&self.member(id)?.record)
            }
        });
        member.liveness == Liveness::Alive
            && daemon.is_some_and(|daemon| {
                daemon.is_watching
                    && !daemon.unreachable.contains(&id)
                    && !process.unreachable.contains(&daemon.identity.id)
            })
    }
}

impl Membership {
    /// Declares down a process that was attached to this node, because its connection to the daemon has ended.
    ///
    /// If it still runs, it goes on in another incarnation.
    pub fn declare_ended(&mut self, now: Time, id: NodeId) {
        let own = self.registry.own().identity.id;
        let member = self
            .registry
            .member(id)
            .filter(|member| member.record.daemon() == Some(own));
        let node = member.map(|member| SwimId(member.record.identity));
        if let Some(node) = node.filter(|_| self.begin(now)) {
            let at = self.now + FAREWELL_DELAY;
            self.heartbeats.ended.push_back((at, node));
            self.find_deadline();
        }
    }

    pub(crate) fn declare_down(&mut self, node: SwimId) {
        if self.live_epoch(node.id()) != Some(node.epoch()) {
            return;
        }
        let down = SwimMember::new(node, 0, State::Down);
        self.swim.apply(self.now, [down.clone()]);
        self.settle();
        // Gossip alone would take several rounds.
        let peers = self
            .peers
            .others()
            .filter_map(|id| self.registry.member(id));
        let peers: Vec<SwimId> = peers.map(|member| SwimId(member.record.identity)).collect();
        for to in peers {
            self.send_updates(to, std::slice::from_ref(&down));
        }
    }

    /// Whether this node is an attached process that gets its daemon's heartbeats.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Whether this node's round includes a member.
    pub(crate) fn is_target(&self, id: NodeId) -> bool {
        self.live_epoch(id).is_some() && !self.registry.is_covered(id)
    }

    /// Tells SWIM how many members cannot be counted on to confirm a suspicion. A process that has lost its daemon counts on the other processes.
    pub(crate) fn count_probers(&mut self) {
        let counts = self.has_watchers && self.peers.daemon.is_none();
        let members = self.registry.members().take_while(|_| counts);
        self.swim.set_covered(
            members
                .filter(|member| member.record.attached.is_some())
                .count(),
        );
    }

    /// This process's daemon, if that watches it and has not been found to fail.
    pub(crate) fn silent_daemon(&self) -> Option<NodeId> {
        let id = self.peers.working_daemon()?;
        // Its record, or the version that says that it watches, may be on the way.
        let is_starting = self.now < self.heartbeats.starting_until;
        let is_sound = match self.registry.member(id) {
            // Heartbeats are better evidence than the suspicions of others.
            Some(daemon) => {
                (daemon.record.is_watching || is_starting)
                    && (self.is_watched || daemon.liveness == Liveness::Alive)
            }
            None => is_starting && self.tombs.epoch(id).is_none(),
        };
        is_sound.then_some(id)
    }

    /// This process's connection to its daemon has ended, so it does not wait for further heartbeats.
    pub fn on_daemon_ended(&mut self, now: Time) {
        if self.begin(now) && self.is_watched {
            self.heartbeats.has_missed = true;
            self.end_watched(Duration::ZERO);
            self.find_deadline();
        }
    }

    /// A process has attached to this node.
    pub(crate) fn begin_watching(&mut self) {
        let first = self.now + self.heartbeat_period();
        self.heartbeats.next.get_or_insert(first);
        if !self.registry.own().is_watching {
            self.has_watchers = true;
            self.change_head(self.now, |head| head.is_watching = true);
        }
    }

    /// A daemon has gone, so its processes join the round.
    ///
    /// They may have gone with it. Each is probed at once by about as many nodes as it takes to confirm that.
    pub(crate) fn uncover(&mut self, daemon: NodeId) {
        let records = self.registry.members().map(|member| &member.record);
        let orphans = records.filter(|record| record.daemon() == Some(daemon));
        let orphans: Vec<NodeId> = orphans.map(|record| record.identity.id).collect();
        self.count_probers();
        for id in orphans {
            self.add_to_round(id);
            if self.peers.daemon.is_none()
                && self.rng.random_range(0..self.swim.probers()) <= CONFIRMATIONS_MAX
            {
                self.begin_probe(id, false);
            }
        }
    }

    /// Makes a watched process probe again if its daemon has failed, and else spares it the rounds of gossip.
    pub(crate) fn check_daemon(&mut self) {
        match (self.silent_daemon(), self.is_watched) {
            _ if self.guest.is_some() => {}
            (None, true) => self.end_watched(self.overload_allowance()),
            (None, false) => self.heartbeats.has_missed = false,
            (Some(_), false) if !self.heartbeats.has_missed => self.await_heartbeat(),
            (Some(_), _) => {}
        }
        if self.is_watched {
            self.swim.finish_gossip(self.now);
        }
    }

    /// Lets this process probe again, after a pause.
    fn end_watched(&mut self, pause: Duration) {
        self.is_watched = false;
        self.heartbeats.missed_at = None;
        self.swim.adapt(false);
        self.handshakes.not_before = self.now + pause;
        self.check_handshakes();
        self.probes
            .resume(self.now + self.tempo.gossip_period + pause);
    }

    /// How much longer a process waits for its daemon in a large mesh, where a burst of news keeps machines busy for longer.
    fn overload_allowance(&self) -> Duration {
        let members = u32::try_from(self.registry.len()).unwrap_or(u32::MAX);
        self.tempo.probe_period * (members / MEMBERS_IN_A_PERIOD).min(ALLOWANCE_PERIODS_MAX)
    }

    fn await_heartbeat(&mut self) {
        let patience = self.swim.health.scale(self.tempo.probe_rtt);
        self.heartbeats.missed_at = Some(self.now + self.heartbeat_period() + patience);
        self.heartbeats.is_extended = false;
        self.heartbeats.has_missed = false;
        if !std::mem::replace(&mut self.is_watched, true) {
            self.probes.cancel();
            self.swim.drop_suspicions();
            self.swim.adapt(true);
            self.handshakes.not_before = self.now;
        }
        self.probes.pause();
    }

    /// Sends heartbeats and follows up on them, or notices that they do not come.
    pub(crate) fn run_heartbeats(&mut self) {
        let now = self.now;
        while let Some(&(at, node)) = self.heartbeats.ended.front()
            && at <= now
        {
            self.heartbeats.ended.pop_front();
            self.declare_down(node);
        }
        let is_missed = |heartbeats: &Heartbeats| heartbeats.missed_at.is_some_and(|at| at <= now);
        if is_missed(&self.heartbeats) && !self.heartbeats.is_extended {
            self.heartbeats.is_extended = true;
            let until = now + self.overload_allowance();
            self.heartbeats.missed_at = Some(until.max(self.heartbeats.starting_until));
        }
        if is_missed(&self.heartbeats) {
            self.heartbeats.has_missed = true;
            self.end_watched(Duration::ZERO);
        }
        if !self.heartbeats.silent.is_empty() && self.heartbeats.check_at <= now {
            self.probe_silent();
        }
        if self.heartbeats.next.take_if(|at| *at <= now).is_some() {
            self.send_heartbeats();
        }
    }

    fn probe_silent(&mut self) {
        let silent = std::mem::take(&mut self.heartbeats.silent);
        // The machine is more likely to be overloaded than so many processes to have stopped.
        if silent.len() > 2 && 3 * silent.len() > self.peers.processes().count() {
            self.swim.health.worsen();
            let now = self.now;
            let period = self.heartbeat_period();
            let lasts = self
                .heartbeats
                .crowded
                .filter(|(_, last)| now.since(*last) < 2 * period);
            let since = lasts.map_or(now, |(since, _)| since);
            self.heartbeats.crowded = Some((since, now));
            if now.since(since) < period * CROWDED_HEARTBEATS {
                return;
            }
        }
        for id in silent {
            self.begin_probe(id, false);
        }
    }

    fn send_heartbeats(&mut self) {
        let processes = self
            .peers
            .processes()
            .filter_map(|id| self.registry.member(id));
        let processes: Vec<_> = processes.map(|member| member.record.identity).collect();
        let digest = self.registry.digest();
        let heartbeats = &mut self.heartbeats;
        let mut news = vec![News::Heartbeat.encode()];
        heartbeats.without_digest += 1;
        if heartbeats.digest.replace(digest) == Some(digest)
            || heartbeats.without_digest == DIGEST_HEARTBEATS
        {
            heartbeats.without_digest = 0;
            news.push(News::Digest(digest).encode());
        }
        for &to in &processes {
            let ping = self.swim.packet(SwimId(to), Message::Ping(0));
            let mut packet = PacketBuilder::new(self.registry.side(), &shorten(&ping));
            for news in &news {
                packet.add(news);
            }
            let bytes = packet.finish();
            self.outputs.push_back(Output::Datagram { to, bytes });
            self.heartbeats.silent.insert(to.id);
        }
        let patience = self.swim.health.scale(self.tempo.probe_rtt);
        self.heartbeats.check_at = self.now + patience.min(self.heartbeat_period());
        self.heartbeats.next = (!processes.is_empty()).then(|| self.now + self.heartbeat_period());
    }

    pub(crate) fn on_heartbeat(&mut self, from: NodeId) {
        if self.guest.is_none() {
            if self.silent_daemon() != Some(from) {
                return;
            }
            self.swim.health.improve();
            self.note_vouching(from);
            self.await_heartbeat();
        }
        self.begin_exchange();
        self.next_watch = self.now;
    }

    /// Whether a watched process has to pass on these updates: its daemon gossips about all others.
    pub(crate) fn concerns_this_node(&self, updates: &[SwimMember<SwimId>]) -> bool {
        let own = self.swim.identity();
        updates
            .iter()
            .any(|update| *update.id() == own && is_active(update))
    }

    pub(crate) fn heartbeat_period(&self) -> Duration {
        self.tempo.probe_period * HEARTBEAT_PROBES
    }
}
