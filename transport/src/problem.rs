//! The failures of a connection, and how they are reported to the driver, the log and the peer.

use quinn_proto::{ConnectionError, ReadError, TransportErrorCode, VarInt};
use rolecast_membership::NodeId;

use crate::event::{DialError, LinkEnd, RefusalReason, SAME_RELEASE};
use crate::link::CloseCode;

/// Why a connection did not become, or is no longer, a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Problem {
    /// QUIC or TLS ended the connection, at either end.
    Connection(ConnectionError),
    /// The peer broke the protocol above QUIC.
    Violation(String),
    /// The peer's credential is revoked, has expired, or is none.
    Refused(String),
    /// The peer speaks another protocol; these are the releases of both ends.
    OtherProtocol { own: &'static str, theirs: String },
    /// The setup took too long.
    TimedOut,
    /// Another node than the expected one answered.
    NotExpected(NodeId),
    /// The peer has this node's own key; whether it also is this very process.
    SameKey { same_process: bool },
    /// The address cannot be dialled.
    Unreachable(String),
    /// The system has no route to the address.
    NoRoute(String),
    /// There is another connection to the same node.
    Duplicate,
    /// This transport is closing.
    Closing,
}

/// This crate's own close codes; the codes of drivers are below them.
pub(crate) mod code {
    use quinn_proto::VarInt;

    /// There is another connection to the same node.
    pub(crate) const DUPLICATE: VarInt = VarInt::from_u32(0x1_0000);
    /// Another connection to the same node took the place of this one.
    pub(crate) const REPLACED: VarInt = VarInt::from_u32(0x1_0001);
    /// The dialler looked for another node.
    pub(crate) const NOT_EXPECTED: VarInt = VarInt::from_u32(0x1_0002);
    /// Both ends have the same key, in two processes.
    pub(crate) const SAME_KEY: VarInt = VarInt::from_u32(0x1_0003);
    /// Both ends are the same process.
    pub(crate) const MYSELF: VarInt = VarInt::from_u32(0x1_0007);
    /// The peer broke the protocol.
    pub(crate) const VIOLATION: VarInt = VarInt::from_u32(0x1_0004);
    /// The peer did not get ready in time.
    pub(crate) const TIMED_OUT: VarInt = VarInt::from_u32(0x1_0005);
    /// The peer's credential or secret is not valid any more, or its protocol cannot tell releases.
    pub(crate) const REFUSED: VarInt = VarInt::from_u32(0x1_0008);
    /// The ends speak different protocols, and the reason is the release of the one that closes.
    pub(crate) const RELEASE: VarInt = VarInt::from_u32(0x1_0009);
    /// The whole transport is closing.
    pub(crate) const CLOSING: VarInt = VarInt::from_u32(0x1_0006);
}

impl Problem {
    pub(crate) fn stopped_reading() -> Self {
        Problem::Violation("it stopped reading a stream".to_owned())
    }

    /// The close code and reason for the peer.
    pub(crate) fn to_peer(&self) -> (VarInt, String) {
        match self {
            Problem::Violation(what) => (code::VIOLATION, what.clone()),
            Problem::Refused(why) => (code::REFUSED, why.clone()),
            // A peer that cannot ask for this node's release shows the reason of this code to its operator.
            Problem::OtherProtocol { own, theirs } => {
                let why = format!(
                    "its protocol is another one: {}; {SAME_RELEASE}",
                    releases(own, theirs)
                );
                (code::REFUSED, why)
            }
            Problem::NotExpected(_) => (code::NOT_EXPECTED, "another node was expected".into()),
            Problem::SameKey { same_process } => {
                let code = if *same_process {
                    code::MYSELF
                } else {
                    code::SAME_KEY
                };
                (code, "both ends have the same key".into())
            }
            Problem::Duplicate => (code::DUPLICATE, DUPLICATE.into()),
            Problem::Closing => (code::CLOSING, "the node is closing down".into()),
            Problem::TimedOut
            | Problem::Connection(_)
            | Problem::Unreachable(_)
            | Problem::NoRoute(_) => (code::TIMED_OUT, "not ready in time".into()),
        }
    }

    /// Translates a close by the peer into the problem that the peer found, where it applies to both ends.
    pub(crate) fn seen_from_here(self) -> Self {
        match self.closed_with() {
            Some(code::SAME_KEY) => Problem::SameKey {
                same_process: false,
            },
            Some(code::MYSELF) => Problem::SameKey { same_process: true },
            _ => self,
        }
    }

    /// Whether the connection lost to another one between the same nodes.
    pub(crate) fn is_duplicate(&self) -> bool {
        *self == Problem::Duplicate
            || matches!(self.closed_with(), Some(code::DUPLICATE | code::REPLACED))
    }

    /// The error for the dialler's driver.
    pub(crate) fn as_dial_error(&self) -> DialError {
        match self {
            Problem::Violation(what) => DialError::Violation(what.clone()),
            Problem::OtherProtocol { own, theirs } => DialError::Version(releases(theirs, own)),
            Problem::Refused(why) => DialError::CertificateRefused(why.clone()),
            Problem::Connection(ConnectionError::ApplicationClosed(close))
                if close.error_code == code::REFUSED =>
            {
                DialError::RefusedByPeer(clean(&String::from_utf8_lossy(&close.reason)))
            }
            _ if self.closed_with() == Some(CloseCode::MESH_FULL.0.into()) => DialError::MeshFull,
            Problem::TimedOut => DialError::TimedOut,
            Problem::NotExpected(found) => DialError::NotExpected { found: *found },
            Problem::SameKey { same_process: true } => DialError::Myself,
            Problem::SameKey {
                same_process: false,
            } => DialError::DuplicateIdentity,
            Problem::Unreachable(why) => DialError::Unreachable(why.clone()),
            Problem::NoRoute(why) => DialError::NoRoute(why.clone()),
            Problem::Duplicate => DialError::Closed(DUPLICATE.to_owned()),
            Problem::Closing => DialError::Closed("this node is closing down".to_owned()),
            Problem::Connection(error) => match handshake_failure(error) {
                Some(Failure::Certificate { foreign: true, .. }) => DialError::AnotherMesh,
                Some(Failure::Certificate {
                    here: true, why, ..
                }) => DialError::CertificateRefused(why),
                Some(Failure::Certificate { why, .. }) => DialError::RefusedByPeer(why),
                Some(Failure::Version(why)) => DialError::Version(why),
                None if *error == ConnectionError::TimedOut => DialError::TimedOut,
                None => DialError::Closed(clean(&error.to_string())),
            },
        }
    }

    /// The reason for the driver at the accepting end; `None` if the dialler merely went away.
    pub(crate) fn as_refusal(&self) -> Option<RefusalReason> {
        match self {
            Problem::Violation(what) => Some(RefusalReason::Violation(what.clone())),
            Problem::OtherProtocol { own, theirs } => {
                Some(RefusalReason::Version(releases(theirs, own)))
            }
            Problem::Refused(why) => Some(RefusalReason::Certificate(why.clone())),
            Problem::TimedOut | Problem::Connection(ConnectionError::TimedOut) => {
                Some(RefusalReason::TimedOut)
            }
            Problem::SameKey {
                same_process: false,
            } => Some(RefusalReason::DuplicateIdentity),
            Problem::SameKey { same_process: true }
            | Problem::NotExpected(_)
            | Problem::Unreachable(_)
            | Problem::NoRoute(_)
            | Problem::Duplicate
            | Problem::Closing => None,
            Problem::Connection(error) => match handshake_failure(error) {
                Some(Failure::Certificate {
                    here: true, why, ..
                }) => Some(RefusalReason::Certificate(why)),
                Some(Failure::Certificate { why, .. }) => Some(RefusalReason::RefusedByPeer(why)),
                Some(Failure::Version(why)) => Some(RefusalReason::Version(why)),
                None => match error {
                    ConnectionError::TransportError(error) => {
                        Some(RefusalReason::Violation(clean(&error.to_string())))
                    }
                    _ => None,
                },
            },
        }
    }

    /// The reason for the driver when this ends a link.
    pub(crate) fn as_link_end(&self) -> LinkEnd {
        let error = match self {
            Problem::Violation(what) => return LinkEnd::Violation(what.clone()),
            Problem::Connection(error) => error,
            other => return LinkEnd::Lost(format!("{other:?}")),
        };
        match error {
            ConnectionError::ApplicationClosed(_) if self.is_duplicate() => LinkEnd::Replaced,
            ConnectionError::ApplicationClosed(close) => LinkEnd::ClosedByPeer {
                code: close.error_code.into_inner(),
                reason: clean(&String::from_utf8_lossy(&close.reason)),
            },
            ConnectionError::LocallyClosed => LinkEnd::ClosedHere,
            ConnectionError::TimedOut => LinkEnd::TimedOut,
            ConnectionError::Reset => LinkEnd::Reset,
            ConnectionError::TransportError(error) => LinkEnd::Violation(clean(&error.to_string())),
            other => LinkEnd::Lost(clean(&other.to_string())),
        }
    }

    /// The code with which the peer closed the connection.
    fn closed_with(&self) -> Option<VarInt> {
        match self {
            Problem::Connection(ConnectionError::ApplicationClosed(close)) => {
                Some(close.error_code)
            }
            _ => None,
        }
    }
}

impl From<ConnectionError> for Problem {
    fn from(error: ConnectionError) -> Self {
        Problem::Connection(error)
    }
}

impl From<ReadError> for Problem {
    fn from(error: ReadError) -> Self {
        Problem::Violation(format!("a stream ended: {error}"))
    }
}

/// Names the releases of both ends, for the operator of the node with the release `reader`.
fn releases(other: &str, reader: &str) -> String {
    format!("it runs release {other}, and this node release {reader}")
}

/// How TLS failed.
enum Failure {
    /// One end refused the other's certificate.
    Certificate {
        /// Whether this end refused.
        here: bool,
        /// Whether the reason was the authority that signed the certificate.
        foreign: bool,
        /// The reason.
        why: String,
    },
    /// There is no protocol version that both speak.
    Version(String),
}

fn handshake_failure(error: &ConnectionError) -> Option<Failure> {
    let (here, code, words) = match error {
        ConnectionError::VersionMismatch => {
            return Some(Failure::Version("no QUIC version in common".to_owned()));
        }
        ConnectionError::TransportError(error) => (true, error.code, error.reason.clone()),
        ConnectionError::ConnectionClosed(close) => (
            false,
            close.error_code,
            String::from_utf8_lossy(&close.reason).into_owned(),
        ),
        _ => return None,
    };
    let alert = tls_alert(code)?;
    if alert == alert::NO_APPLICATION_PROTOCOL {
        return Some(Failure::Version("no protocol version in common".to_owned()));
    }
    // An authority that was recreated under its old name has another key, so its signatures look forged.
    let foreign = matches!(alert, alert::UNKNOWN_CA | alert::DECRYPT_ERROR);
    let why = match alert {
        _ if foreign => "it is of another mesh (signed by another authority)",
        alert::CERTIFICATE_EXPIRED => "it has expired or is not valid yet",
        alert::CERTIFICATE_REQUIRED => "there is none",
        alert::UNSUPPORTED_CERTIFICATE => "it is not made for this purpose",
        _ => "TLS failed",
    };
    Some(Failure::Certificate {
        here,
        foreign,
        why: format!("{why}: {}", clean(&words)),
    })
}

/// The TLS alert in a QUIC error code (RFC 9001, section 4.8).
fn tls_alert(code: TransportErrorCode) -> Option<u8> {
    let code = u64::from(code).checked_sub(0x100)?;
    u8::try_from(code).ok()
}

/// The TLS alerts that are told apart (RFC 8446, section 6.2).
mod alert {
    pub(super) const UNSUPPORTED_CERTIFICATE: u8 = 43;
    pub(super) const CERTIFICATE_EXPIRED: u8 = 45;
    pub(super) const UNKNOWN_CA: u8 = 48;
    pub(super) const DECRYPT_ERROR: u8 = 51;
    pub(super) const CERTIFICATE_REQUIRED: u8 = 116;
    pub(super) const NO_APPLICATION_PROTOCOL: u8 = 120;
}

/// Sanitises a peer's text for one line of a log.
pub(crate) fn clean(words: &str) -> String {
    words
        .chars()
        .map(|c| if c.is_control() { ' ' } else { c })
        .take(WORDS_MAX)
        .collect()
}

const DUPLICATE: &str = "there is another connection between the two nodes";
/// The most characters of a peer's text that are kept.
const WORDS_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_fit_on_one_line() {
        assert_eq!(clean("a\nb\u{1b}[31mc"), "a b [31mc");
        assert_eq!(clean(&"é".repeat(1000)).chars().count(), WORDS_MAX);
    }
}
