//! From a QUIC connection to a link, and on to its end.
//!
//! [`Setup`] identifies the peer, and settles whether to keep this connection (see [`crate::peers`]).
//! [`AnnouncedLink`] announces the link, starts its reader and writer, and reports its end.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, RecvStream, SendStream, WriteError};
use rolecast_membership::{May, NodeId};
use rustls::pki_types::UnixTime;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

use crate::event::{LinkEnd, TransportEvent};
use crate::link::{Link, chain_of};
use crate::peers::{Peers, Proposal};
use crate::preface::Preface;
use crate::problem::{Problem, code};
use crate::reader::read_link;
use crate::shared::{Shared, lock};
use crate::trust::node_id_of;
use crate::writer::write_link;

/// A connection whose QUIC handshake is done.
pub(crate) struct Setup {
    pub(crate) shared: Arc<Shared>,
    pub(crate) connection: Connection,
    pub(crate) addr: SocketAddr,
    pub(crate) dialled: bool,
}

impl Setup {
    /// Settles with the peer whether this connection is the link between the two, and announces it; `None` if another one is.
    ///
    /// On an error the connection is closed with the reason.
    pub(crate) async fn run(
        &self,
        expected: Option<NodeId>,
        deadline: Instant,
    ) -> Result<Option<AnnouncedLink>, Problem> {
        let settled = timeout_at(deadline, self.settle(expected))
            .await
            .unwrap_or(Err(Problem::TimedOut))
            .map_err(Problem::seen_from_here);
        match settled {
            Err(problem) if problem.is_duplicate() => Ok(None),
            Err(problem) => {
                let (code, words) = problem.to_peer();
                self.connection.close(code, words.as_bytes());
                Err(problem)
            }
            Ok(announced) => Ok(announced),
        }
    }

    async fn settle(&self, expected: Option<NodeId>) -> Result<Option<AnnouncedLink>, Problem> {
        let version = self.shared.version;
        version.check(&self.connection, self.dialled).await?;
        let (peer, may) = self.identify()?;
        if expected.is_some_and(|expected| expected != peer) {
            return Err(Problem::NotExpected(peer));
        }
        let control = self.connection.open_uni().await?;
        let data = self.connection.open_uni().await?;
        let bulk = self.connection.open_uni().await?;
        for (stream, priority) in [(&control, CONTROL_PRIORITY), (&bulk, BULK_PRIORITY)] {
            stream.set_priority(priority).map_err(WriteError::from)?;
        }
        let decides = lock(&self.shared.peers).decides(peer);
        if peer == self.shared.node_id {
            Err(self.meet_oneself(control).await)
        } else if decides {
            self.decide(peer, may, [control, data, bulk]).await
        } else {
            self.follow(peer, may, [control, data, bulk]).await
        }
    }

    /// At the end that decides: awaits the proposal, then takes the connection or closes it.
    async fn decide(
        &self,
        peer: NodeId,
        may: May,
        sends: [SendStream; 3],
    ) -> Result<Option<AnnouncedLink>, Problem> {
        let mut control = self.connection.accept_uni().await?;
        let theirs = Preface::read(&mut control).await?;
        let link = self.link(peer, may);
        let ours = self.preface(Proposal::default());
        let mut peers = self.peers()?;
        let decision = peers.decide(peer, theirs.proposal, theirs.instance, link.clone());
        let announce = || AnnouncedLink::announce(self, link, sends, control, Some(ours));
        Ok(self.conclude(peers, decision, announce))
    }

    /// At the end that follows: proposes the connection and awaits the decision.
    async fn follow(
        &self,
        peer: NodeId,
        may: May,
        mut sends: [SendStream; 3],
    ) -> Result<Option<AnnouncedLink>, Problem> {
        let proposed = Proposed::new(&self.shared, peer);
        self.preface(proposed.proposal).write(&mut sends[0]).await?;
        let mut control = self.connection.accept_uni().await?;
        let theirs = Preface::read(&mut control).await?;
        let link = self.link(peer, may);
        let attempt = proposed.proposal.attempt;
        let mut peers = self.peers()?;
        let replaced = peers.accepted(peer, attempt, theirs.instance, link.clone());
        let announce = || AnnouncedLink::announce(self, link, sends, control, None);
        Ok(self.conclude(peers, Ok(replaced), announce))
    }

    /// Announces this connection as the link and closes the one it replaces, or closes this connection as a duplicate.
    fn conclude(
        &self,
        peers: MutexGuard<'_, Peers<Link>>,
        decision: Result<Option<Link>, ()>,
        announce: impl FnOnce() -> AnnouncedLink,
    ) -> Option<AnnouncedLink> {
        // Under the lock, so that the driver sees links in the order in which they replace each other.
        // An uncalled closure keeps its streams until the connection is closed; otherwise the peer might see the streams end first, and take that for a protocol violation.
        let announced = if decision.is_ok() {
            Some(announce())
        } else {
            None
        };
        drop(peers);
        match decision {
            Ok(replaced) => close_replaced(replaced),
            Err(()) => {
                let words = b"there is another connection between the two nodes";
                self.connection.close(code::DUPLICATE, words);
            }
        }
        announced
    }

    /// The peer has this node's own key: finds out whether it is this process.
    async fn meet_oneself(&self, mut control: SendStream) -> Problem {
        let met = async {
            self.preface(Proposal::default())
                .write(&mut control)
                .await?;
            let mut incoming = self.connection.accept_uni().await?;
            Preface::read(&mut incoming).await
        };
        let (own, theirs) = match met.await {
            Ok(theirs) => (self.shared.instance, theirs.instance),
            Err(problem) => return problem,
        };
        if theirs != own {
            let twin = TransportEvent::Twin { instance: theirs };
            self.shared.queue.push(twin);
        }
        if theirs < own {
            // The earlier incarnation has to learn of this one before the connection ends.
            let _ = timeout(TWIN_PATIENCE, self.connection.closed()).await;
        }
        Problem::SameKey {
            same_process: theirs == own,
        }
    }

    /// The table of peers, in which links are entered unless the transport is closing.
    fn peers(&self) -> Result<MutexGuard<'_, Peers<Link>>, Problem> {
        let peers = lock(&self.shared.peers);
        if self.shared.closing.load(Ordering::Relaxed) {
            return Err(Problem::Closing);
        }
        Ok(peers)
    }

    fn preface(&self, proposal: Proposal) -> Preface {
        Preface {
            instance: self.shared.instance,
            proposal,
        }
    }

    fn link(&self, peer: NodeId, may: May) -> Link {
        Link::new(&self.shared, peer, self.addr, self.connection.clone(), may)
    }

    /// The peer's id and its restriction, from its certificates.
    pub(crate) fn identify(&self) -> Result<(NodeId, May), Problem> {
        let chain = chain_of(&self.connection);
        let trust = &self.shared.trust;
        let none = || Problem::Violation("it shows no certificate".to_owned());
        let peer = node_id_of(chain.first().ok_or_else(none)?).map_err(Problem::Violation)?;
        let invalid = || Problem::Refused("its chain is not that of a valid credential".to_owned());
        let may = trust.may_of(&chain, UnixTime::now()).ok_or_else(invalid)?;
        match trust.objection(&may) {
            Some(why) => Err(Problem::Refused(why)),
            None => Ok((peer, may)),
        }
    }
}

/// How long a process waits for an earlier incarnation of its key to learn of it.
const TWIN_PATIENCE: Duration = Duration::from_secs(1);

/// A proposal that is withdrawn unless it was accepted.
struct Proposed<'a> {
    shared: &'a Shared,
    peer: NodeId,
    proposal: Proposal,
}

impl<'a> Proposed<'a> {
    fn new(shared: &'a Shared, peer: NodeId) -> Self {
        let proposal = lock(&shared.peers).propose(peer);
        Proposed {
            shared,
            peer,
            proposal,
        }
    }
}

impl Drop for Proposed<'_> {
    fn drop(&mut self) {
        lock(&self.shared.peers).withdraw(self.peer, self.proposal.attempt);
    }
}

fn close_replaced(replaced: Option<Link>) {
    if let Some(link) = replaced {
        tracing::info!(peer = %link.peer(), link = link.id(), "link replaced by another connection to the same node");
        link.close_replaced();
    }
}

/// Control goes first; data has QUIC's default, 0.
const CONTROL_PRIORITY: i32 = 1;
/// Bulk gets what room the others leave in a packet.
const BULK_PRIORITY: i32 = -1;

/// A link that has been announced and is to be started.
#[must_use = "a link that has been announced must be started"]
pub(crate) struct AnnouncedLink {
    shared: Arc<Shared>,
    link: Link,
    sends: [SendStream; 3],
    control: RecvStream,
    /// The preface, if this end has not sent it yet.
    preface: Option<Preface>,
}

impl AnnouncedLink {
    /// Tells the driver of a link.
    pub(crate) fn announce(
        setup: &Setup,
        link: Link,
        sends: [SendStream; 3],
        control: RecvStream,
        preface: Option<Preface>,
    ) -> Self {
        let shared = setup.shared.clone();
        shared.writers.send_modify(|writers| *writers += 1);
        shared.queue.push(TransportEvent::LinkUp {
            link: link.clone(),
            peer: link.peer(),
            addr: link.addr(),
            dialled: setup.dialled,
        });
        AnnouncedLink {
            shared,
            link,
            sends,
            control,
            preface,
        }
    }

    /// Starts to carry frames: a task writes, and the driver reads.
    pub(crate) fn start(self) {
        let AnnouncedLink {
            shared,
            link,
            sends,
            control,
            preface,
        } = self;
        let preface = preface.map_or_else(Bytes::new, |preface| preface.encode());
        link.open(sends, preface);
        let writer = write_link(link.clone(), shared.clone());
        shared.tasks.spawn(writer.in_current_span());
        let queue = shared.clone();
        let ended = Ended(link.clone());
        queue
            .queue
            .adopt(Box::pin(read(shared, link, control, ended)));
    }
}

/// Stops the link's writer when the reader ends, for whatever reason.
struct Ended(Link);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.discard_queued();
    }
}

/// Reads until the connection is gone, then tells the driver of the end.
async fn read(shared: Arc<Shared>, link: Link, control: RecvStream, _ended: Ended) {
    let opened = Instant::now();
    let known = lock(&shared.packet_sizes).of(link.addr());
    let problem = read_link(&link, control, &shared).await;
    let bytes = link.stats().mtu;
    match known {
        None => lock(&shared.packet_sizes).learn(link.addr(), bytes, opened.elapsed()),
        // The path MTU has shrunk.
        Some(known) if bytes < known => lock(&shared.packet_sizes).forget(link.addr()),
        Some(_) => {}
    }
    let mut why = problem.as_link_end();
    if let LinkEnd::Violation(what) = &why {
        link.close_for_violation(what);
    }
    if let Some(closed_here) = link.discard_queued() {
        why = closed_here;
    }
    lock(&shared.peers).ended(link.peer(), |other| other.id() == link.id());
    shared.queue.push_end(TransportEvent::LinkDown {
        id: link.id(),
        peer: link.peer(),
        why,
    });
}
