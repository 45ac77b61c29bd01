//! The TLS handshake of HTTPS, and the log of those that fail.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rolecast::internal::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::server::ResolvesServerCert;
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, Error, InvalidMessage, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Any host that reaches the port can fail a handshake, so only this many are logged in each period.
const LINES_MAX: usize = 5;
const PERIOD: Duration = Duration::from_secs(60);

/// A listener's side of TLS.
#[derive(Clone)]
pub(super) struct Tls {
    acceptor: TlsAcceptor,
    failures: Arc<Mutex<Failures>>,
}

/// The rate limit for the log.
#[derive(Default)]
struct Failures {
    period_began_at: Option<Instant>,
    /// The clients and causes that were logged in this period.
    logged: BTreeSet<(IpAddr, &'static str)>,
    /// How many failures were left out since the last line.
    unlogged: u64,
}

impl Tls {
    pub(super) fn new(certificate: Arc<dyn ResolvesServerCert>) -> Self {
        let provider = Arc::new(provider());
        // With TLS 1.2, rustls has only cipher suites with forward secrecy and authenticated encryption.
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13, &TLS12])
            .expect("ring supports both versions")
            .with_no_client_auth()
            .with_cert_resolver(certificate);
        Tls {
            acceptor: TlsAcceptor::from(Arc::new(config)),
            failures: Arc::default(),
        }
    }

    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        client: SocketAddr,
    ) -> io::Result<TlsStream<S>> {
        let accepted = self.acceptor.accept(stream).await;
        accepted.inspect_err(|error| self.log_failure(client, error))
    }

    fn log_failure(&self, client: SocketAddr, error: &io::Error) {
        // A client that merely hangs up is no fault: health checks and browsers do that all the time.
        let Some(error) = error.get_ref().and_then(|own| own.downcast_ref::<Error>()) else {
            return;
        };
        let cause = cause_of(error);
        let mut failures = self.failures.lock();
        let admitted = failures.admit(Instant::now(), client.ip(), cause);
        drop(failures);
        if let Some(unlogged) = admitted {
            tracing::warn!(%client, %error, unlogged, "a TLS handshake for HTTPS has failed: {cause}");
        }
    }
}

impl Failures {
    /// Counts a failure. If it may be logged, returns how many were left out before it.
    fn admit(&mut self, now: Instant, client: IpAddr, cause: &'static str) -> Option<u64> {
        if self.period_began_at.is_none_or(|at| now >= at + PERIOD) {
            self.period_began_at = Some(now);
            self.logged.clear();
        }
        if self.logged.len() < LINES_MAX && self.logged.insert((client, cause)) {
            return Some(std::mem::take(&mut self.unlogged));
        }
        self.unlogged += 1;
        None
    }
}

fn cause_of(error: &Error) -> &'static str {
    use AlertDescription::{BadCertificate, CertificateExpired, CertificateUnknown, UnknownCA};
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the client does not speak TLS, and probably has http:// in place of https://"
        }
        Error::PeerIncompatible(_) => {
            "the client needs TLS 1.2 or 1.3, with ECDHE and either AES-GCM or ChaCha20"
        }
        Error::AlertReceived(
            BadCertificate | CertificateExpired | CertificateUnknown | UnknownCA,
        ) => "the client does not trust the certificate of --http-cert",
        // OpenSSL does not encrypt the alert with which it refuses a certificate in TLS 1.3.
        Error::DecryptError => "the client probably does not trust the certificate of --http-cert",
        Error::AlertReceived(_) => "the client has given up",
        _ => "the client has broken the protocol",
    }
}

/// The cryptography that the mesh uses too.
#[expect(
    deprecated,
    reason = "ring lacks a post-quantum key exchange, but aws-lc would be a second library in C"
)]
pub(super) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_failures_logs_few_and_counts_the_rest() {
        let mut failures = Failures::default();
        let mut flood = |now, hosts: u8| {
            let clients = (0..200).map(|number| IpAddr::from([10, 0, 0, number % hosts]));
            Vec::from_iter(clients.filter_map(|client| failures.admit(now, client, "a cause")))
        };
        let start = Instant::now();
        assert_eq!(flood(start, 1), [0]);
        // One client that keeps failing hides no other.
        assert_eq!(flood(start, 100), [200, 0, 0, 0]);
        assert_eq!(flood(start + PERIOD / 2, 100), [0_u64; 0]);
        assert_eq!(flood(start + PERIOD, 100), [395, 0, 0, 0, 0]);
    }
}
