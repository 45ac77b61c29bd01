//! Which protocol this release speaks, and how it tells a peer of another protocol which releases the two run.
//!
//! Both ends offer their own protocol in TLS's ALPN (RFC 7301), and after it [`RELEASES_ALPN`].
//! If they agree only on that, the dialler sends its release in a stream, and the other end closes the connection with its own release as the reason.
//! This exchange is the same in every protocol, and must never change.
//!
//! Releases up to 0.1.5 lack it. Their ALPNs are offered last, only to learn from the handshake which of them the peer is.

use std::time::Instant;

use bytes::Bytes;
use quinn_proto::crypto::rustls::HandshakeData;
use quinn_proto::{Connection, ConnectionError};

use crate::event::StreamKind;
use crate::link::peers_stream;
use crate::problem::{Problem, clean, code};
use crate::reader::{ReadEnd, read_up_to};
use crate::writer::{open_stream, write_all};

/// The protocol between nodes, and between a process and its daemon. Tests in `protocol` and `membership` fail when it has to rise.
pub(crate) const PROTOCOL: &str = "rolecast/5";
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A protocol, and the release that speaks it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Version {
    pub(crate) protocol: &'static str,
    pub(crate) release: &'static str,
}

impl Version {
    pub(crate) const OWN: Version = Version {
        protocol: PROTOCOL,
        release: RELEASE,
    };

    /// What a node offers in the handshake, in order of preference.
    pub(crate) fn alpn(self) -> Vec<Vec<u8>> {
        let silent = SILENT_VERSIONS.map(|version| version.protocol);
        let all = [self.protocol, RELEASES_ALPN].into_iter().chain(silent);
        all.map(Vec::from).collect()
    }

    /// Returns `None` if the handshake has agreed on this protocol, and otherwise starts to find out the peer's release.
    pub(crate) fn check(self, quic: &mut Connection) -> Result<Option<OtherProtocol>, Problem> {
        let data = quic.crypto_session().handshake_data();
        let agreed = data.and_then(|data| data.downcast::<HandshakeData>().ok()?.protocol);
        let is_agreed = |protocol: &str| agreed.as_deref() == Some(protocol.as_bytes());
        if is_agreed(self.protocol) {
            return Ok(None);
        }
        let other = OtherProtocol {
            own: self.release,
            theirs: Vec::new(),
        };
        if let Some(silent) = SILENT_VERSIONS.iter().find(|old| is_agreed(old.protocol)) {
            return Err(other.problem(silent.release.as_bytes()));
        }
        if quic.side().is_client() {
            let stream = open_stream(quic, 0)?;
            write_all(quic, stream, self.release.as_bytes())?;
            let finished = quic.send_stream(stream).finish();
            finished.map_err(|_| Problem::stopped_reading())?;
        }
        Ok(Some(other))
    }
}

/// The exchange of releases with a peer of another protocol.
pub(crate) struct OtherProtocol {
    own: &'static str,
    /// What has arrived of the dialler's release.
    theirs: Vec<u8>,
}

impl OtherProtocol {
    /// Fails with the releases of both ends, as soon as the peer's is known.
    pub(crate) fn advance(
        &mut self,
        quic: &mut Connection,
        now: Instant,
        lost: Option<&ConnectionError>,
    ) -> Result<(), Problem> {
        if quic.side().is_client() {
            return match lost {
                Some(ConnectionError::ApplicationClosed(close))
                    if close.error_code == code::RELEASE =>
                {
                    Err(self.problem(&close.reason))
                }
                _ => Ok(()),
            };
        }
        let stream = peers_stream(quic, StreamKind::Control);
        if read_up_to(quic, stream, RELEASE_BYTES_MAX, &mut self.theirs)? == ReadEnd::Empty {
            return Ok(());
        }
        quic.close(now, code::RELEASE, Bytes::from_static(self.own.as_bytes()));
        Err(self.problem(&self.theirs))
    }

    fn problem(&self, theirs: &[u8]) -> Problem {
        Problem::OtherProtocol {
            own: self.own,
            theirs: clean(&String::from_utf8_lossy(theirs)),
        }
    }
}

/// The protocol in which two nodes only tell each other their releases.
const RELEASES_ALPN: &str = "rolecast/releases";
/// The protocols whose nodes do not tell their release.
const SILENT_VERSIONS: [Version; 2] = [
    Version {
        protocol: "rolecast/4",
        release: "0.1.1 to 0.1.5",
    },
    Version {
        protocol: "rolecast/3",
        release: "0.1.0",
    },
];
const RELEASE_BYTES_MAX: usize = 64;
