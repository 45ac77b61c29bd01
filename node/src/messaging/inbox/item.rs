//! What an inbox hands to the program.

use std::ops::Range;

use rolecast_protocol::{Gap, Lagged, Started};

use crate::error::ClosedReason;
use crate::messaging::inbox::message::Message;
use crate::messaging::large::LargeMessage;

/// An item of an [`Inbox`](crate::Inbox).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use rolecast::{MeshSecret, Node};
/// # let node = Node::builder().secret(MeshSecret::generate()).listen("127.0.0.1:0").start().await?;
/// use rolecast::InboxItem;
///
/// /// Whether the copy that a program keeps is still good.
/// fn apply(item: InboxItem, copy: &mut Vec<String>) -> bool {
///     let message = match item {
///         InboxItem::Message(message) => message,
///         // This program expects only short updates. One that needs all sizes in order subscribes instead.
///         InboxItem::Large(_) => return false,
///         // Something is missing from here on: ask for all of it again.
///         InboxItem::Gap(_) | InboxItem::Lagged(_) | InboxItem::Missed(_) => return false,
///         _ => return true,
///     };
///     copy.push(String::from_utf8_lossy(message.payload()).into_owned());
///     true
/// }
///
/// let mut inbox = node.register("user-list:listener").await?;
/// node.channel("user-list:listener").multicast("user 17").await?;
/// let mut copy = Vec::new();
/// assert!(apply(inbox.next().await.expect("it was sent"), &mut copy));
/// assert_eq!(copy, ["user 17"]);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub enum InboxItem {
    /// A message, or a request.
    Message(Message),
    /// A message of more than 64 KiB ([`Limits::large_bytes_min`](crate::Limits::large_bytes_min) of its sender), to be read as it comes, or gathered.
    ///
    /// If the program drops it, the sender's receipt counts it as acknowledged.
    /// Read it [in a task of its own](LargeMessage). To treat messages of all sizes alike, use [`Node::subscribe`](crate::Node::subscribe).
    Large(LargeMessage),
    /// Messages that were sent to the role of this inbox and will never arrive.
    Gap(Gap),
    /// A sender had sent messages to the role before this node held it; they were not addressed to this inbox.
    ///
    /// This item precedes the sender's first message to this inbox, unless that is the first message of its [flow](crate::FlowId).
    /// It is repeated when a sender that had declared this node down, and sent messages without it, is back.
    Started(Started),
    /// This program was so slow that a sender skipped messages for it; they will not arrive.
    /// Everything that was sent before them comes before this item.
    ///
    /// With [`LagReason::Evicted`](crate::LagReason::Evicted) the sender went on without it ([`SlowReceivers::Evict`](crate::SlowReceivers::Evict)), and the inbox goes on with [`InboxItem::Started`] by itself.
    /// With [`LagReason::Superseded`](crate::LagReason::Superseded) later messages took their place ([`SlowReceivers::KeepLast`](crate::SlowReceivers::KeepLast)), and those come next.
    Lagged(Lagged),
    /// The messages at these positions of the role's total order ([`Channel::total_order`](crate::Channel::total_order)) will not arrive: this node was cut off for so long that the electors have discarded them, or the inbox was left behind because it was not read.
    ///
    /// This item also follows a restart of all electors: positions then continue far above the last one, and messages that had reached no holder are lost.
    Missed(Range<u64>),
    /// Nothing more will come; the inbox ends after this.
    Closed(ClosedReason),
}

impl InboxItem {
    /// The message, if it came in one piece; see [`LargeMessage::into_message`] for the others.
    #[must_use]
    #[inline]
    pub fn into_message(self) -> Option<Message> {
        match self {
            InboxItem::Message(message) => Some(message),
            InboxItem::Large(_)
            | InboxItem::Gap(_)
            | InboxItem::Started(_)
            | InboxItem::Lagged(_)
            | InboxItem::Missed(_)
            | InboxItem::Closed(_) => None,
        }
    }
}
