//! This node's credentials, and the CAs that it trusts.

use std::fmt;
use std::sync::Arc;

use ring::digest;
use rolecast_membership::NodeId;
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

use crate::attach::Admission;
use crate::authority::Authority;
use crate::key::NodeKey;
use crate::secret::MeshSecret;
use crate::tls;

/// This node's certificate and key, and the CAs that it trusts; cheap to clone.
#[derive(Clone)]
pub struct Trust(Arc<Inner>);

struct Inner {
    node_id: NodeId,
    /// This node's certificate, then whatever links it to a root.
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    roots: Arc<RootCertStore>,
    /// What handshakes present: `chain` and `key`, until a certificate is renewed.
    presented: Arc<tls::Presented>,
}

/// Why keys or certificates cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TrustError {
    /// There is no CA certificate.
    #[error("the CA file holds no certificate in PEM")]
    NoCa,
    /// There is no certificate.
    #[error("the certificate file holds no certificate in PEM")]
    NoCertificate,
    /// There is no private key.
    #[error("the key file holds no private key in PEM")]
    NoKey,
    /// A certificate or key is damaged or of a kind that is not supported.
    #[error("{what} cannot be used: {why}")]
    Unusable {
        /// Which of the inputs.
        what: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// The key is not the one in the certificate.
    #[error("the private key does not belong to the certificate")]
    KeyMismatch,
    /// The CA does not vouch for the certificate as client and server, or no longer does.
    #[error("peers would refuse this node's certificate: {0}")]
    NotTrusted(String),
}

impl Trust {
    /// Trust in every node that has the secret.
    ///
    /// The mesh's CA follows from the secret alone, so it is the same on every node, and each node signs its own certificate with it.
    #[must_use]
    pub fn from_secret(secret: &MeshSecret, key: &NodeKey) -> Self {
        let authority = Authority::derive(secret);
        let mut roots = RootCertStore::empty();
        roots
            .add(authority.certificate())
            .expect("a certificate made here can be read here");
        Trust::assemble(vec![authority.issue(key)], key.der().into(), roots)
            .expect("a certificate made here can be read here")
    }

    /// Trust in every node whose certificate is signed by one of the CAs in `ca_pem`, directly or through intermediates in its chain.
    ///
    /// The chain starts with this node's own certificate, which must be good for client and server authentication and not have expired.
    /// A certificate in `ca_pem` that has expired, is not valid yet or is not that of a CA is not used, and a warning is logged.
    /// Names in certificates do not matter: a node is its key.
    pub fn from_pem(ca_pem: &str, cert_chain_pem: &str, key_pem: &str) -> Result<Self, TrustError> {
        let now = UnixTime::now();
        let (mut roots, left_out) = authorities(ca_pem, now)?;
        let chain = certificates(
            cert_chain_pem,
            "the certificate file",
            TrustError::NoCertificate,
        )?;
        let key = private_key::<PrivateKeyDer<'_>>(key_pem, "the private key")?;
        roots
            .add(Authority::of_key(&key).certificate())
            .expect("a certificate made here can be read here");
        let trust = Trust::assemble(chain, key, roots)?;
        match (tls::check_own_chain(&trust, now), left_out) {
            (Err(TrustError::NotTrusted(why)), Some(left_out)) => {
                Err(TrustError::NotTrusted(format!("{why}; {left_out}")))
            }
            (checked, _) => checked.map(|()| trust),
        }
    }

    /// Trust that the daemon of this machine has given to a key.
    ///
    /// # Errors
    /// The certificates are malformed, or not for this key.
    pub fn from_admission(admission: &Admission, key: &NodeKey) -> Result<Self, TrustError> {
        let mut roots = RootCertStore::empty();
        for ca in &admission.cas {
            roots
                .add(ca.clone().into())
                .map_err(|why| TrustError::Unusable {
                    what: "the daemon's CA certificate",
                    why: why.to_string(),
                })?;
        }
        Trust::assemble(
            vec![admission.certificate.clone().into()],
            key.der().into(),
            roots,
        )
    }

    /// Presents a later certificate for the same key in all further handshakes; open links stay.
    ///
    /// # Errors
    /// The certificate is for another key or of another mesh; the former one stays in use.
    pub fn renew(&self, admission: &Admission) -> Result<(), TrustError> {
        let chain = vec![admission.certificate.clone().into()];
        let roots = RootCertStore::clone(self.roots());
        let renewed = Trust::assemble(chain, self.key().clone_key(), roots)?;
        tls::check_own_chain(&renewed, UnixTime::now())?;
        self.0.presented.replace(&renewed.0.presented);
        Ok(())
    }

    pub(crate) fn presented(&self) -> Arc<tls::Presented> {
        Arc::clone(&self.0.presented)
    }

    /// Puts the parts together; does not ask whether the roots vouch for the chain.
    pub(crate) fn assemble(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        roots: RootCertStore,
    ) -> Result<Self, TrustError> {
        let own = chain.first().ok_or(TrustError::NoCertificate)?;
        let node_id = node_id_of(own).map_err(|why| TrustError::Unusable {
            what: "the certificate",
            why,
        })?;
        let presented = Arc::new(tls::Presented::new(tls::certified_key(&chain, &key)?));
        Ok(Trust(Arc::new(Inner {
            node_id,
            chain,
            key,
            roots: Arc::new(roots),
            presented,
        })))
    }

    /// This node's identity: the SHA-256 hash of its certificate's SubjectPublicKeyInfo.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.node_id
    }

    /// This node's certificate, then whatever links it to a root.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.chain
    }

    /// This node's private key.
    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        &self.0.key
    }

    /// The CAs that this node trusts.
    pub(crate) fn roots(&self) -> &Arc<RootCertStore> {
        &self.0.roots
    }
}

impl fmt::Debug for Trust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trust")
            .field("node_id", &self.0.node_id)
            .finish_non_exhaustive()
    }
}

/// The identity of the node that holds this certificate's key.
pub(crate) fn node_id_of(certificate: &CertificateDer<'_>) -> Result<NodeId, String> {
    let certificate = webpki::EndEntityCert::try_from(certificate).map_err(|why| match why {
        webpki::Error::UnsupportedCertVersion => {
            "it is not of X.509 version 3, which `openssl x509 -req` makes only with an `-extfile`"
                .to_owned()
        }
        why => why.to_string(),
    })?;
    let hash = digest::digest(&digest::SHA256, &certificate.subject_public_key_info());
    let bytes = hash
        .as_ref()
        .try_into()
        .expect("a SHA-256 hash has 32 bytes");
    Ok(NodeId::from_bytes(bytes))
}

/// The CAs in a file that are valid at this time, and the warning about the last one that is not.
fn authorities(pem: &str, now: UnixTime) -> Result<(RootCertStore, Option<String>), TrustError> {
    let mut roots = RootCertStore::empty();
    let mut left_out = None;
    let found = certificates(pem, "the CA file", TrustError::NoCa)?;
    for (place, ca) in found.into_iter().enumerate() {
        if let Err(why) = tls::check_authority(&ca, now) {
            let number = place + 1;
            let said = format!("certificate {number} in the CA file is not used: {why}");
            tracing::warn!("{said}");
            left_out = Some(said);
            continue;
        }
        roots.add(ca).map_err(|why| TrustError::Unusable {
            what: "a CA certificate",
            why: why.to_string(),
        })?;
    }
    match left_out {
        Some(why) if roots.is_empty() => Err(TrustError::NotTrusted(why)),
        left_out => Ok((roots, left_out)),
    }
}

pub(crate) fn certificates(
    pem: &str,
    what: &'static str,
    none: TrustError,
) -> Result<Vec<CertificateDer<'static>>, TrustError> {
    let found = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| damaged(what))?;
    if found.is_empty() {
        return Err(none);
    }
    Ok(found)
}

/// The first private key in a PEM file.
pub(crate) fn private_key<K: PemObject>(pem: &str, what: &'static str) -> Result<K, TrustError> {
    K::from_pem_slice(pem.as_bytes()).map_err(|why| match why {
        _ if pem.contains("ENCRYPTED") => TrustError::Unusable {
            what,
            why: "it has a passphrase, for which nobody is asked; `openssl pkey -in FILE` writes it without one".to_owned(),
        },
        pem::Error::NoItemsFound => TrustError::NoKey,
        _ => damaged(what),
    })
}

fn damaged(what: &'static str) -> TrustError {
    TrustError::Unusable {
        what,
        why: "its PEM is damaged, or was cut off".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_derives_the_same_authority() {
        let secret = MeshSecret::from_bytes([1; 32]);
        let other = MeshSecret::from_bytes([2; 32]);
        let ca = Authority::derive(&secret).certificate();
        assert_eq!(ca, Authority::derive(&secret).certificate());
        assert_ne!(ca, Authority::derive(&other).certificate());
    }
}
