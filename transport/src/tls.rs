//! TLS as this mesh speaks it: 1.3 only, both ends with certificates, no resumption.
//!
//! Resumption would let a peer in without showing its certificate again, expired or not; links are long-lived, so it would save little.
//! Certificates are checked against the machine's wall clock, since that is the clock that they are written for.

use std::sync::Arc;

use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rolecast_membership::SecretId;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, InconsistentKeys,
    RootCertStore, SignatureScheme, version,
};

use crate::crypto::tls_provider;
use crate::crypto::tls_provider::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use crate::trust::{Trust, TrustError};

/// What every node is called in TLS; a node is known by its key, so the name says nothing.
pub(crate) const SERVER_NAME: &str = "rolecast";

/// How this node dials.
pub(crate) fn client_config(trust: &Trust, alpn: Vec<Vec<u8>>) -> Result<QuicClientConfig, String> {
    QuicClientConfig::try_from(tls_client_config(trust, alpn)?).map_err(|why| why.to_string())
}

/// How this node answers.
pub(crate) fn server_config(trust: &Trust, alpn: Vec<Vec<u8>>) -> Result<QuicServerConfig, String> {
    QuicServerConfig::try_from(tls_server_config(trust, alpn)?).map_err(|why| why.to_string())
}

fn tls_client_config(trust: &Trust, alpn: Vec<Vec<u8>>) -> Result<rustls::ClientConfig, String> {
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])
        .map_err(|why| why.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NodeVerifier::new(trust)))
        .with_client_cert_resolver(Arc::new(trust.clone()));
    config.alpn_protocols = alpn;
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn tls_server_config(trust: &Trust, alpn: Vec<Vec<u8>>) -> Result<rustls::ServerConfig, String> {
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])
        .map_err(|why| why.to_string())?
        .with_client_cert_verifier(Arc::new(NodeVerifier::new(trust)))
        .with_cert_resolver(Arc::new(trust.clone()));
    config.alpn_protocols = alpn;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Whether the key is the one in the chain's first certificate.
pub(crate) fn certified_key(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
) -> Result<CertifiedKey, TrustError> {
    match CertifiedKey::from_der(chain.to_vec(), key.clone_key(), &provider()) {
        Ok(certified) => Ok(certified),
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => Err(TrustError::KeyMismatch),
        Err(why) => Err(TrustError::Unusable {
            what: "the private key",
            why: why.to_string(),
        }),
    }
}

/// Checks that a certificate is a valid CA at this time; the error says why not.
///
/// TLS trusts any certificate that it is given as a root, regardless of its dates and constraints.
pub(crate) fn check_authority(ca: &CertificateDer<'_>, now: UnixTime) -> Result<(), &'static str> {
    // An X.509 version 1 certificate cannot say whether it is a CA, and is trusted because it is in the CA file.
    let Ok(certificate) = webpki::EndEntityCert::try_from(ca) else {
        return Ok(());
    };
    // The certificate is verified as if it were a node's: webpki checks the dates first, then whether it is a CA, and last its issuer, for which there are no roots here.
    let checked = certificate.verify_for_usage(
        provider().signature_verification_algorithms.all,
        &[],
        &[],
        now,
        webpki::KeyUsage::client_auth(),
        None,
        None,
    );
    match checked.map(drop) {
        Err(webpki::Error::CaUsedAsEndEntity) => Ok(()),
        Err(webpki::Error::CertExpired { .. }) => Err("it has expired"),
        Err(webpki::Error::CertNotValidYet { .. }) => {
            Err("it is not valid yet, if this machine's clock is right")
        }
        Err(webpki::Error::InvalidCertValidity) => Err("it ends before it begins"),
        _ => Err("it is not that of a CA"),
    }
}

/// When a certificate expires, in seconds since 1970; `None` if it cannot be read.
#[must_use]
pub fn expiry_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    // webpki tells the date only in the error for a later time.
    let end_of_time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 40));
    let usage = webpki::KeyUsage::client_auth();
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    match certificate.verify_for_usage(&[], &[], &[], end_of_time, usage, None, None) {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after.as_secs()),
        _ => None,
    }
}

/// From when a certificate's expiry deserves a warning, in seconds since 1970: a week before, or in the last quarter of a shorter life.
///
/// Tools such as cert-manager renew a certificate when a third of its life is left.
#[must_use]
pub fn expiry_warning_of(certificate: &CertificateDer<'_>) -> Option<u64> {
    const WEEK_S: u64 = 7 * 86_400;
    let expires = expiry_of(certificate)?;
    // As in `expiry_of`, the date is only in an error.
    let beginning_of_time = UnixTime::since_unix_epoch(std::time::Duration::ZERO);
    let usage = webpki::KeyUsage::client_auth();
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let begins =
        match certificate.verify_for_usage(&[], &[], &[], beginning_of_time, usage, None, None) {
            Err(webpki::Error::CertNotValidYet { not_before, .. }) => not_before.as_secs(),
            _ => 0,
        };
    Some(expires - WEEK_S.min(expires.saturating_sub(begins) / 4))
}

/// Whether peers with the same roots would let this node in at this time, as client and as server.
pub(crate) fn check_own_chain(trust: &Trust, now: UnixTime) -> Result<(), TrustError> {
    let refused = |why| {
        let words = match &why {
            Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            ) => {
                "no CA in the CA file signed it, or the intermediate certificate that did is missing behind it"
            }
            Error::InvalidCertificate(CertificateError::Other(other))
                if other.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) =>
            {
                "it is that of a CA, and not one that a CA has signed for a node"
            }
            _ => return TrustError::NotTrusted(why.to_string()),
        };
        TrustError::NotTrusted(words.to_owned())
    };
    let material = trust.material();
    let (own, intermediates) = (material.presented.cert)
        .split_first()
        .ok_or(TrustError::NoCertificate)?;
    NodeVerifier::new(trust)
        .verify_client_cert(own, intermediates, now)
        .map_err(refused)?;
    let name = ServerName::try_from(SERVER_NAME).expect("`SERVER_NAME` is a valid DNS name");
    NodeVerifier::new(trust)
        .verify_server_cert(own, intermediates, &name, &[], now)
        .map_err(refused)?;
    Ok(())
}

/// Whether one of these CAs vouches for a chain at this time.
pub(crate) fn is_signed_by(
    chain: &[CertificateDer<'_>],
    roots: &RootCertStore,
    at: UnixTime,
) -> bool {
    let algorithms = provider().signature_verification_algorithms.all;
    let verify = |own| {
        let own = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(&own, roots, &chain[1..], at, algorithms)
    };
    chain.first().is_some_and(|own| verify(own).is_ok())
}

/// Signs a message with a node's key.
pub(crate) fn sign(own: &CertifiedKey, message: &[u8]) -> Option<Vec<u8>> {
    let schemes = (provider().signature_verification_algorithms).supported_schemes();
    own.key.choose_scheme(&schemes)?.sign(message).ok()
}

/// Whether the key of a certificate has signed a message.
pub(crate) fn has_signed(signer: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> bool {
    let mut algorithms = provider().signature_verification_algorithms.all.iter();
    webpki::EndEntityCert::try_from(signer).is_ok_and(|signer| {
        algorithms
            .any(|algorithm| (signer.verify_signature(*algorithm, message, signature)).is_ok())
    })
}

/// The server name with which a dialler asks for a certificate by this secret.
pub(crate) fn server_name(secret: SecretId) -> String {
    format!("s{secret}.{SERVER_NAME}")
}

/// The algorithms that both providers have, with the fastest cipher first: AES-128 costs about a quarter less than AES-256 per byte.
// Some versions of rustls call ring's provider deprecated, because it has no post-quantum key exchange; this one names its own.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![
            TLS13_AES_128_GCM_SHA256,
            TLS13_AES_256_GCM_SHA384,
            TLS13_CHACHA20_POLY1305_SHA256,
        ],
        // Every node has this group, and it is the cheapest; a library's default order may change.
        kx_groups: vec![tls_provider::kx_group::X25519],
        ..tls_provider::default_provider()
    })
}

/// Checks a dialled node's certificate: its chain, its dates and its purpose, but not its name.
///
/// A name would bind an address to a host.
/// A mesh trusts the keys that a CA vouches for, at any address, and a dialler that expects a particular node compares the key's hash.
#[derive(Debug)]
struct NodeVerifier {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

impl NodeVerifier {
    fn new(trust: &Trust) -> Self {
        NodeVerifier {
            trust: trust.clone(),
            provider: provider(),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &self.trust.material().roots,
            intermediates,
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// Checks a dialling node's certificate against the CAs that are trusted at that moment.
impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let roots = Arc::clone(&self.trust.material().roots);
        WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&self.provider))
            .build()
            .map_err(|why| Error::General(why.to_string()))?
            .verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ServerCertVerifier::supported_verify_schemes(self)
    }
}

impl ResolvesServerCert for Trust {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let material = self.material();
        Some(Arc::clone(match &material.alternative {
            Some((name, key)) if hello.server_name() == Some(name) => key,
            _ => &material.presented,
        }))
    }
}

impl ResolvesClientCert for Trust {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.material().presented))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};

    use super::*;
    use crate::version::Version;
    use crate::{MeshSecret, NodeKey};

    /// Whether a server goes on after a client's hello.
    fn agree(client: ClientConfig, server: ServerConfig) -> bool {
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
        let mut server = ServerConnection::new(Arc::new(server)).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut hello.as_slice()).unwrap();
        server.process_new_packets().is_ok()
    }

    /// HTTPS turns on the library's feature for TLS 1.2 in the whole program.
    #[test]
    #[allow(deprecated)]
    fn neither_end_of_a_link_speaks_tls_1_2() {
        let trust = Trust::from_secret(&MeshSecret::generate(), &NodeKey::generate());
        for (version, is_spoken) in [(&version::TLS13, true), (&version::TLS12, false)] {
            let all_suites = Arc::new(tls_provider::default_provider());
            let client = ClientConfig::builder_with_provider(Arc::clone(&all_suites))
                .with_protocol_versions(&[version])
                .unwrap()
                .with_root_certificates(RootCertStore::empty())
                .with_no_client_auth();
            let server = ServerConfig::builder_with_provider(all_suites)
                .with_protocol_versions(&[version])
                .unwrap()
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(trust.clone()));
            assert!(agree(client.clone(), server.clone()), "{version:?}");
            let answering = tls_server_config(&trust, Version::OWN.alpn()).unwrap();
            assert_eq!(agree(client, answering), is_spoken, "{version:?}");
            let dialling = tls_client_config(&trust, Version::OWN.alpn()).unwrap();
            assert_eq!(agree(dialling, server), is_spoken, "{version:?}");
        }
    }
}
