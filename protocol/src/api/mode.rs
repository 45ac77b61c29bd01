//! The settings of a flow: dissemination, order, k-safety, and the policy for slow members.

use std::fmt;
use std::time::Duration;

/// How a multicast spreads.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
#[non_exhaustive]
pub enum Dissemination {
    /// Receivers retain messages, exchange digests of what they have, and fetch what they miss: agreement, at O(n) payloads.
    /// If the sender dies in the middle, all survivors have a message two round trips and ten milliseconds after the first of them got it.
    /// It takes four round trips if a round trip is longer than a few milliseconds.
    /// These figures hold for at most nine survivors whose links are up.
    /// Each receiver sends digests to eight others at a time, so a role of 81 takes twice as long, and so on.
    #[default]
    Digest,
    /// Every receiver forwards a message when it first gets it: agreement, at O(n²) payloads, one hop after the first survivor has the message.
    Eager,
    /// Only the sender sends: no agreement if it dies.
    BestEffort,
    /// For large roles: the sender sends to `fanout` random holders, and each holder forwards a message to `fanout` random others when it first gets it.
    /// A holder that is missed fetches the message from others: agreement as with `Digest`, within O(log n) hops for nearly all holders.
    /// It costs `fanout` payloads for each holder, and the sender sends no more than that.
    /// The latency at each holder is random.
    ///
    /// A fanout of zero is refused, and so is [`Order::Causal`].
    Gossip {
        /// The number of nodes to which each node sends; [`Dissemination::gossip`] chooses a usual value.
        fanout: u8,
    },
}

impl Dissemination {
    /// All variants.
    pub const ALL: [Dissemination; 4] = [
        Dissemination::Digest,
        Dissemination::Eager,
        Dissemination::BestEffort,
        Dissemination::gossip(),
    ];

    /// Gossip with the usual fanout, four.
    ///
    /// About two in a hundred holders have to fetch a message; a higher fanout makes that rarer and costs proportionally more payloads.
    #[must_use]
    pub const fn gossip() -> Self {
        Dissemination::Gossip { fanout: 4 }
    }
}

impl fmt::Display for Dissemination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dissemination::Digest => f.write_str("digest"),
            Dissemination::Eager => f.write_str("eager"),
            Dissemination::BestEffort => f.write_str("best effort"),
            Dissemination::Gossip { fanout } => write!(f, "gossip to {fanout}"),
        }
    }
}

/// The order in which a receiver gets the multicasts of one sender.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
#[non_exhaustive]
pub enum Order {
    /// In order of arrival: a message does not wait for an earlier one that is missing.
    Unordered,
    /// In the order in which they were sent.
    #[default]
    Fifo,
    /// In the order in which they were sent, and after all causally ordered messages that the sender had received as a holder of the role before it sent them.
    Causal,
}

impl Order {
    /// All variants.
    pub const ALL: [Order; 3] = [Order::Unordered, Order::Fifo, Order::Causal];
}

/// The guarantees of a flow, which apply to all of its multicasts.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Mode {
    /// How the multicasts spread.
    pub dissemination: Dissemination,
    /// The order in which a receiver gets them.
    pub order: Order,
    /// How many members of the destination set must hold a message before any of them delivers it; with one, no member waits for another.
    pub k_safe: u8,
}

impl Mode {
    /// The smallest mode in sort order.
    pub(crate) const FIRST: Mode = Mode {
        dissemination: Dissemination::Digest,
        order: Order::Unordered,
        k_safe: 0,
    };

    /// Whether a message may be held back although it has arrived and is next in its flow.
    pub(crate) fn holds_back(self) -> bool {
        self.k_safe > 1 || self.order == Order::Causal
    }
}

impl Default for Mode {
    fn default() -> Self {
        Dissemination::default().into()
    }
}

impl From<Dissemination> for Mode {
    fn from(dissemination: Dissemination) -> Self {
        Mode {
            dissemination,
            order: Order::default(),
            k_safe: 1,
        }
    }
}

/// What a flow does when a member keeps its window full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SlowMembers {
    /// The flow waits, but goes on without a program that has read nothing for [`STUCK_AFTER`] while another one waits.
    #[default]
    WaitUnlessStuck,
    /// The flow accepts no more messages until that member has taken some.
    Wait,
    /// The flow evicts that member and continues without it.
    Evict {
        /// How long the window may stay full before the eviction.
        after: Duration,
    },
    /// The flow continues at once, and keeps the last message of each key for that member.
    /// The member gets these messages when it has taken the earlier ones.
    KeepLast,
}

/// How long a program may read nothing while another one waits because of it.
pub const STUCK_AFTER: Duration = Duration::from_secs(10);

/// What the program of an inbox has done since the engine last asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// It has taken something, be it a message of any flow, a call or a piece of a large payload.
    Read,
    /// It waits for more of a large payload.
    AwaitsPayload,
    /// Neither.
    Idle,
}

impl SlowMembers {
    /// Whether the flow waits for a member that advances, however slowly.
    #[must_use]
    #[inline]
    pub fn is_patient(self) -> bool {
        matches!(self, SlowMembers::WaitUnlessStuck | SlowMembers::Wait)
    }

    /// Whether this policy can be combined with `mode`.
    ///
    /// If messages may be skipped, no message may depend on them or be delivered out of order.
    pub(crate) fn is_compatible_with(self, mode: Mode) -> bool {
        self != SlowMembers::KeepLast || mode.is_plain()
    }
}
