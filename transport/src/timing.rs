//! Timeouts.

use std::time::Duration;

/// From the first packet of a connection until the other end has answered.
pub(crate) const ANSWER: Duration = Duration::from_secs(5);
/// From the first packet of a knock until the other end has answered. Slower paths are left to dials.
pub(crate) const KNOCK_ANSWER: Duration = Duration::from_millis(500);
/// The round trip that a knock assumes. QUIC keeps an abandoned connection for nine of them, and a closing transport waits for that.
pub(crate) const KNOCK_RTT: Duration = Duration::from_millis(60);
/// From the first packet of a connection until it is a link, at either end.
///
/// A peer that has answered exists: if it is slow, it is busy, and starting over would cost both ends the same again.
/// (A hundred nodes that start at once on two cores need 15 seconds for their handshakes.)
pub(crate) const SETUP: Duration = Duration::from_secs(20);
/// A handshake that takes this long has lost packets: QUIC retransmits after about this time.
pub(crate) const LATE: Duration = Duration::from_secs(1);
/// How long a link that is being closed may take to send what is queued.
pub(crate) const LINGER: Duration = Duration::from_secs(1);
/// How long a peer that has finished its streams may take to close the connection.
pub(crate) const CLOSE_AFTER_FINISH: Duration = Duration::from_secs(5);
/// How long a closing transport waits for its peers to hear of it, after its links have lingered.
pub(crate) const DRAIN: Duration = Duration::from_millis(500);
/// How long a connection stays up without hearing anything.
pub(crate) const IDLE: Duration = Duration::from_secs(10);
/// How long a connection is silent before the end that dialled sends a keep-alive, which then waits for the [full second](crate::timers).
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(2_500);
/// How long a connection is silent before the end that accepted it sends a keep-alive. This exceeds [`KEEP_ALIVE`], or both ends would send one in the same second.
pub(crate) const KEEP_ALIVE_ANSWERING: Duration = Duration::from_millis(3_500);
