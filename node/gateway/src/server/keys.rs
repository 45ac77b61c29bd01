//! What a listener proves and checks: its certificate and its tokens. Both can change while it serves.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rolecast::Node;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::OpenError;
use crate::auth::tokens::{Token, Tokens};

/// How often the files of the certificate are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A handle with which a gateway's tokens and certificate are replaced.
#[derive(Clone, Debug)]
pub struct Keys {
    pub(super) tokens: Tokens,
    pub(super) certificate: Option<Arc<Certificate>>,
}

impl Keys {
    /// Reads the certificate again, and returns what applies it together with these tokens.
    ///
    /// Applying closes the connections that use a token that is removed, or loses a right.
    ///
    /// # Errors
    /// The certificate cannot be used.
    pub fn prepare(
        &self,
        operator: Option<&str>,
        limited: &[Token],
    ) -> Result<impl FnOnce() + use<>, OpenError> {
        let read = self.certificate.as_ref().map(|own| load(&own.files));
        let read = read.transpose()?;
        let keys = self.clone();
        let operator = operator.map(str::to_owned);
        let limited = limited.to_vec();
        Ok(move || {
            keys.tokens.replace(operator.as_deref(), &limited);
            if let Some((certificate, read)) = keys.certificate.zip(read) {
                certificate.replace(read);
            }
        })
    }
}

/// The certificate for HTTPS.
#[derive(Debug)]
pub(super) struct Certificate {
    /// The files of its chain and its key.
    files: (PathBuf, PathBuf),
    current: watch::Sender<Arc<CertifiedKey>>,
}

impl Certificate {
    pub(super) fn open(files: &(PathBuf, PathBuf)) -> Result<Arc<Self>, OpenError> {
        Ok(Arc::new(Certificate {
            current: watch::Sender::new(Arc::new(load(files)?)),
            files: files.clone(),
        }))
    }

    pub(super) fn acceptor(self: &Arc<Self>) -> TlsAcceptor {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("ring has them")
            .with_no_client_auth()
            .with_cert_resolver(self.clone());
        TlsAcceptor::from(Arc::new(config))
    }

    /// Picks up changed files, and tells the mesh when the certificate expires. It never ends.
    pub(super) async fn follow(&self, node: &Node) {
        let mut current = self.current.subscribe();
        // A pipe can be read only once.
        let has_files = self.files.0.is_file() && self.files.1.is_file();
        let mut failures = 0_u32;
        loop {
            let chain = Arc::clone(&current.borrow_and_update());
            node.set_https_chain(chain.cert.iter().map(AsRef::as_ref));
            while timeout(POLL_INTERVAL, current.changed()).await.is_err() {
                let files = self.files.clone();
                let reading = spawn_blocking(move || has_files.then(|| load(&files)));
                match reading.await.unwrap_or(None) {
                    Some(Ok(read)) => {
                        failures = 0;
                        self.replace(read);
                    }
                    Some(Err(error)) => {
                        failures = failures.saturating_add(1);
                        // At the first failure, only one of the two files may have been replaced yet.
                        if failures == 2 {
                            tracing::warn!(%error, "the changed file is not used, and the node goes on with what it had");
                        }
                    }
                    None => {}
                }
            }
        }
    }

    fn replace(&self, read: CertifiedKey) {
        if self.current.borrow().cert != read.cert {
            tracing::info!("the certificate for HTTPS has changed");
            self.current.send_replace(Arc::new(read));
        }
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.borrow()))
    }
}

/// Loads a certificate chain and its key.
fn load((certificate, key): &(PathBuf, PathBuf)) -> Result<CertifiedKey, OpenError> {
    let failed = |path: &Path, problem: String| OpenError::Certificate {
        path: path.to_owned(),
        problem,
    };
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
    let chain: Vec<_> = chain.map_err(|error| failed(certificate, error.to_string()))?;
    let private = PrivateKeyDer::from_pem_file(key);
    let private = private.map_err(|error| failed(key, error.to_string()))?;
    let provider = rustls::crypto::ring::default_provider();
    CertifiedKey::from_der(chain, private, &provider)
        .map_err(|error| failed(certificate, error.to_string()))
}
