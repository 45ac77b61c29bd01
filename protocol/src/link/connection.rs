//! What carries frames to a peer: a link, a way over others, or a link at rest.
//!
//! When a peer was heard last, and how often it may speak, or is made to.
//!
//! Peers that are gone, of which only this is kept: which of their lives is over, so that none of these is heard again.
//!
//! There may be many more of them than members, since whoever sends one message comes and goes, and every step that looks at all peers would pay for them.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Epoch, NodeId, Time};

use crate::api::{LinkId, Output};
use crate::link::bulk::BulkWindow;
use crate::link::dialling::Waiting;
use crate::link::idle::Rest;
use crate::link::route::Route;
use crate::link::stream::{Stream, StreamName};
use crate::link::{Links, Peer};

/// A link that is up, or a way over others in its place.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) path: Path,
    /// The peer's life, once it has said hello.
    pub(crate) hello: Option<Epoch>,
    /// What it carries of the session, once there was something.
    pub(crate) load: Option<Box<Load>>,
}

/// How a link carries a session.
#[derive(Debug, Default)]
pub(crate) struct Load {
    /// In the order of [`StreamName::ALL`].
    pub(crate) streams: [LinkStream; 2],
    pub(crate) bulk: BulkWindow,
}

/// How frames get to a peer.
#[derive(Debug)]
pub(crate) enum Path {
    /// Over a link of this node and the peer.
    Direct(LinkId),
    /// Over other members.
    Over(Box<Route>),
    /// Over no link until there is something to send.
    IdleClosed(Rest),
}

/// How a link carries one stream of a session.
#[derive(Debug, Default)]
pub(crate) struct LinkStream {
    /// The lives whose session flows out of this link.
    pub(crate) sending: Option<(Epoch, Epoch)>,
    /// What was handed to the transport and not taken on by it.
    pub(crate) waiting: Waiting,
}

/// Bytes of a stream that may be on their way over others: enough for what is not in a hurry, and little for those who keep it meanwhile.
const ROUTE_WINDOW_BYTES: usize = 256 << 10;

impl Link {
    pub(crate) fn new(path: Path) -> Self {
        Link {
            path,
            hello: None,
            load: None,
        }
    }

    pub(crate) fn load(&mut self) -> &mut Load {
        self.load.get_or_insert_default()
    }

    /// This node's own bytes that wait in each stream.
    pub(crate) fn waiting(&self) -> [usize; 2] {
        let streams = self.load.as_ref().map(|load| load.streams.each_ref());
        streams.map_or([0; 2], |streams| streams.map(|stream| stream.waiting.own()))
    }

    /// Whether the transport has taken on everything.
    pub(crate) fn is_empty(&self) -> bool {
        let streams = self.load.iter().flat_map(|load| &load.streams);
        streams.into_iter().all(|stream| stream.waiting.is_empty())
    }

    /// How it carries a stream.
    pub(crate) fn stream_mut(&mut self, name: StreamName) -> &mut LinkStream {
        &mut self.load().streams[name as usize]
    }

    /// How many bytes of a stream may go to it before more is acknowledged.
    pub(crate) fn room(&mut self, name: StreamName, stream: &Stream) -> usize {
        let window = match (name, &self.path) {
            (StreamName::Data, Path::Direct(_)) => return usize::MAX,
            (StreamName::Data, Path::Over(_)) => ROUTE_WINDOW_BYTES,
            (StreamName::Bulk, Path::Direct(_)) => self.load().bulk.bytes(),
            (StreamName::Bulk, Path::Over(_)) => self.load().bulk.bytes().min(ROUTE_WINDOW_BYTES),
            (_, Path::IdleClosed(_)) => 0,
        };
        window.saturating_sub(stream.on_the_way_bytes())
    }

    /// Sends a frame of a stream over the link `first`, which is this one or the first one of the way; gives how many bytes others relay.
    pub(crate) fn hand_over(
        &mut self,
        (incarnation, first): (Epoch, LinkId),
        name: StreamName,
        (head, body): (Bytes, Bytes),
        out: &mut VecDeque<Output>,
    ) -> usize {
        match &mut self.path {
            Path::Direct(_) => {
                let bytes = head.len() + body.len();
                self.stream_mut(name).waiting.add_own(bytes);
                let stream_kind = name.stream_kind();
                let link = first;
                out.push_back(Output::Frame {
                    link,
                    stream_kind,
                    head,
                    body,
                });
                0
            }
            Path::Over(route) => {
                route.hand_over((incarnation, first), name.stream_kind(), (head, body), out)
            }
            // There is no first link.
            Path::IdleClosed(_) => 0,
        }
    }
}

/// What came from a peer, whatever it said.
#[derive(Debug, Default)]
pub(crate) struct Hearing {
    /// When something that is no message came over its link last.
    at: Time,
    /// How often it has said hello since then, for at most a second.
    greeted: (Time, u32),
    /// When it was last asked for something only because it was silent.
    roused_at: Option<Time>,
}

/// A peer says hello once over each link and way, and again when it goes on in another life; each is answered with all that is to be known of it.
const HELLOS_MAX: u32 = 100;
/// However many flows miss something, a silent peer is asked once in this time: any answer will do.
const ROUSED: Duration = Duration::from_secs(1);

impl Peer {
    /// When something came from it last, over its link or in its session.
    pub(crate) fn heard_at(&self) -> Time {
        let session = self.session.as_ref();
        let messages = session.and_then(|session| session.stream(StreamName::Data).received_at());
        messages.map_or(self.hearing.at, |at| at.max(self.hearing.at))
    }

    /// Whether it may say hello: not so often that answering takes all the time there is.
    pub(crate) fn may_greet(&mut self, now: Time) -> bool {
        let (since, count) = &mut self.hearing.greeted;
        if *since + Duration::from_secs(1) <= now {
            (*since, *count) = (now, 0);
        }
        *count += 1;
        *count <= HELLOS_MAX
    }
}

impl Links {
    /// Something that is no message came over the link to a peer.
    pub(crate) fn on_heard(&mut self, node: NodeId) {
        self.on_used(node);
        let now = self.now;
        if let Some(peer) = self.get_mut(node) {
            peer.hearing.at = now;
        }
    }

    /// Whether a silent peer may be asked for something so that it speaks; notes that it is.
    pub(crate) fn rouse(&mut self, node: NodeId) -> bool {
        let now = self.now;
        let Some(peer) = self.get_mut(node) else {
            return false;
        };
        let roused_at = &mut peer.hearing.roused_at;
        let lately = roused_at.is_some_and(|at| now < at + ROUSED);
        if !lately {
            *roused_at = Some(now);
        }
        !lately
    }
}

/// What is kept of one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gone {
    dead_epoch: Epoch,
    /// The life in which it was a member last, and since when.
    present: Option<(Epoch, Time)>,
    /// Since when it is gone.
    since: Time,
}

/// So many of them are remembered, and now and then an eighth more.
const REMEMBERED_MAX: usize = 65_536;
/// So many of them may be alive again when this node goes on in another life; who is not among them is heard again when it is known as a member.
const RECALLED_MAX: usize = 4_096;

impl From<Gone> for Box<Peer> {
    fn from(gone: Gone) -> Self {
        Box::new(Peer {
            dead_epoch: Some(gone.dead_epoch),
            present: gone.present,
            ..Peer::default()
        })
    }
}

impl Links {
    /// A peer with what was known of it.
    pub(crate) fn make(&mut self, node: NodeId) -> &mut Peer {
        let Links { by_node, gone, .. } = self;
        let before = || gone.remove(&node).map_or_else(Box::default, Box::from);
        by_node.entry(node).or_insert_with(before)
    }

    /// The latest life of a peer that is over.
    pub(crate) fn dead_epoch(&self, node: NodeId) -> Option<Epoch> {
        match self.get(node) {
            Some(peer) => peer.dead_epoch,
            None => self.gone.get(&node).map(|gone| gone.dead_epoch),
        }
    }

    /// Whether this life of a peer is known to be over.
    pub(crate) fn is_over(&self, node: NodeId, epoch: Epoch) -> bool {
        let session = self.get(node).and_then(|peer| peer.session.as_ref());
        let later = session.map(|session| session.peer_epoch);
        self.dead_epoch(node) >= Some(epoch) || later > Some(epoch)
    }

    /// Whether the peer has been a member in a later life than this one for so long.
    pub(crate) fn has_outlived(&self, node: NodeId, epoch: Epoch, time: Duration) -> bool {
        let present = match self.get(node) {
            Some(peer) => peer.present,
            None => self.gone.get(&node).and_then(|gone| gone.present),
        };
        present.is_some_and(|(present, since)| epoch < present && since + time <= self.now)
    }

    /// This node goes on in another life, in which those that were taken for dead may be alive.
    pub(crate) fn recall(&mut self) {
        let gone = std::mem::take(&mut self.gone).into_iter();
        let recalled = gone.take(RECALLED_MAX);
        self.by_node
            .extend(recalled.map(|(node, gone)| (node, gone.into())));
    }

    /// Forgets peers of which nothing is left to know, but for which of their lives is over; what happened for less time than `lately` still matters.
    pub(crate) fn forget(&mut self, lately: Duration) {
        let (now, gone) = (self.now, &mut self.gone);
        let matters = |at: Option<Time>| at.is_some_and(|at| now < at + lately);
        self.by_node.retain(|&node, peer| {
            let linked = peer.link.is_some() || peer.trial.is_some();
            let used = linked || peer.session.is_some() || peer.dial.addr.is_some();
            let happened = matters(peer.ended_at) || matters(peer.met_at);
            if used || peer.doubtful_epoch.is_some() || (happened && peer.dead_epoch.is_some()) {
                return true;
            }
            if let Some(dead_epoch) = peer.dead_epoch {
                let present = peer.present;
                gone.insert(
                    node,
                    Gone {
                        dead_epoch,
                        present,
                        since: now,
                    },
                );
            }
            false
        });
        if gone.len() > REMEMBERED_MAX + REMEMBERED_MAX / 8 {
            let mut ages: Vec<_> = gone
                .iter()
                .map(|(&node, gone)| (gone.since, node))
                .collect();
            let kept_from = ages.len() - REMEMBERED_MAX;
            let (_, &mut oldest_kept, _) = ages.select_nth_unstable(kept_from);
            gone.retain(|&node, gone| (gone.since, node) >= oldest_kept);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_too_many_that_are_gone_the_latest_are_remembered() {
        let mut peers = Links::new(1);
        let node = |number: usize| {
            let mut id = [0; 32];
            // The later it goes, the lower is its id.
            id[..8].copy_from_slice(&(u64::MAX - number as u64).to_be_bytes());
            NodeId::from_bytes(id)
        };
        let all = 2 * REMEMBERED_MAX;
        for number in 0..all {
            peers.now = Time::from_millis(number as u64);
            peers.make(node(number)).dead_epoch = Some(Epoch(1));
            if number % 1_000 == 999 {
                peers.forget(Duration::ZERO);
            }
        }
        peers.forget(Duration::ZERO);
        assert!(peers.gone.len() <= REMEMBERED_MAX + REMEMBERED_MAX / 8);
        let latest = all - REMEMBERED_MAX..all;
        for number in latest {
            assert!(peers.is_over(node(number), Epoch(1)), "{number}");
        }
    }
}
