//! The holders of a channel: listing them, following their changes, and waiting for them.

use std::collections::VecDeque;
use std::fmt;
use std::future::{Future, IntoFuture};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use rolecast_membership::NodeId;
use tokio::sync::oneshot;

use super::role::{HolderEntry, HolderList};
use crate::error::WaitError;
use crate::messaging::channel::Channel;
use crate::node::driver::command::Command;
use crate::runtime::clock::deadline_in;
use crate::runtime::watch;

impl Channel {
    /// The nodes to which a message over this channel would go at this moment, in this node's view, sorted by id.
    /// They include the subscribers of matching patterns, which get multicasts only.
    /// Cancel safe: it only reads.
    ///
    /// # Errors
    /// [`WaitError::Role`] if the role's name is invalid, and [`WaitError::Closed`] if this node is closed.
    pub async fn holders(&self) -> Result<Vec<NodeId>, WaitError> {
        let outbox = self.outbox()?;
        let (done, holders) = oneshot::channel();
        self.shared.submit(Command::Follow {
            role: Arc::clone(&outbox.role),
            done: Some(done),
        })?;
        let holders = holders.await;
        Ok(holders.map_err(|_| self.shared.closed_reason())?)
    }

    /// The stream of changes among the holders: first each current holder as [`HolderChange::Came`], and then every arrival and departure.
    ///
    /// A holder that crashes and comes back is reported as gone and then as new, however soon it is back, because everything that it had in memory is lost.
    /// So is one that drops the role and takes it up again.
    ///
    /// # Errors
    /// [`WaitError::Role`] if the role's name is invalid, and [`WaitError::Closed`] if this node is closed.
    pub fn holder_changes(&self) -> Result<HolderChanges, WaitError> {
        let outbox = self.outbox()?;
        let mut list = outbox.role.follow(&self.shared)?;
        // The current holders have not been reported yet.
        list.mark_changed();
        Ok(HolderChanges {
            channel: self.clone(),
            known: Arc::new([]),
            changes: VecDeque::new(),
            next: Some(next_list(list, self.shared.watch_closed())),
        })
    }
}

/// A node that a channel reaches from here on, or no longer reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HolderChange {
    /// The node took the role up, joined, or moved into the channel's scope.
    Came(NodeId),
    /// The node dropped the role, left, was declared down, or moved out of the channel's scope.
    Went(NodeId),
}

/// The stream of how a channel's holders change; see [`Channel::holder_changes`].
///
/// Between two calls the stream keeps only the net difference, so its memory is bounded however rarely it is read.
/// A node that came and went again is omitted, and a node that went and came again is reported once.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use std::collections::BTreeSet;
/// use rolecast::{HolderChange, HolderChanges};
///
/// /// Waits until a role has exactly so many holders.
/// async fn settled(mut changes: HolderChanges, wanted: usize) -> bool {
///     let mut holders = BTreeSet::new();
///     while holders.len() != wanted {
///         match changes.next().await {
///             Some(HolderChange::Came(node)) => holders.insert(node),
///             Some(HolderChange::Went(node)) => holders.remove(&node),
///             None => return false,
///         };
///     }
///     true
/// }
///
/// let _inbox = node.register("worker").await?;
/// assert!(settled(node.channel("worker").holder_changes()?, 1).await);
/// # Ok(())
/// # }
/// ```
pub struct HolderChanges {
    /// Keeps the role followed.
    channel: Channel,
    known: HolderList,
    changes: VecDeque<HolderChange>,
    next: Option<NextList>,
}

type ListWatch = watch::Receiver<Option<HolderList>>;
type ClosedWatch = watch::Receiver<bool>;
/// Resolves to the next changed list, and hands the receivers back.
type NextList = Pin<Box<dyn Future<Output = Option<(HolderList, ListWatch, ClosedWatch)>> + Send>>;

impl HolderChanges {
    /// The next change; `None` after the node was closed.
    ///
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<HolderChange> {
        std::future::poll_fn(|cx| self.poll_change(cx)).await
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Option<HolderChange>> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                return Poll::Ready(Some(change));
            }
            let Some(next) = &mut self.next else {
                return Poll::Ready(None);
            };
            let Some((list, receiver, closed)) = ready!(next.as_mut().poll(cx)) else {
                self.next = None;
                continue;
            };
            self.next = Some(next_list(receiver, closed));
            let went = missing(&self.known, &list).map(HolderChange::Went);
            let came = missing(&list, &self.known).map(HolderChange::Came);
            self.changes.extend(went.chain(came));
            self.known = list;
        }
    }
}

/// The nodes whose entries are in `these` and not in `those`.
fn missing(these: &[HolderEntry], those: &[HolderEntry]) -> impl Iterator<Item = NodeId> {
    let is_in = |entry: &HolderEntry| {
        let index = those.binary_search_by_key(&entry.node(), HolderEntry::node);
        index.is_ok_and(|index| those[index] == *entry)
    };
    let missing = these.iter().filter(move |entry| !is_in(entry));
    missing.map(HolderEntry::node)
}

fn next_list(mut list: ListWatch, mut closed: ClosedWatch) -> NextList {
    Box::pin(async move {
        let next = async {
            loop {
                list.changed().await.ok()?;
                if let Some(next) = list.borrow_and_update().clone() {
                    return Some(next);
                }
            }
        };
        let next = tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => None,
            next = next => next,
        };
        next.map(|next| (next, list, closed))
    })
}

impl Stream for HolderChanges {
    type Item = HolderChange;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<HolderChange>> {
        self.poll_change(cx)
    }
}

impl fmt::Debug for HolderChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HolderChanges")
            .field("channel", &self.channel)
            .finish_non_exhaustive()
    }
}

/// A wait for holders of a role, to be awaited; see [`Channel::wait_for_holders`].
/// Cancel safe: it only waits.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::WaitForHolders;
/// use std::time::Duration;
///
/// // How patient a program is with a mesh that is starting up.
/// fn patiently(wait: WaitForHolders<'_>) -> WaitForHolders<'_> {
///     wait.timeout(Duration::from_secs(30))
/// }
///
/// let _inbox = node.register("db:replica").await?;
/// let replicas = node.channel("db:replica");
/// assert_eq!(patiently(replicas.wait_for_holders(1)).await?, 1);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is waited for before this is awaited"]
pub struct WaitForHolders<'a> {
    pub(crate) channel: &'a Channel,
    pub(crate) wanted: usize,
    pub(crate) timeout: Option<Duration>,
    pub(crate) counts_subscribers: bool,
}

impl WaitForHolders<'_> {
    /// Gives up after this long. Without a timeout, the wait fails only if the node cannot join its mesh ([`WaitError::NotJoined`]).
    pub fn timeout(self, timeout: Duration) -> Self {
        WaitForHolders {
            timeout: Some(timeout),
            ..self
        }
    }

    /// Does not count pattern subscribers or a `rolecast listen` without a reply, which take no requests. Use this before a request or a message to one holder.
    pub fn without_subscribers(self) -> Self {
        WaitForHolders {
            counts_subscribers: false,
            ..self
        }
    }

    async fn run(self) -> Result<usize, WaitError> {
        let outbox = self.channel.outbox()?;
        let shared = &self.channel.shared;
        let wait = outbox
            .role
            .wait_for(shared, self.wanted, self.counts_subscribers);
        let Some(timeout) = self.timeout else {
            return tokio::select! {
                biased;
                waited = wait => Ok(waited?),
                why = shared.wait_for_join_failure() => Err(WaitError::NotJoined(Box::new(why))),
            };
        };
        if let Some(waited) = shared.timeout_at(deadline_in(timeout), wait).await {
            return Ok(waited?);
        }
        Err(match shared.why_not_joined() {
            Some(why) => WaitError::NotJoined(Box::new(why)),
            None => WaitError::TimedOut {
                role: outbox.role.name.to_string(),
                holders: if self.counts_subscribers {
                    outbox.role.holders().unwrap_or(0)
                } else {
                    outbox.role.callable().unwrap_or(0)
                },
                wanted: self.wanted,
            },
        })
    }
}

impl<'a> IntoFuture for WaitForHolders<'a> {
    type Output = Result<usize, WaitError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
