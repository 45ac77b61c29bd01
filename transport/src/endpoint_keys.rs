//! The keys of a QUIC endpoint's stateless resets and retry tokens.
//!
//! Quinn implements its traits only for the keys of its own provider.
//! That is ring if any crate of the program asks quinn for it, even where this crate uses aws-lc-rs.

use quinn_proto::crypto::{AeadKey, CryptoError, HandshakeTokenKey, HmacKey};

use crate::crypto::{aead, hkdf, hmac};

/// Signs stateless resets.
pub(crate) struct ResetKey(hmac::Key);

/// The key from which each token's own key is derived.
pub(crate) struct TokenKey(hkdf::Prk);

/// Seals a single token, so its nonce can be constant.
struct SingleUseKey(aead::LessSafeKey);

/// Derives both keys from the node's private key, so that they outlive the process.
///
/// A node that restarts with its key can therefore answer packets for its former incarnation with valid stateless resets (RFC 9000, section 10.3).
/// Its peers notice the restart at once, without waiting for the idle timeout.
pub(crate) fn derive(private_key: &[u8]) -> (ResetKey, TokenKey) {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"rolecast transport, version 1");
    let key = salt.extract(private_key);
    let reset = hmac::Key::new(hmac::HMAC_SHA256, &expand(&key, b"stateless reset"));
    let token = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &expand(&key, b"retry tokens"));
    (ResetKey(reset), TokenKey(token))
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(hmac::sign(&self.0, data).as_ref());
    }

    fn signature_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        hmac::verify(&self.0, data, signature).map_err(|_| CryptoError)
    }
}

impl HandshakeTokenKey for TokenKey {
    fn aead_from_hkdf(&self, random_bytes: &[u8]) -> Box<dyn AeadKey> {
        let key = aead::UnboundKey::new(&aead::AES_256_GCM, &expand(&self.0, random_bytes));
        let key = key.expect("AES-256 takes a key of 32 bytes");
        Box::new(SingleUseKey(aead::LessSafeKey::new(key)))
    }
}

impl AeadKey for SingleUseKey {
    fn seal(&self, data: &mut Vec<u8>, additional: &[u8]) -> Result<(), CryptoError> {
        let additional = aead::Aad::from(additional);
        let sealed = self.0.seal_in_place_append_tag(nonce(), additional, data);
        sealed.map_err(|_| CryptoError)
    }

    fn open<'a>(&self, data: &'a mut [u8], additional: &[u8]) -> Result<&'a mut [u8], CryptoError> {
        let additional = aead::Aad::from(additional);
        let opened = self.0.open_in_place(nonce(), additional, data);
        opened.map_err(|_| CryptoError)
    }
}

fn nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

fn expand(key: &hkdf::Prk, purpose: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    key.expand(&[purpose], hkdf::HKDF_SHA256)
        .and_then(|okm| okm.fill(&mut out))
        .expect("32 bytes are within what HKDF gives");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_opens_only_with_its_own_key_and_additional_data() {
        let key = |node: &[u8], random: &[u8]| derive(node).1.aead_from_hkdf(random);
        let mut token = b"token".to_vec();
        key(b"node", b"1").seal(&mut token, b"peer").unwrap();
        let open = |key: Box<dyn AeadKey>, additional: &[u8]| {
            let mut token = token.clone();
            let opened = key.open(&mut token, additional).ok()?;
            Some(opened.to_vec())
        };
        assert_eq!(open(key(b"node", b"1"), b"peer"), Some(b"token".to_vec()));
        assert_eq!(open(key(b"node", b"1"), b"other"), None);
        assert_eq!(open(key(b"node", b"2"), b"peer"), None);
        assert_eq!(open(key(b"other", b"1"), b"peer"), None);
    }
}
