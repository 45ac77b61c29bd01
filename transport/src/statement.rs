//! Texts that one node signs, and that every node of its mesh can check without any shared state.
//!
//! A statement consists of these parts in base64url, with dots between them: its claims, their signature, and each certificate of the signer.

use data_encoding::BASE64URL_NOPAD;
use rolecast_membership::May;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::tls;
use crate::trust::Trust;

/// A statement whose signature is valid.
#[derive(Debug)]
pub struct Statement {
    /// What the signer has stated.
    pub claims: String,
    /// The signer's rights. Any process with a certificate can sign, so the caller has to check these.
    pub may: May,
}

impl Trust {
    /// Signs claims; `None` if this node's key cannot.
    ///
    /// `context` precedes the claims in what is signed, so that no signature for another purpose, such as a TLS handshake, can pass for this one.
    #[must_use]
    pub fn sign_statement(&self, context: &[u8], claims: &str) -> Option<String> {
        let presented = &self.material().presented;
        let signature = tls::sign(presented, &[context, claims.as_bytes()].concat())?;
        let certificates = presented.cert.iter().map(AsRef::as_ref);
        let parts = [claims.as_bytes(), &signature]
            .into_iter()
            .chain(certificates);
        Some(Vec::from_iter(parts.map(|part| BASE64URL_NOPAD.encode(part))).join("."))
    }

    /// Checks a statement; `None` if it is damaged, or was not signed by a node that this one trusts.
    #[must_use]
    pub fn check_statement(&self, context: &[u8], text: &str) -> Option<Statement> {
        let parts = text.splitn(PARTS_MAX, '.');
        let mut parts = parts.map(|part| BASE64URL_NOPAD.decode(part.as_bytes()).ok());
        let claims = String::from_utf8(parts.next()??).ok()?;
        let signature = parts.next()??;
        let chain = parts.map(|part| part.map(CertificateDer::from));
        let chain: Vec<_> = chain.collect::<Option<_>>()?;
        let now = UnixTime::now();
        let signed = [context, claims.as_bytes()].concat();
        // `is_signed_by` refuses an empty chain, so the index cannot panic.
        if !tls::is_signed_by(&chain, &self.material().roots, now)
            || !tls::has_signed(&chain[0], &signed, &signature)
        {
            return None;
        }
        let may = self.may_of(&chain, now)?;
        Some(Statement { claims, may })
    }
}

/// The claims, the signature, and as long a chain as webpki follows.
const PARTS_MAX: usize = 9;
