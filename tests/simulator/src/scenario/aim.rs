//! Faults that wait for a rare moment, and then hit a node that is involved in it.

use rolecast_sim::internal::Stream;
use serde::{Deserialize, Serialize};

use super::plan::{Breakage, CutShape, Restart, Slot};

/// A fault whose time and place the run decides. It fires at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Aim {
    /// What it waits for.
    pub moment: Moment,
    /// Earlier moments do not count.
    pub from_us: u64,
    /// How long after the moment the fault begins.
    pub after_us: u64,
    /// Whether it hits the peer that the moment is about, instead of the node that sees the moment.
    pub hits_peer: bool,
    /// What happens to that node.
    pub fault: AimedFault,
    /// How long the fault lasts, or how long a restart takes.
    pub for_us: u64,
}

/// Something that one node sees, usually about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moment {
    /// A sender addresses the first message to a member that joins in mid-flow.
    LateJoiner,
    /// An inbox is told where it starts in a flow.
    Start,
    /// A sender evicts a member, or lets it lag.
    Eviction,
    /// A sender readmits a member.
    Readmission,
    /// A receipt overtakes a stuck member, or a sender sets a large payload aside.
    Overtaking,
    /// A sender gives up messages that cannot become safe, or loses a member.
    Loss,
    /// A sender may go on after its window was full.
    Room,
    /// A sender closes flows.
    FlowsClosed,
    /// A sender is told that a message is stable.
    Stable,
    /// A sender ends a large payload.
    LargeEnd,
    /// A message comes from another member than its origin.
    Relay,
    /// An inbox gets a gap.
    Gap,
    /// A node drops a role.
    RoleDropped,
    /// A holder gets a call.
    Call,
    /// A holder answers a request.
    Reply,
    /// A caller cancels a request.
    Cancellation,
    /// A peer stops acknowledging.
    Silence,
    /// A node takes up a role.
    RoleTakenUp,
    /// A node learns that a sender has passed it over.
    PassedOver,
    /// A node sees a member join or restart.
    Join,
    /// A node suspects a member.
    Suspicion,
    /// A node declares a member down.
    Down,
    /// A node continues in a later epoch.
    Renewal,
    /// A node begins to leave.
    Leave,
}

impl Moment {
    /// Whether every run has so many of these that the state is not checked after each.
    pub(crate) fn is_frequent(self) -> bool {
        use Moment::{Call, Join, Relay, Reply, RoleTakenUp, Room, Stable};
        matches!(
            self,
            Call | Join | Relay | Reply | RoleTakenUp | Room | Stable
        )
    }
}

/// What happens to the node that an [`Aim`] hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AimedFault {
    /// It crashes for good.
    Crash,
    /// It crashes, and restarts with its key.
    Restart,
    /// It leaves, and restarts with its key.
    Leave,
    /// It is paused.
    Pause,
    /// It is cut off from all nodes.
    Isolate,
    /// It hears nothing from the other node that is involved.
    CutOneWay,
    /// Its link to the other node that is involved breaks.
    Reset,
}

impl Aim {
    pub(super) fn draw(stream: &mut Stream, moments: &[Moment], from_us: u64) -> Self {
        use AimedFault::{Crash, CutOneWay, Isolate, Leave, Pause, Reset, Restart};
        let longest_us = *stream.pick(&[1_000_000, 16_000_000]);
        Aim {
            moment: *stream.pick(moments),
            from_us,
            after_us: stream.magnitude(1, 100_000),
            hits_peer: stream.percent(50),
            fault: *stream.pick(&[
                Crash, Restart, Leave, Pause, Isolate, Isolate, CutOneWay, Reset,
            ]),
            for_us: stream.between(longest_us / 10, longest_us),
        }
    }

    /// The fault for a moment that `observer` sees. The node at the last place never ends, so that something is promised.
    pub(crate) fn breakage(&self, observer: Slot, peer: Slot, nodes: Slot) -> Option<Breakage> {
        let node = if self.hits_peer { peer } else { observer };
        let other = if self.hits_peer { observer } else { peer };
        let for_us = self.for_us;
        let restart = Some(Restart {
            after_us: for_us / 4,
            same_key: true,
            same_addr: true,
        });
        Some(match self.fault {
            AimedFault::Crash | AimedFault::Restart | AimedFault::Leave if node + 1 == nodes => {
                return None;
            }
            AimedFault::Crash => Breakage::Crash {
                node,
                restart: None,
            },
            AimedFault::Restart => Breakage::Crash { node, restart },
            AimedFault::Leave => Breakage::Leave { node, restart },
            AimedFault::Pause => Breakage::Pause { node, for_us },
            AimedFault::CutOneWay if node != other => {
                Breakage::cut(CutShape::OneWay, vec![(other, node)], for_us)
            }
            AimedFault::Reset if node != other => Breakage::Reset { a: node, b: other },
            AimedFault::Isolate | AimedFault::CutOneWay | AimedFault::Reset => {
                Breakage::isolate(node, nodes, for_us)
            }
        })
    }
}
