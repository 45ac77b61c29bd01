//! This node's certificate, and the CAs that it trusts.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::SystemTime;

use rolecast_membership::{CredentialId, CredentialInfo, May, NodeId, SecretId};
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;

use crate::attach::Admission;
use crate::authority::{Authority, may_of};
use crate::credential::{self, Credential};
use crate::crypto::digest;
use crate::key::NodeKey;
use crate::secret::{MeshSecret, MeshSecrets};
use crate::tls;

/// This node's certificate and key, and the CAs that it trusts; cheap to clone.
///
/// Everything but the key can be replaced while the node runs.
#[derive(Clone)]
pub struct Trust(Arc<Inner>);

struct Inner {
    node_id: NodeId,
    key: PrivateKeyDer<'static>,
    material: RwLock<Arc<Material>>,
    /// How often the material has been replaced.
    generation: AtomicU64,
    revoked: RwLock<BTreeSet<CredentialId>>,
}

/// What handshakes present and accept.
pub(crate) struct Material {
    /// This node's certificate, then whatever links it to a root.
    pub(crate) presented: Arc<CertifiedKey>,
    /// A certificate by the secret that does not sign, for the guests that ask for it under this server name.
    pub(crate) alternative: Option<(String, Arc<CertifiedKey>)>,
    /// All CAs that handshakes accept.
    pub(crate) roots: Arc<RootCertStore>,
    /// Those among them that sign credentials.
    issuers: RootCertStore,
    secrets: Vec<SecretId>,
    source: Source,
}

#[derive(Clone)]
enum Source {
    Secrets(MeshSecrets),
    /// Certificates, with the text of the CA file.
    Files(String),
    /// A credential, and the secret that it was made with.
    Credential(May, SecretId),
    Other,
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
        Trust::from_secrets(&secret.clone().into(), key)
    }

    /// Trust in every node that has one of the secrets, and in the credentials that were made with them.
    #[must_use]
    pub fn from_secrets(secrets: &MeshSecrets, key: &NodeKey) -> Self {
        const READABLE: &str = "a certificate made here can be read here";
        let meshes: Vec<Authority> = secrets.iter().map(Authority::derive).collect();
        let mut roots = RootCertStore::empty();
        let mut issuers = RootCertStore::empty();
        for (secret, mesh) in secrets.iter().zip(&meshes) {
            roots.add(mesh.certificate()).expect(READABLE);
            issuers
                .add(Authority::of_credentials(secret).certificate())
                .expect(READABLE);
        }
        roots.extend(issuers.roots.iter().cloned());
        let der = key.der().into();
        let certify =
            |mesh: &Authority| tls::certified_key(&[mesh.issue(key)], &der).expect(READABLE);
        let material = Material {
            alternative: (meshes.get(1))
                .map(|secret| (tls::server_name(secret.id()), Arc::new(certify(secret)))),
            issuers,
            secrets: meshes.iter().map(Authority::id).collect(),
            source: Source::Secrets(secrets.clone()),
            ..Material::new(certify(&meshes[0]), roots)
        };
        Trust::of(material, der).expect(READABLE)
    }

    /// Trust that a credential gives to a key.
    ///
    /// # Errors
    /// The credential has expired, or is damaged.
    pub fn from_credential(credential: &Credential, key: &NodeKey) -> Result<Self, TrustError> {
        let unusable = |why| TrustError::Unusable {
            what: "the credential",
            why,
        };
        if let Ok(ago) = credential.expires().elapsed() {
            return Err(unusable(format!(
                "it expired {} s ago, if this machine's clock is right; have a new one made with `rolecast credential new`",
                ago.as_secs()
            )));
        }
        let mut roots = RootCertStore::empty();
        roots
            .add(credential.mesh_ca.clone())
            .map_err(|why| unusable(why.to_string()))?;
        let chain = [credential.sign(key), credential.certificate.clone()];
        let der = key.der().into();
        let may = May::of_credential(credential.info().clone());
        let material = Material {
            secrets: vec![credential.secret()],
            source: Source::Credential(may, credential.secret()),
            ..Material::new(tls::certified_key(&chain, &der)?, roots)
        };
        Trust::of(material, der)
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
        own_id(&chain)?;
        let material = Material {
            source: Source::Files(ca_pem.to_owned()),
            ..Material::new(tls::certified_key(&chain, &key)?, roots)
        };
        let trust = Trust::of(material, key)?;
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
        Trust::admitted(admission, key.der().into())
    }

    fn admitted(admission: &Admission, key: PrivateKeyDer<'static>) -> Result<Self, TrustError> {
        let mut roots = RootCertStore::empty();
        for ca in &admission.cas {
            roots
                .add(ca.clone().into())
                .map_err(|why| TrustError::Unusable {
                    what: "the daemon's CA certificate",
                    why: why.to_string(),
                })?;
        }
        let presented = tls::certified_key(&[admission.certificate.clone().into()], &key)?;
        let material = Material {
            secrets: admission.secrets.clone(),
            ..Material::new(presented, roots)
        };
        Trust::of(material, key)
    }

    /// Uses a later admission of the same key in all further handshakes.
    ///
    /// # Errors
    /// The certificate is for another key or of another mesh; the former one stays in use.
    pub fn renew(&self, admission: &Admission) -> Result<(), TrustError> {
        let renewed = self.renewed(admission)?;
        // Each step of a rotation keeps one CA.
        let old = self.material();
        let new = renewed.material();
        if !new
            .roots
            .roots
            .iter()
            .any(|ca| old.roots.roots.contains(ca))
        {
            return Err(TrustError::NotTrusted("it is of another mesh".to_owned()));
        }
        self.replace(&renewed).map(drop)
    }

    /// Does what [`Trust::renew`] does, also if no CA stays. That is for the same daemon as before, which may have missed the steps of a rotation.
    ///
    /// # Errors
    /// The admission is not valid, or is for another key.
    pub fn follow(&self, admission: &Admission) -> Result<(), TrustError> {
        self.replace(&self.renewed(admission)?).map(drop)
    }

    fn renewed(&self, admission: &Admission) -> Result<Trust, TrustError> {
        let renewed = Trust::admitted(admission, self.key().clone_key())?;
        tls::check_own_chain(&renewed, UnixTime::now())?;
        Ok(renewed)
    }

    /// Uses the certificate and the CAs of `with` in all further handshakes; returns whether they differ.
    ///
    /// [`Transport::review`](crate::Transport::review) closes the links that they do not cover.
    ///
    /// # Errors
    /// It is for another key, or is a credential with fewer rights; nothing has changed.
    pub fn replace(&self, with: &Trust) -> Result<bool, TrustError> {
        let unusable = |what, why: &str| {
            Err(TrustError::Unusable {
                what,
                why: why.to_owned(),
            })
        };
        if with.node_id() != self.node_id() {
            return unusable(
                "the private key",
                "the key is the node's identity, so another one needs a restart",
            );
        }
        if !self.may().is_within(&with.may()) {
            return unusable(
                "the credential",
                "it has fewer rights than the one in use, which needs a restart",
            );
        }
        let old = self.material();
        let new = with.material();
        if old.presented.cert == new.presented.cert && old.roots.roots == new.roots.roots {
            return Ok(false);
        }
        *self
            .0
            .material
            .write()
            .unwrap_or_else(PoisonError::into_inner) = new;
        self.0.generation.fetch_add(1, Ordering::SeqCst);
        Ok(true)
    }

    /// Signs a certificate that ends at `until` for an attached process; `None` if this node is attached itself or has a credential.
    #[must_use]
    pub fn admit(
        &self,
        key: [u8; 32],
        until: SystemTime,
        may: &May,
    ) -> Option<(NodeId, Admission)> {
        let material = self.material();
        match &material.source {
            Source::Secrets(secrets) => {
                let (id, mut admission) =
                    Authority::derive(&secrets.signing).admit(key, until, may);
                let other = secrets.other.iter().map(Authority::derive);
                admission
                    .cas
                    .extend(other.map(|secret| secret.certificate().to_vec()));
                admission.secrets.clone_from(&material.secrets);
                Some((id, admission))
            }
            Source::Files(ca_pem) => Some(
                Authority::vouching(ca_pem, self.key())
                    .ok()?
                    .admit(key, until, may),
            ),
            Source::Credential(..) | Source::Other => None,
        }
    }

    /// Refuses these credentials, instead of those that were refused so far.
    pub fn set_revoked(&self, revoked: BTreeSet<CredentialId>) {
        *self
            .0
            .revoked
            .write()
            .unwrap_or_else(PoisonError::into_inner) = revoked;
    }

    /// What a peer may do, by the chain that TLS has verified at this time; `None` if it is neither a node's nor a guest's.
    pub(crate) fn may_of(&self, chain: &[CertificateDer<'static>], at: UnixTime) -> Option<May> {
        let material = self.material();
        match chain {
            [_, _, ..] if !material.issuers.is_empty() => {
                credential::verified(chain, &material.issuers, at).map(May::of_credential)
            }
            _ => chain.first().map(may_of),
        }
    }

    /// Why a peer's credential is not valid any more, if it is not.
    pub(crate) fn objection(&self, may: &May) -> Option<String> {
        let CredentialInfo { id, name, .. } = may.credential()?;
        let revoked = self
            .0
            .revoked
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let state = if revoked.contains(id) {
            "has been revoked"
        } else if id.expires_unix_s() <= UnixTime::now().as_secs() {
            "has expired"
        } else {
            return None;
        };
        Some(format!("the credential {name} {state}"))
    }

    /// Puts the parts together; does not ask whether the roots vouch for the chain.
    #[cfg(test)]
    pub(crate) fn assemble(
        chain: &[CertificateDer<'static>],
        key: PrivateKeyDer<'static>,
        roots: RootCertStore,
    ) -> Result<Self, TrustError> {
        Trust::of(Material::new(tls::certified_key(chain, &key)?, roots), key)
    }

    fn of(material: Material, key: PrivateKeyDer<'static>) -> Result<Self, TrustError> {
        Ok(Trust(Arc::new(Inner {
            node_id: own_id(&material.presented.cert)?,
            key,
            material: RwLock::new(Arc::new(material)),
            generation: AtomicU64::new(0),
            revoked: RwLock::default(),
        })))
    }

    /// This node's identity: the SHA-256 hash of its certificate's SubjectPublicKeyInfo.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.0.node_id
    }

    /// The mesh secrets that this node trusts, the signing one first.
    #[must_use]
    pub fn secrets(&self) -> Vec<SecretId> {
        self.material().secrets.clone()
    }

    /// What this node's credential allows; everything, if it has none.
    #[must_use]
    pub fn may(&self) -> May {
        match &self.material().source {
            Source::Credential(may, _) => may.clone(),
            _ => May::ALL,
        }
    }

    /// A number that rises with every replacement.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.0.generation.load(Ordering::SeqCst)
    }

    /// The name under which this node dials. A guest names the one secret whose certificates it can verify.
    pub(crate) fn server_name(&self) -> String {
        match &self.material().source {
            Source::Credential(_, secret) => tls::server_name(*secret),
            _ => tls::SERVER_NAME.to_owned(),
        }
    }

    pub(crate) fn material(&self) -> Arc<Material> {
        Arc::clone(
            &self
                .0
                .material
                .read()
                .unwrap_or_else(PoisonError::into_inner),
        )
    }

    /// When this node's certificate files stop working, in seconds since 1970: with the first certificate of its chain, or with the last of its CAs.
    #[must_use]
    pub fn expires_unix_s(&self) -> Option<u64> {
        self.deciding_time(tls::expiry_of)
    }

    /// From when the expiry of one of the certificates that [`expires_unix_s`](Self::expires_unix_s) looks at deserves a warning.
    #[must_use]
    pub fn expiry_warning_unix_s(&self) -> Option<u64> {
        self.deciding_time(tls::expiry_warning_of)
    }

    fn deciding_time(&self, time_of: fn(&CertificateDer<'_>) -> Option<u64>) -> Option<u64> {
        let material = self.material();
        let Source::Files(ca_pem) = &material.source else {
            return None;
        };
        let cas = certificates(ca_pem, "the CA file", TrustError::NoCa).ok()?;
        let last_ca = cas.iter().filter_map(time_of).max();
        let chain = material.presented.cert.iter().filter_map(time_of);
        chain.chain(last_ca).min()
    }

    /// Whether every node of the mesh can verify this node's certificate.
    pub(crate) fn is_known_to_all(&self) -> bool {
        let material = self.material();
        match material.source {
            Source::Secrets(_) | Source::Files(_) => true,
            Source::Credential(..) => false,
            // Only a daemon with a secret admits its processes in the name of the mesh's CA.
            Source::Other => !material.secrets.is_empty(),
        }
    }

    /// This node's private key.
    pub(crate) fn key(&self) -> &PrivateKeyDer<'static> {
        &self.0.key
    }
}

impl Material {
    fn new(presented: CertifiedKey, roots: RootCertStore) -> Self {
        Material {
            presented: Arc::new(presented),
            alternative: None,
            roots: Arc::new(roots),
            issuers: RootCertStore::empty(),
            secrets: Vec::new(),
            source: Source::Other,
        }
    }
}

fn own_id(chain: &[CertificateDer<'static>]) -> Result<NodeId, TrustError> {
    let own = chain.first().ok_or(TrustError::NoCertificate)?;
    node_id_of(own).map_err(|why| TrustError::Unusable {
        what: "the certificate",
        why,
    })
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
    let pem = without_byte_order_marks(pem);
    let found = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| damaged(what))?;
    if found.is_empty() {
        return Err(none);
    }
    Ok(found)
}

/// The parser would skip a section that begins with one, also in the middle of files that were joined.
fn without_byte_order_marks(pem: &str) -> String {
    pem.replace('\u{feff}', "")
}

/// The first private key in a PEM file.
pub(crate) fn private_key<K: PemObject>(pem: &str, what: &'static str) -> Result<K, TrustError> {
    let pem = without_byte_order_marks(pem);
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
