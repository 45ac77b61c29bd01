//! Silence: a peer has acknowledged none of a session's frames for much longer than it usually takes.
//!
//! A silent peer is dead, paused or cut off, and membership needs seconds to say which.
//! Silence is only a hint, and ends no incarnation, lease or promise. It ends with the next acknowledgement.
//! A node acknowledges frames whether or not its programs read them, so a slow program does not make its node silent.
//!
//! The timeout follows the round-trip time from end to end, like TCP's retransmission timer (RFC 6298).

use std::time::Duration;

use rolecast_membership::{Audit, NodeId, Time};

use crate::context::{Context, Notice};
use crate::due::Due;
use crate::link::session::Recipient;
use crate::link::stream::{OutFrame, StreamName};
use crate::link::{LinkLayer, Links, Peer};

/// Watches the acknowledgements of one session.
#[derive(Debug, Default)]
pub(super) struct AckWatch {
    state: State,
    /// The measurement in progress: how many frames the session had queued, and when.
    timed: Option<(u64, Time)>,
    round_trip: Option<RoundTrip>,
    /// Whether the peer has an entry in the [`SilenceTimers`].
    is_scheduled: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// Every frame is acknowledged.
    #[default]
    Settled,
    Waiting {
        until: Time,
    },
    /// The timeout has passed. This node may have been the one that stalled, so it first reads what has arrived.
    Overdue {
        until: Time,
    },
    Silent,
}

#[derive(Clone, Copy, Debug)]
struct RoundTrip {
    mean_us: u32,
    deviation_us: u32,
}

/// When to look at each session that waits for an acknowledgement.
#[derive(Debug, Default)]
pub(crate) struct SilenceTimers {
    due: Due<NodeId>,
    /// The first time in `due`, which the driver asks for after every event.
    pub(crate) at: Option<Time>,
}

impl AckWatch {
    /// Whether a frame that is queued has to start the wait.
    #[inline]
    pub(super) fn is_settled(&self) -> bool {
        self.state == State::Settled
    }

    pub(super) fn audit(&self, is_settled: bool, audit: &mut Audit) {
        audit.require(
            is_settled == self.is_settled(),
            "a session waits exactly while frames are unacknowledged",
        );
        let needs_timer = matches!(self.state, State::Waiting { .. } | State::Overdue { .. });
        audit.require(
            self.is_scheduled || !needs_timer,
            "a session that waits has a timer",
        );
    }

    fn timeout(&self) -> Duration {
        self.round_trip.map_or(FIRST_TIMEOUT, |round_trip| {
            let usual_us = u64::from(round_trip.mean_us) + 4 * u64::from(round_trip.deviation_us);
            MARGIN + Duration::from_micros(usual_us)
        })
    }

    fn add_sample(&mut self, took: Duration) {
        // One long pause must not hide the next one.
        let took = took.min(2 * self.timeout()).min(SAMPLE_MAX);
        let took_us = took.as_micros() as u32;
        self.round_trip = Some(match self.round_trip {
            None => RoundTrip {
                mean_us: took_us,
                deviation_us: took_us / 2,
            },
            Some(RoundTrip {
                mean_us,
                deviation_us,
            }) => RoundTrip {
                mean_us: (7 * mean_us + took_us) / 8,
                deviation_us: (3 * deviation_us + mean_us.abs_diff(took_us)) / 4,
            },
        });
    }
}

impl Peer {
    pub(crate) fn is_silent(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|session| session.ack_watch.state == State::Silent)
    }
}

impl Links {
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.get(node).is_some_and(Peer::is_silent)
    }

    /// Whether frames that are sent to a peer can be expected to arrive soon.
    pub(crate) fn is_responsive(&self, node: NodeId) -> bool {
        self.get(node)
            .is_some_and(|peer| peer.is_linked() && !peer.is_silent())
    }

    /// Starts the wait over, because a peer has acknowledged further frames, or because a settled session has queued one.
    #[inline(never)]
    pub(super) fn restart_ack_watch(&mut self, node: NodeId) {
        let now = self.now;
        let Some(session) = self
            .by_node
            .get_mut(&node)
            .and_then(|peer| peer.session.as_mut())
        else {
            return;
        };
        let queued = session.queued();
        let arrived = session.arrived();
        let watch = &mut session.ack_watch;
        if let Some((_, since)) = watch.timed.take_if(|(frames, _)| *frames <= arrived) {
            watch.add_sample(now.since(since));
        }
        if arrived == queued {
            watch.state = State::Settled;
            return;
        }
        watch.timed.get_or_insert((queued, now));
        let until = now + watch.timeout();
        watch.state = State::Waiting { until };
        if !std::mem::replace(&mut watch.is_scheduled, true) {
            self.silence_timers.due.add(until, node);
            self.silence_timers.at = self.silence_timers.due.at();
        }
    }
}

impl LinkLayer<'_> {
    /// Finds the peers that have fallen silent.
    pub(crate) fn detect_silence(&mut self, now: Time) {
        while let Some((_, node)) = self.links.silence_timers.due.take(now) {
            let Some(session) = self
                .links
                .get_mut(node)
                .and_then(|peer| peer.session.as_mut())
            else {
                continue;
            };
            let watch = &mut session.ack_watch;
            match watch.state {
                State::Settled | State::Silent => watch.is_scheduled = false,
                State::Waiting { until } | State::Overdue { until } if now < until => {
                    self.links.silence_timers.due.add(until, node);
                }
                State::Waiting { .. } => {
                    let until = now + GRACE;
                    watch.state = State::Overdue { until };
                    self.links.silence_timers.due.add(until, node);
                }
                State::Overdue { .. } => {
                    watch.state = State::Silent;
                    watch.is_scheduled = false;
                    // Otherwise one silent member would make all members of an eager flow look slow to the origin.
                    self.release_forwarded(node);
                    self.notify(Notice::Silent(node));
                }
            }
        }
        self.links.silence_timers.at = self.links.silence_timers.due.at();
    }
}

impl Context {
    /// Sends an empty frame to a peer that has acknowledged everything, to find out whether it has fallen silent since.
    pub(crate) fn probe_for_silence(&mut self, to: Recipient) {
        let session = self
            .links
            .get(to.node)
            .and_then(|peer| peer.session.as_ref());
        if session.is_some_and(|session| session.peer_epoch == to.epoch && session.is_settled()) {
            self.links.push(
                self.me.epoch,
                to,
                StreamName::Data,
                OutFrame::blank(),
                &mut self.out,
            );
        }
    }
}

/// Added to the usual round trip. A peer may delay an acknowledgement by 25 ms.
const MARGIN: Duration = Duration::from_millis(30);
/// How long this node takes to read the acknowledgements that arrived while it was stalled; a guess.
const GRACE: Duration = Duration::from_millis(20);
/// The timeout before the first measurement, which may include opening a link.
const FIRST_TIMEOUT: Duration = Duration::from_millis(200);
/// Membership notices a longer delay.
const SAMPLE_MAX: Duration = Duration::from_secs(10);
