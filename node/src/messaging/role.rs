//! The holders of one role, which the driver keeps up to date for the handles.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use rolecast_membership::{NodeId, RoleName};
use rolecast_protocol::Holder;
use tokio::sync::Notify;

use crate::error::ClosedReason;
use crate::node::driver::command::Command;
use crate::node::shared::Shared;
use crate::runtime::line::Line;
use crate::runtime::watch;

/// A role that some handle sends to or waits for, with its holders as the driver last saw them.
pub(crate) struct Role {
    pub(crate) name: RoleName,
    /// Whether the name is a pattern, which every multicast asks.
    pub(crate) is_pattern: bool,
    /// The number of holders and pattern subscribers, readable without a lock.
    holders: AtomicUsize,
    /// The number of holders, without pattern subscribers.
    callable: AtomicUsize,
    /// Whether any node observes its multicasts.
    pub(crate) is_observed: AtomicBool,
    /// Whether a message was published to observers alone. A flag in each receipt would cost a small multicast 7 % more instructions.
    pub(crate) was_only_observed: AtomicBool,
    /// Until when the driver knows of messages that absent members may have missed.
    pub(crate) noted_until_us: AtomicU64,
    /// Whether a task is asking a daemon to start a holder.
    pub(crate) is_starting: AtomicBool,
    /// The messages in total order that could not be handed over at once.
    pub(crate) ordered_line: Line,
    /// When a message in total order last got its position, or the holders for which one waits last read.
    pub(crate) ordered_at_us: AtomicU64,
    /// Wakes the senders that wait for a shared flow, which a new registration may make the role leave.
    pub(crate) registrations_changed: Notify,
    list: watch::Sender<Option<HolderList>>,
}

/// The holders of a role at one moment, in the order of their ids.
pub(crate) type HolderList = Arc<[HolderEntry]>;

/// One holder in a role's list, for as long as it holds the role without interruption.
///
/// A node that crashes and is back at once, or drops the role and takes it up again, gets a different entry, even if no list was without it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HolderEntry {
    /// The incarnation and the registration with which the entry began.
    began: Holder,
    /// The version of the node's record at which the driver saw it last.
    seen: u64,
    /// Whether the node only watches or subscribes to a pattern, and so takes no requests.
    pub(crate) is_subscriber: bool,
}

impl HolderEntry {
    /// A holder whose record has this version. Unless the role is a pattern, the version of the registration is enough.
    pub(crate) fn new(holder: Holder, version: u64) -> Self {
        HolderEntry {
            began: holder,
            seen: version,
            is_subscriber: false,
        }
    }

    pub(crate) fn node(&self) -> NodeId {
        self.began.node
    }

    /// Whether this entry continues one that was seen earlier.
    ///
    /// A registration is numbered by the version of the record that first named it, so it existed earlier if its number is at most the version seen then.
    fn continues(&self, earlier: &HolderEntry) -> bool {
        self.node() == earlier.node()
            && self.began.epoch == earlier.began.epoch
            && self.began.registration.0 <= earlier.seen
    }
}

impl PartialEq for HolderEntry {
    fn eq(&self, other: &Self) -> bool {
        self.began == other.began
    }
}

impl Role {
    pub(crate) fn new(name: RoleName) -> Self {
        Role {
            is_pattern: name.is_pattern(),
            name,
            holders: AtomicUsize::new(NOT_FOLLOWED),
            callable: AtomicUsize::new(NOT_FOLLOWED),
            is_observed: AtomicBool::new(false),
            was_only_observed: AtomicBool::new(false),
            noted_until_us: AtomicU64::new(0),
            is_starting: AtomicBool::new(false),
            ordered_at_us: AtomicU64::new(0),
            ordered_line: Line::default(),
            registrations_changed: Notify::new(),
            list: watch::Sender::new(None),
        }
    }

    /// How many nodes hold the role; `None` if the driver was not asked yet.
    #[inline]
    pub(crate) fn holders(&self) -> Option<usize> {
        match self.holders.load(Ordering::Acquire) {
            NOT_FOLLOWED => None,
            holders => Some(holders),
        }
    }

    /// The number of holders without pattern subscribers, if it is known.
    #[inline]
    pub(crate) fn callable(&self) -> Option<usize> {
        Some(self.callable.load(Ordering::Acquire)).filter(|count| *count != NOT_FOLLOWED)
    }

    /// The nodes that [`Role::callable`] counts.
    pub(crate) fn callable_nodes(&self) -> Vec<NodeId> {
        let list = self.list.borrow().clone().unwrap_or_default();
        callable(&list).collect()
    }

    /// The driver reports the role's holders, in the order of their ids.
    pub(crate) fn set_holders(&self, mut holders: Vec<HolderEntry>) {
        self.callable
            .store(callable(&holders).count(), Ordering::Release);
        self.holders.store(holders.len(), Ordering::Release);
        self.list.send_if_modified(|list| {
            let mut before = list.as_deref().unwrap_or_default().iter().peekable();
            for entry in &mut holders {
                // Both are in the order of their ids.
                while before
                    .next_if(|earlier| earlier.node() < entry.node())
                    .is_some()
                {}
                if let Some(earlier) = before.next_if(|earlier| entry.continues(earlier)) {
                    entry.began = earlier.began;
                }
            }
            let changed = list
                .as_deref()
                .is_none_or(|list| *list != holders || !callable(list).eq(callable(&holders)));
            // The versions are updated even if there is no change to report.
            *list = Some(holders.into());
            changed
        });
        self.registrations_changed.notify_waiters();
    }

    /// Asks the driver to keep the holders up to date, and returns a watch on them, which is `None` until the first update.
    pub(crate) fn follow(
        self: &Arc<Self>,
        shared: &Shared,
    ) -> Result<watch::Receiver<Option<HolderList>>, ClosedReason> {
        if self.holders().is_none() {
            shared.submit(Command::Follow {
                role: Arc::clone(self),
                done: None,
            })?;
        }
        Ok(self.list.subscribe())
    }

    /// Waits until at least `wanted` nodes hold the role, and says how many do.
    pub(crate) async fn wait_for(
        self: &Arc<Self>,
        shared: &Shared,
        wanted: usize,
        counts_subscribers: bool,
    ) -> Result<usize, ClosedReason> {
        let mut list = self.follow(shared)?;
        let mut closed = shared.watch_closed();
        let count = |list: &HolderList| {
            if counts_subscribers {
                list.len()
            } else {
                callable(list).count()
            }
        };
        let enough =
            |list: &Option<HolderList>| list.as_ref().is_some_and(|list| count(list) >= wanted);
        tokio::select! {
            biased;
            _ = closed.wait_for(|closed| *closed) => Err(shared.closed_reason()),
            list = list.wait_for(enough) => {
                let list = list.expect("the role owns the sender");
                Ok(list.as_ref().map_or(0, count))
            }
        }
    }
}

fn callable(list: &[HolderEntry]) -> impl Iterator<Item = NodeId> {
    let holders = list.iter().filter(|entry| !entry.is_subscriber);
    holders.map(HolderEntry::node)
}

/// Marks a role whose holders are not followed.
const NOT_FOLLOWED: usize = usize::MAX;

#[cfg(test)]
mod tests {
    use rolecast_membership::{Epoch, Registration};

    use super::*;

    /// What the driver sees of one node: its epoch, its oldest registration and its record's version.
    fn entry(epoch: u64, registration: u64, version: u64) -> HolderEntry {
        let holder = Holder {
            node: NodeId::from_bytes([1; 32]),
            epoch: Epoch(epoch),
            registration: Registration(registration),
        };
        HolderEntry::new(holder, version)
    }

    #[test]
    fn another_incarnation_or_registration_is_another_entry() {
        for ((epoch, registration, version), same) in [
            // Nothing but its labels changed.
            ((1, 2, 5), true),
            // Of a pattern's roles it dropped the one that it had held longest.
            ((1, 3, 6), true),
            // It dropped the role and took it up again.
            ((1, 5, 5), false),
            // It crashed, and holds the role in the same registration by chance.
            ((2, 2, 4), false),
        ] {
            let after = entry(epoch, registration, version);
            let role = Role::new(RoleName::everyone());
            role.set_holders(vec![entry(1, 2, 4)]);
            let mut list = role.list.subscribe();
            role.set_holders(vec![after]);
            let notified = list.has_changed().expect("the role is there");
            assert_eq!(notified, !same, "{after:?}");
            list.mark_unchanged();
            role.set_holders(vec![after]);
            assert!(!list.has_changed().expect("the role is there"));
        }
    }
}
