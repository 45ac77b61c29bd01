//! The provider of cryptography, which the cargo features `ring` and `aws-lc-rs` choose. With both, it is ring, as in quinn.
//!
//! The two libraries have the same interface, and derive the same keys and identities.
//! Every TLS configuration names this provider, so rustls's process-level default is neither read nor set.

#[cfg(not(feature = "ring"))]
use aws_lc_rs as library;
#[cfg(feature = "ring")]
use ring as library;
#[cfg(not(feature = "ring"))]
pub(crate) use rustls::crypto::aws_lc_rs as tls_provider;
#[cfg(feature = "ring")]
pub(crate) use rustls::crypto::ring as tls_provider;

pub(crate) use self::library::{aead, hkdf, hmac, signature};
pub use self::library::{digest, rand};
