//! Which protocol this release speaks, and how it tells a peer of another protocol which releases the two run.
//!
//! Both ends offer their own protocol in TLS's ALPN (RFC 7301), and after it [`RELEASES_ALPN`].
//! If they agree only on that, the dialler sends its release in a stream, and the other end closes the connection with its own release as the reason.
//! This exchange is the same in every protocol, and must never change.
//!
//! Releases up to 0.1.5 lack it. Their ALPNs are offered last, only to learn from the handshake which of them the peer is.

use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError};

use crate::problem::{Problem, clean, code};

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

    /// Fails, with the releases of both ends, unless the handshake has agreed on this protocol.
    pub(crate) async fn check(self, connection: &Connection, dialled: bool) -> Result<(), Problem> {
        let agreed = connection
            .handshake_data()
            .and_then(|data| data.downcast::<HandshakeData>().ok()?.protocol);
        let is_agreed = |protocol: &str| agreed.as_deref() == Some(protocol.as_bytes());
        if is_agreed(self.protocol) {
            return Ok(());
        }
        let silent = SILENT_VERSIONS.iter().find(|old| is_agreed(old.protocol));
        let theirs = match silent {
            Some(silent) => silent.release.to_owned(),
            None if dialled => self.ask_release(connection).await?,
            None => self.tell_release(connection).await?,
        };
        Err(Problem::OtherProtocol {
            own: self.release,
            theirs,
        })
    }

    async fn ask_release(self, connection: &Connection) -> Result<String, Problem> {
        let mut stream = connection.open_uni().await?;
        stream.write_all(self.release.as_bytes()).await?;
        // Dropping the stream ends it.
        drop(stream);
        match connection.closed().await {
            ConnectionError::ApplicationClosed(close) if close.error_code == code::RELEASE => {
                Ok(clean(&String::from_utf8_lossy(&close.reason)))
            }
            error => Err(error.into()),
        }
    }

    async fn tell_release(self, connection: &Connection) -> Result<String, Problem> {
        let mut stream = connection.accept_uni().await?;
        let theirs = stream.read_to_end(RELEASE_BYTES_MAX).await;
        let theirs = theirs
            .map_err(|error| Problem::Violation(format!("its release cannot be read: {error}")))?;
        connection.close(code::RELEASE, self.release.as_bytes());
        Ok(clean(&String::from_utf8_lossy(&theirs)))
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
