//! What a listener proves and checks: its certificate and its tokens. Both can change while it serves.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rolecast::Node;
use rolecast::internal::NodeExt as _;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, RootCertStore};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::OpenError;
use crate::auth::tokens::{TokenList, Tokens};

/// How often the files of the certificate are read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A handle with which a gateway's tokens and certificate are replaced.
#[derive(Clone, Debug)]
pub struct Keys {
    pub(super) tokens: Tokens,
    pub(super) certificate: Option<Arc<Certificate>>,
    /// Why the last reload has refused the tokens, and the node's configuration.
    pub(super) tokens_refusal: watch::Sender<Option<String>>,
    pub(super) config_refusal: watch::Sender<Option<String>>,
}

impl Keys {
    /// Replaces the tokens, and closes the connections that use one that is removed or revoked, or loses a right.
    pub fn replace_tokens(&self, operator: Option<&str>, list: &TokenList) {
        self.tokens.replace(operator, list);
    }

    /// Whether requests need a token.
    #[must_use]
    pub fn has_tokens(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Reads the certificate again; returns whether there is one to read.
    ///
    /// # Errors
    /// The files cannot be used, or the certificate is not valid at this time. The previous one stays.
    pub fn reload_certificate(&self) -> Result<bool, OpenError> {
        let Some(certificate) = self.certificate.as_ref().filter(|own| own.has_files) else {
            return Ok(false);
        };
        let read = load(&certificate.files)?;
        certificate.check_validity(&read)?;
        certificate.replace(read);
        Ok(true)
    }

    /// Records whether a reload has refused the files of the tokens, with which the node might not start again.
    pub fn set_tokens_refusal(&self, why: Option<String>) {
        self.tokens_refusal.send_replace(why);
    }

    /// Records whether a reload has refused the node's configuration file.
    pub fn set_config_refusal(&self, why: Option<String>) {
        self.config_refusal.send_replace(why);
    }

    /// For each kind of file, why the node does not use what it holds.
    pub(super) fn watch_refusals(&self) -> Vec<watch::Receiver<Option<String>>> {
        let certificate = self.certificate.iter().map(|own| &own.refusal);
        let all = certificate.chain([&self.tokens_refusal, &self.config_refusal]);
        all.map(watch::Sender::subscribe).collect()
    }
}

/// The certificate for HTTPS.
#[derive(Debug)]
pub(super) struct Certificate {
    /// The files of its chain and its key.
    files: (PathBuf, PathBuf),
    /// Whether both are regular files. A pipe can be read only once.
    has_files: bool,
    current: watch::Sender<Arc<CertifiedKey>>,
    /// Why the files are not used.
    refusal: watch::Sender<Option<String>>,
}

impl Certificate {
    pub(super) fn open(files: &(PathBuf, PathBuf)) -> Result<Arc<Self>, OpenError> {
        let certificate = Certificate {
            current: watch::Sender::new(Arc::new(load(files)?)),
            files: files.clone(),
            has_files: files.0.is_file() && files.1.is_file(),
            refusal: watch::Sender::default(),
        };
        // A node that does not start would also take its elector and its keeper away.
        if let Err(error) = certificate.check_validity(&certificate.current.borrow()) {
            tracing::warn!(%error, "the node has no other certificate, so it serves one that clients refuse");
        }
        Ok(Arc::new(certificate))
    }

    /// Picks up changed files, and tells the mesh when the certificate expires. It never ends.
    pub(super) async fn follow(&self, node: &Node) {
        let mut current = self.current.subscribe();
        let has_files = self.has_files;
        let mut failures = 0_u32;
        loop {
            let chain = Arc::clone(&current.borrow_and_update());
            node.set_https_chain(chain.cert.iter().map(AsRef::as_ref));
            while timeout(POLL_INTERVAL, current.changed()).await.is_err() {
                let files = self.files.clone();
                let reading = spawn_blocking(move || has_files.then(|| load(&files)));
                let read = reading.await.unwrap_or(None);
                match read.map(|read| self.pick_up(read?)) {
                    Some(Ok(())) => failures = 0,
                    Some(Err(error)) => {
                        failures = failures.saturating_add(1);
                        // At the first failure, only one of the two files may have been replaced yet.
                        if failures == 2 {
                            tracing::warn!(%error, "the changed file is not used, and the node goes on with what it had");
                        }
                        if failures >= 2 {
                            self.refusal.send_replace(Some(error.to_string()));
                        }
                    }
                    None => {}
                }
            }
        }
    }

    /// Serves what the files hold, unless it has changed to something that is not valid.
    fn pick_up(&self, read: CertifiedKey) -> Result<(), OpenError> {
        if self.current.borrow().cert != read.cert {
            self.check_validity(&read)?;
        }
        self.replace(read);
        Ok(())
    }

    /// Checks the dates of the first certificate. Clients may get around an expired one later in the chain.
    fn check_validity(&self, read: &CertifiedKey) -> Result<(), OpenError> {
        let Ok(own) = read.end_entity_cert().and_then(ParsedCertificate::try_from) else {
            return Ok(());
        };
        // The dates are checked before the issuer, which is never found.
        let roots = RootCertStore::empty();
        let checked =
            verify_server_cert_signed_by_trust_anchor(&own, &roots, &[], UnixTime::now(), &[]);
        let Err(rustls::Error::InvalidCertificate(why)) = checked else {
            return Ok(());
        };
        let problem = match why {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired",
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "is not valid yet"
            }
            _ => return Ok(()),
        };
        Err(OpenError::Certificate {
            path: self.files.0.clone(),
            problem: format!("by this machine's clock, the certificate {problem}"),
        })
    }

    fn replace(&self, read: CertifiedKey) {
        self.refusal.send_replace(None);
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
    // The parser would skip a section that begins with a byte order mark.
    let read = |path: &Path| match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "")),
        Err(error) => Err(failed(path, error.to_string())),
    };
    let chain_pem = read(certificate)?;
    let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| failed(certificate, error.to_string()))?;
    if chain.is_empty() {
        let problem = "it holds no certificate in PEM".to_owned();
        return Err(failed(certificate, problem));
    }
    let private = PrivateKeyDer::from_pem_slice(read(key)?.as_bytes());
    let private = private.map_err(|error| failed(key, error.to_string()))?;
    CertifiedKey::from_der(chain, private, &super::tls::provider())
        .map_err(|error| failed(certificate, error.to_string()))
}
