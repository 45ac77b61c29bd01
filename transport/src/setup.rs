//! From a connection's first packet to a link.
//!
//! After QUIC's handshake, [`Setup`] identifies the peer, and settles whether to keep this connection (see [`crate::peers`]).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn_proto::{Connection, ConnectionError, Event, StreamId};
use rolecast_membership::{May, NodeId};
use rustls::pki_types::UnixTime;

use crate::event::{DialError, StreamKind, TransportEvent};
use crate::link::{Link, LinkState, chain_of, peers_stream};
use crate::peers::Proposal;
use crate::preface::Preface;
use crate::problem::Problem;
use crate::shared::Shared;
use crate::timing::{ANSWER, KNOCK_ANSWER, LATE, SETUP};
use crate::trust::node_id_of;
use crate::version::OtherProtocol;
use crate::writer::open_stream;

/// Why a connection was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// This node dials, and the peer must have this id if one is given.
    Dial { expected: Option<NodeId> },
    /// A brief dial of an address at which probably no node listens.
    Knock,
    /// The peer dials, and has this long.
    Incoming { patience: Duration },
}

/// A connection that is not a link yet.
pub(crate) struct Setup {
    origin: Origin,
    addr: SocketAddr,
    started: Instant,
    deadline: Instant,
    step: Step,
    /// Why the connection has ended, if it has.
    lost: Option<ConnectionError>,
    /// The system's error, if it has no route to the peer.
    no_route: Option<String>,
}

enum Step {
    Unanswered,
    Handshaking,
    Connected,
    OtherProtocol(OtherProtocol),
    /// The peer is identified, and its preface is awaited.
    Identified(Identified),
    /// An earlier incarnation of this node's key has to learn of this one before the connection ends.
    AwaitingTwin,
}

struct Identified {
    peer: NodeId,
    may: May,
    sends: [StreamId; 3],
    /// This end's proposal, if it follows.
    proposal: Option<Proposal>,
    /// What has arrived of the peer's preface.
    preface: Vec<u8>,
}

/// How a setup has ended.
pub(crate) enum Outcome {
    /// The connection is the link to its peer, and replaces the one in this slot.
    Link {
        link: Box<LinkState>,
        replaced: Option<usize>,
    },
    /// The connection is closed, and the reason has been reported.
    Ended,
}

impl Setup {
    pub(crate) fn new(origin: Origin, addr: SocketAddr, now: Instant) -> Self {
        let patience = match origin {
            Origin::Dial { .. } | Origin::Knock => SETUP,
            Origin::Incoming { patience } => patience,
        };
        Setup {
            origin,
            addr,
            started: now,
            deadline: now + patience,
            step: Step::Unanswered,
            lost: None,
            no_route: None,
        }
    }

    /// When the setup fails unless it gets further.
    pub(crate) fn deadline(&self) -> Instant {
        match (&self.step, self.origin) {
            (Step::Unanswered, Origin::Knock) => self.started + KNOCK_ANSWER,
            (Step::Unanswered, _) => self.started + ANSWER,
            _ => self.deadline,
        }
    }

    pub(crate) fn on_event(&mut self, event: Event) {
        match event {
            Event::HandshakeDataReady if matches!(self.step, Step::Unanswered) => {
                self.step = Step::Handshaking;
            }
            Event::Connected => self.step = Step::Connected,
            Event::ConnectionLost { reason } => self.lost = Some(reason),
            _ => {}
        }
    }

    /// QUIC assumes that packets get lost, and would wait for an answer.
    pub(crate) fn on_no_route(&mut self, error: String) {
        if matches!(self.step, Step::Unanswered) {
            self.no_route = Some(error);
        }
    }

    /// Takes the steps that are possible; `None` while the peer is awaited.
    pub(crate) fn advance(
        &mut self,
        quic: &mut Connection,
        slot: usize,
        now: Instant,
        shared: &mut Shared,
    ) -> Option<Outcome> {
        let problem = match self.settle(quic, slot, now, shared) {
            Ok(Some(outcome)) => return Some(outcome),
            Ok(None) => self.obstacle(now)?,
            Err(problem) => problem,
        };
        let is_handshaking = matches!(self.step, Step::Unanswered | Step::Handshaking);
        if is_handshaking && (problem == Problem::TimedOut || now - self.started >= LATE) {
            shared.packet_sizes.forget(self.addr);
        }
        self.fail(quic, now, shared, problem.seen_from_here());
        Some(Outcome::Ended)
    }

    /// Why there is no point in waiting for the peer, if there is none.
    fn obstacle(&mut self, now: Instant) -> Option<Problem> {
        let timeout = || (self.deadline() <= now).then_some(Problem::TimedOut);
        let no_route = || self.no_route.clone().map(Problem::NoRoute);
        let lost = self.lost.clone().map(Problem::from);
        let problem = lost.or_else(no_route).or_else(timeout)?;
        if matches!(self.step, Step::AwaitingTwin) {
            return Some(Problem::SameKey {
                same_process: false,
            });
        }
        Some(problem)
    }

    fn settle(
        &mut self,
        quic: &mut Connection,
        slot: usize,
        now: Instant,
        shared: &mut Shared,
    ) -> Result<Option<Outcome>, Problem> {
        if matches!(self.step, Step::Connected) {
            if now - self.started >= LATE {
                shared.packet_sizes.forget(self.addr);
            }
            self.step = match shared.version.check(quic)? {
                Some(other) => Step::OtherProtocol(other),
                None if self.lost.is_some() => return Ok(None),
                None => Step::Identified(self.identify(quic, shared)?),
            };
        }
        let identified = match &mut self.step {
            Step::Identified(identified) => identified,
            Step::OtherProtocol(other) => {
                other.advance(quic, now, self.lost.as_ref())?;
                return Ok(None);
            }
            _ => return Ok(None),
        };
        let control = peers_stream(quic, StreamKind::Control);
        let Some(theirs) = Preface::read(quic, control, &mut identified.preface)? else {
            return Ok(None);
        };
        let peer = identified.peer;
        if peer == shared.node_id {
            self.meet_oneself(theirs.instance, now, shared)?;
            return Ok(None);
        }
        let replaced = if let Some(proposal) = identified.proposal.take() {
            (shared.peers).accepted(peer, proposal.attempt, theirs.instance, slot)
        } else if self.lost.is_some() {
            return Ok(None);
        } else {
            // A duplicate is closed before this preface leaves.
            own_preface(shared, Proposal::default()).write(quic, identified.sends[0])?;
            let decision = (shared.peers).decide(peer, theirs.proposal, theirs.instance, slot);
            decision.map_err(|()| Problem::Duplicate)?
        };
        let link = Link {
            id: shared.next_link(),
            slot,
            peer,
            addr: self.addr,
            may: identified.may.clone(),
        };
        let mut state = LinkState::new(link.clone(), quic, identified.sends, shared, now);
        if let Some(reason) = self.lost.take() {
            state.on_event(quic, now, Event::ConnectionLost { reason });
        }
        self.origin.end(self.addr, true, shared);
        shared.events.push(TransportEvent::LinkUp {
            link,
            peer,
            addr: self.addr,
            dialled: !matches!(self.origin, Origin::Incoming { .. }),
        });
        let link = Box::new(state);
        Ok(Some(Outcome::Link { link, replaced }))
    }

    /// Checks the peer's certificates, opens the streams, and sends the preface unless this end decides.
    fn identify(&self, quic: &mut Connection, shared: &mut Shared) -> Result<Identified, Problem> {
        let (peer, may) = identity_of(quic, shared)?;
        if matches!(self.origin, Origin::Dial { expected: Some(expected) } if expected != peer) {
            return Err(Problem::NotExpected(peer));
        }
        let sends = [
            open_stream(quic, CONTROL_PRIORITY)?,
            open_stream(quic, 0)?,
            open_stream(quic, BULK_PRIORITY)?,
        ];
        let mut proposal = None;
        if peer == shared.node_id {
            own_preface(shared, Proposal::default()).write(quic, sends[0])?;
        } else if !shared.peers.decides(peer) {
            let proposed = shared.peers.propose(peer);
            let written = own_preface(shared, proposed).write(quic, sends[0]);
            written.inspect_err(|_| shared.peers.withdraw(peer, proposed.attempt))?;
            proposal = Some(proposed);
        }
        Ok(Identified {
            peer,
            may,
            sends,
            proposal,
            preface: Vec::new(),
        })
    }

    /// The peer has this node's own key, and this instance.
    fn meet_oneself(
        &mut self,
        theirs: u64,
        now: Instant,
        shared: &mut Shared,
    ) -> Result<(), Problem> {
        if theirs != shared.instance {
            shared
                .events
                .push(TransportEvent::Twin { instance: theirs });
        }
        if theirs >= shared.instance {
            return Err(Problem::SameKey {
                same_process: theirs == shared.instance,
            });
        }
        self.step = Step::AwaitingTwin;
        self.deadline = now + TWIN_PATIENCE;
        Ok(())
    }

    /// Closes the connection, and reports why it has not become a link.
    pub(crate) fn fail(
        &self,
        quic: &mut Connection,
        now: Instant,
        shared: &mut Shared,
        problem: Problem,
    ) {
        let (code, reason) = problem.to_peer();
        quic.close(now, code, Bytes::from(reason));
        if let Step::Identified(identified) = &self.step
            && let Some(proposal) = identified.proposal
        {
            shared.peers.withdraw(identified.peer, proposal.attempt);
        }
        if self.origin == Origin::Knock
            && problem.is_duplicate()
            && let Ok((peer, _)) = identity_of(quic, shared)
        {
            let addr = self.addr;
            (shared.events).push(TransportEvent::KnockAnswered { addr, peer });
        }
        self.origin.fail(self.addr, &problem, shared);
    }
}

impl Origin {
    /// Ends the count of a connection's setup.
    fn end(self, addr: SocketAddr, was_answered: bool, shared: &mut Shared) {
        match self {
            Origin::Dial { .. } => shared.dials.end(addr, was_answered),
            Origin::Knock => shared.dials.end_knock(addr),
            Origin::Incoming { .. } => shared.handshakes.end(addr.ip()),
        }
    }

    /// Reports a connection that has not become a link.
    pub(crate) fn fail(self, addr: SocketAddr, problem: &Problem, shared: &mut Shared) {
        self.end(addr, *problem != Problem::TimedOut, shared);
        match self {
            _ if problem.is_duplicate() => {
                tracing::debug!(%addr, "there is another connection to that node");
            }
            Origin::Dial { .. } => report_failed_dial(addr, problem, shared),
            Origin::Knock => tracing::trace!(%addr, ?problem, "knock failed"),
            Origin::Incoming { .. } => report_refusal(addr, problem, shared),
        }
    }
}

/// Logs a permanent failure as a rate-limited warning, and a peer that is merely absent at debug level.
fn report_failed_dial(addr: SocketAddr, problem: &Problem, shared: &mut Shared) {
    let is_guest = shared.trust.may().is_guest();
    let refused = |why: &str| DialError::RefusedByPeer(why.to_owned());
    let why = match problem.as_dial_error() {
        DialError::AnotherMesh if is_guest => {
            refused("the credential is of another mesh or of a retired secret")
        }
        // TLS's own words change with every second, and speak of a certificate.
        DialError::RefusedByPeer(why) if is_guest && why.starts_with("it has expired") => {
            refused("the credential has expired, by that node's clock")
        }
        why => why,
    };
    let lasts = matches!(
        why,
        DialError::AnotherMesh
            | DialError::RefusedByPeer(_)
            | DialError::CertificateRefused(_)
            | DialError::Version(_)
            | DialError::DuplicateIdentity
            | DialError::Violation(_)
    );
    if lasts && shared.obstacles.one_more(addr, &why.to_string()) {
        tracing::warn!(%addr, %why, "dial failed");
    } else {
        tracing::debug!(%addr, %why, "dial failed");
    }
    shared.events.push(TransportEvent::DialFailed { addr, why });
}

fn report_refusal(addr: SocketAddr, problem: &Problem, shared: &mut Shared) {
    let Some(why) = problem.as_refusal() else {
        return tracing::debug!(%addr, ?problem, "incoming connection given up");
    };
    // Each process and each attempt may come from another port.
    let host = SocketAddr::new(addr.ip(), 0);
    if shared.refusals.one_more(host, &why.to_string()) {
        tracing::warn!(%addr, %why, "incoming connection refused");
    } else {
        tracing::debug!(%addr, %why, "incoming connection refused");
    }
    shared.events.push(TransportEvent::Refused { addr, why });
}

/// The peer's id and its restriction, from its certificates.
fn identity_of(quic: &Connection, shared: &Shared) -> Result<(NodeId, May), Problem> {
    let chain = chain_of(quic);
    let trust = &shared.trust;
    let none = || Problem::Violation("it shows no certificate".to_owned());
    let peer = node_id_of(chain.first().ok_or_else(none)?).map_err(Problem::Violation)?;
    let invalid = || Problem::Refused("its chain is not that of a valid credential".to_owned());
    let may = trust.may_of(&chain, UnixTime::now()).ok_or_else(invalid)?;
    match trust.objection(&may) {
        Some(why) => Err(Problem::Refused(why)),
        None => Ok((peer, may)),
    }
}

fn own_preface(shared: &Shared, proposal: Proposal) -> Preface {
    Preface {
        instance: shared.instance,
        proposal,
    }
}

/// How long a process waits for an earlier incarnation of its key to learn of it.
const TWIN_PATIENCE: Duration = Duration::from_secs(1);
/// Control goes first; data has QUIC's default, 0.
const CONTROL_PRIORITY: i32 = 1;
/// Bulk gets what room the others leave in a packet.
const BULK_PRIORITY: i32 = -1;
