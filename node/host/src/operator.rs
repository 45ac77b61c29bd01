//! The keys with which operators sign what they ask of daemons on other machines.

use std::fmt;
use std::str::FromStr;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use ring::signature::{ED25519, UnparsedPublicKey};
use rolecast_transport::NodeKey;

/// An operator's private key.
#[derive(Clone, Debug)]
pub struct OperatorKey(NodeKey);

/// An operator's public key, as listed in a daemon's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operator([u8; 32]);

impl OperatorKey {
    /// A key from the system's randomness.
    #[must_use]
    pub fn generate() -> Self {
        OperatorKey(NodeKey::generate())
    }

    /// Reads an Ed25519 key in PEM.
    ///
    /// # Errors
    /// The text is not such a key.
    pub fn from_pem(pem: &str) -> Result<Self, String> {
        let key = NodeKey::from_pem(pem.trim_start_matches('\u{feff}'));
        key.map(OperatorKey).map_err(|why| why.to_string())
    }

    /// The key in PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        self.0.to_pkcs8_pem()
    }

    /// The public key.
    #[must_use]
    pub fn operator(&self) -> Operator {
        Operator(self.0.public_key())
    }

    /// The signature of an order, in hexadecimal.
    pub(crate) fn sign(&self, order: &str) -> String {
        HEXLOWER.encode(&self.0.sign(&signed_text(order)))
    }
}

impl Operator {
    /// Whether this operator has signed the order.
    pub(crate) fn has_signed(&self, order: &str, signature: &str) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.0);
        let signature = HEXLOWER.decode(signature.as_bytes());
        signature.is_ok_and(|signature| key.verify(&signed_text(order), &signature).is_ok())
    }
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for Operator {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = HEXLOWER_PERMISSIVE.decode(text.trim().as_bytes()).ok();
        let key = bytes.and_then(|bytes| bytes.try_into().ok());
        key.map(Operator)
            .ok_or("a public key has 64 hexadecimal digits, as `rolecast operator new` prints them")
    }
}

/// A prefix keeps the signature from being valid for anything else.
fn signed_text(order: &str) -> Vec<u8> {
    format!("rolecast order, version 1\n{order}").into_bytes()
}
