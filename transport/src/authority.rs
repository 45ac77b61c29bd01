//! The CAs that nodes derive instead of reading them, and the certificates that these sign.
//!
//! A mesh that is based on a shared secret has a CA of its own.
//! The CA's key is derived from the secret (HKDF-SHA256, RFC 5869, to an Ed25519 seed), and Ed25519 signatures are deterministic (RFC 8032, section 5.1.6), so every node that has the secret makes the very same CA certificate, byte for byte, and signs its own certificate with it.
//! The CA's name holds a fingerprint of its public key, so that a certificate of another mesh is known by its issuer.
//!
//! A node with certificate files derives a CA from its private key in the same way.
//! No other node trusts that CA. A daemon signs the certificates of its attached processes with it, and so vouches for them.

use std::fmt;
use std::time::SystemTime;

use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm,
    date_time_ymd,
};
use rolecast_membership::{May, NodeId, SecretId};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::attach::Admission;
use crate::crypto::{digest, hkdf};
use crate::key::NodeKey;
use crate::secret::MeshSecret;
use crate::trust::{TrustError, certificates, node_id_of};

/// The CA of a mesh, or of one node.
pub struct Authority {
    /// The CAs that signed the daemon's certificate, if this is not the one.
    daemon_cas: Vec<Vec<u8>>,
    certificate: Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// The CA that follows from this secret.
    #[must_use]
    pub fn derive(secret: &MeshSecret) -> Self {
        Authority::of_seed(&ca_seed(
            b"rolecast mesh secret, version 1",
            secret.as_bytes(),
        ))
    }

    /// The CA that signs the credentials of this secret.
    pub(crate) fn of_credentials(secret: &MeshSecret) -> Self {
        Authority::of_seed(&ca_seed(
            b"rolecast credentials, version 1",
            secret.as_bytes(),
        ))
    }

    /// The CA with which a daemon that has these certificate files vouches for its processes.
    ///
    /// # Errors
    /// A text is not what it should be.
    pub(crate) fn vouching(ca_pem: &str, key: &PrivateKeyDer<'_>) -> Result<Self, TrustError> {
        let cas = certificates(ca_pem, "the CA file", TrustError::NoCa)?;
        Ok(Authority {
            daemon_cas: cas.iter().map(|ca| ca.to_vec()).collect(),
            ..Authority::of_key(key)
        })
    }

    /// The CA that follows from a node's private key.
    pub(crate) fn of_key(key: &PrivateKeyDer<'_>) -> Self {
        Authority::of_seed(&ca_seed(b"rolecast node key, version 1", key.secret_der()))
    }

    fn of_seed(seed: &[u8; 32]) -> Self {
        Authority::of_pair(NodeKey::from_seed(seed).pair())
    }

    /// The CA with this key.
    pub(crate) fn of_pair(pair: KeyPair) -> Self {
        let params = authority_params(&pair);
        let certificate = params
            .self_signed(&pair)
            .expect("fixed parameters and an Ed25519 key always make a certificate");
        Authority {
            daemon_cas: Vec::new(),
            certificate,
            issuer: Issuer::new(params, pair),
        }
    }

    /// The start of the fingerprint in the CA's name.
    pub(crate) fn id(&self) -> SecretId {
        let fingerprint = digest::digest(&digest::SHA256, self.issuer.key().public_key_raw());
        SecretId(
            *fingerprint
                .as_ref()
                .first_chunk()
                .expect("a hash has 32 bytes"),
        )
    }

    /// Signs the certificate of an intermediate CA, with this URI as an alternative name.
    pub(crate) fn delegate(
        &self,
        key: &NodeKey,
        uri: String,
        until: SystemTime,
    ) -> CertificateDer<'static> {
        let pair = key.pair();
        let mut params = authority_params(&pair);
        params.not_after = until.into();
        params.serial_number = None;
        params.subject_alt_names = vec![SanType::URI(
            uri.try_into().expect("a credential's URI is ASCII"),
        )];
        let signed = params.signed_by(&pair, &self.issuer);
        signed
            .expect("fixed parameters and an Ed25519 key always make a certificate")
            .der()
            .clone()
    }

    /// The CA's own certificate, the same on every node.
    pub(crate) fn certificate(&self) -> CertificateDer<'static> {
        self.certificate.der().clone()
    }

    /// A certificate for the node with this key.
    pub(crate) fn issue(&self, key: &NodeKey) -> CertificateDer<'static> {
        self.sign(&key.pair(), validity(CertificateParams::default()))
    }

    /// Signs a certificate that ends at `until` for the key of an attached process; also returns the process's node id.
    #[must_use]
    pub fn admit(&self, key: [u8; 32], until: SystemTime, may: &May) -> (NodeId, Admission) {
        let mut params = validity(CertificateParams::default());
        params.not_after = until.into();
        if let Some(entries) = may.entries() {
            let entries: Vec<&str> = entries.iter().map(AsRef::as_ref).collect();
            let uri = MAY_URI.to_owned() + &HEXLOWER.encode(entries.join(" ").as_bytes());
            params.subject_alt_names =
                vec![SanType::URI(uri.try_into().expect("a hex URI is ASCII"))];
        }
        let certificate = self.sign(&PublicKey(key), params);
        let id = node_id_of(&certificate).expect("a certificate made here can be read here");
        let own = std::iter::once(self.certificate().to_vec());
        let admission = Admission {
            cas: own.chain(self.daemon_cas.iter().cloned()).collect(),
            certificate: certificate.to_vec(),
            is_vouched: !self.daemon_cas.is_empty(),
            may: may.clone(),
            ..Admission::default()
        };
        (id, admission)
    }

    fn sign(
        &self,
        key: &impl PublicKeyData,
        mut params: CertificateParams,
    ) -> CertificateDer<'static> {
        params
            .distinguished_name
            .push(DnType::CommonName, "rolecast node");
        params.subject_alt_names.push(SanType::DnsName(
            "rolecast".try_into().expect("the name is ASCII"),
        ));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        params
            .signed_by(key, &self.issuer)
            .expect("fixed parameters and an Ed25519 key always make a certificate")
            .der()
            .clone()
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority(hidden)")
    }
}

/// The Ed25519 key of another process.
struct PublicKey([u8; 32]);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// The description of the CA that has this key.
fn authority_params(pair: &KeyPair) -> CertificateParams {
    let fingerprint = digest::digest(&digest::SHA256, pair.public_key_raw());
    let name = format!(
        "rolecast mesh {}",
        HEXLOWER.encode(&fingerprint.as_ref()[..8])
    );
    let mut params = validity(CertificateParams::default());
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(SerialNumber::from(1));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

/// The seed of the CA's key.
fn ca_seed(salt: &[u8], secret: &[u8]) -> [u8; 32] {
    let mut seed = [0; 32];
    hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
        .extract(secret)
        .expand(&[b"certificate authority, ed25519"], hkdf::HKDF_SHA256)
        .and_then(|okm| okm.fill(&mut seed))
        .expect("32 bytes are within what HKDF gives");
    seed
}

/// A mesh lasts as long as its secret, so certificates never expire (9999 is "no expiry", RFC 5280, section 4.1.2.5).
/// They are valid from 1970, so that a machine without a real-time clock can join.
fn validity(mut params: CertificateParams) -> CertificateParams {
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
}

/// The roles to which a certificate restricts its node. A restriction that cannot be read allows nothing.
pub(crate) fn may_of(certificate: &CertificateDer<'_>) -> May {
    match uri_of(certificate, MAY_URI) {
        Some(Some(text)) => May::parse(text.split_whitespace()).unwrap_or_else(|_| May::nothing()),
        Some(None) => May::ALL,
        None => May::nothing(),
    }
}

/// The text behind this prefix in an alternative name of the subject, if there is one; `None` if it cannot be read.
#[expect(clippy::option_option, reason = "unreadable is not absent")]
pub(crate) fn uri_of(certificate: &CertificateDer<'_>, prefix: &str) -> Option<Option<String>> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    match (certificate.valid_uri_names()).find_map(|uri| uri.strip_prefix(prefix)) {
        Some(hex) => String::from_utf8(HEXLOWER.decode(hex.as_bytes()).ok()?)
            .ok()
            .map(Some),
        None => Some(None),
    }
}

/// A restriction is an alternative name of the subject: this, and the roles with blanks between them, in hexadecimal.
const MAY_URI: &str = "rolecast:may:";
