//! Credentials: a way into the mesh with limited rights, and without the secret.
//!
//! A credential is an intermediate CA, whose certificate has the rights and with which each process signs a key of its own.
//! The authority that signs it is derived from the secret, but is not the mesh's CA, so nodes that know no credentials refuse it.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use data_encoding::HEXLOWER;
use rolecast_membership::{CredentialId, CredentialInfo, Right, Rights, SecretId};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::authority::{Authority, uri_of};
use crate::key::{NodeKey, pem};
use crate::secret::MeshSecret;
use crate::trust::{TrustError, certificates};
use crate::{entropy, tls};

/// Admits processes to a mesh with limited rights, until it expires or is revoked.
///
/// Its text is PEM and includes a private key: `Display` gives this text, and `Debug` does not reveal it.
///
/// ```
/// use std::time::Duration;
/// use rolecast_membership::Rights;
/// use rolecast_transport::{Credential, MeshSecret};
///
/// let rights = Rights::new(["orders:*"], ["shop:replies"])?;
/// let credential = Credential::issue(&MeshSecret::generate(), "shop", rights, Duration::from_secs(3_600))?;
/// assert_eq!(credential.to_string().parse::<Credential>()?.info(), credential.info());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Credential {
    info: CredentialInfo,
    secret: SecretId,
    pub(crate) mesh_ca: CertificateDer<'static>,
    pub(crate) certificate: CertificateDer<'static>,
    key: NodeKey,
}

impl Credential {
    /// Makes a credential that is valid for this long, and as long as the mesh trusts the secret.
    ///
    /// # Errors
    /// The name is empty, too long, or has spaces.
    pub fn issue(
        secret: &MeshSecret,
        name: &str,
        rights: Rights,
        valid_for: Duration,
    ) -> Result<Self, TrustError> {
        let expires = UnixTime::now()
            .as_secs()
            .saturating_add(valid_for.as_secs());
        let id = CredentialId::new(entropy::bytes(), expires);
        let info = CredentialInfo::new(id, name, rights).map_err(|why| TrustError::Unusable {
            what: "the name",
            why,
        })?;
        let key = NodeKey::generate();
        let mesh = Authority::derive(secret);
        let uri = CREDENTIAL_URI.to_owned() + &HEXLOWER.encode(encode(&info, mesh.id()).as_bytes());
        Ok(Credential {
            certificate: Authority::of_credentials(secret).delegate(&key, uri, expiry(id)),
            secret: mesh.id(),
            mesh_ca: mesh.certificate(),
            info,
            key,
        })
    }

    /// Its id, its name and its rights.
    #[must_use]
    pub fn info(&self) -> &CredentialInfo {
        &self.info
    }

    /// When it expires.
    #[must_use]
    pub fn expires(&self) -> SystemTime {
        expiry(self.info.id)
    }

    /// The secret that it was made with.
    #[must_use]
    pub fn secret(&self) -> SecretId {
        self.secret
    }

    /// A certificate for the key of one process.
    pub(crate) fn sign(&self, key: &NodeKey) -> CertificateDer<'static> {
        Authority::of_pair(self.key.pair()).issue(key)
    }
}

impl FromStr for Credential {
    type Err = TrustError;

    fn from_str(text: &str) -> Result<Self, TrustError> {
        let unusable = |why: &str| TrustError::Unusable {
            what: "the credential",
            why: why.to_owned(),
        };
        // YAML and e-mail indent the lines, which PEM does not allow.
        let text = &Vec::from_iter(text.lines().map(str::trim)).join("\n");
        let none = match text.parse::<crate::MeshSecrets>() {
            Ok(_) => unusable("it is a mesh secret"),
            Err(_) => {
                unusable("it is not one that `rolecast credential new` has made, or was cut off")
            }
        };
        let found = certificates(text, "the credential", none.clone())?;
        let [mesh_ca, certificate] = <[_; 2]>::try_from(found).map_err(|_| none.clone())?;
        let (info, secret) = decode(&certificate).ok_or_else(|| none.clone())?;
        let key = NodeKey::from_pem(text).map_err(|_| none)?;
        Ok(Credential {
            info,
            secret,
            mesh_ca,
            certificate,
            key,
        })
    }
}

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CredentialInfo { id, name, .. } = &self.info;
        writeln!(f, "# Rolecast credential {id} for {name}, format 1")?;
        f.write_str(&pem("CERTIFICATE", &self.mesh_ca))?;
        f.write_str(&pem("CERTIFICATE", &self.certificate))?;
        f.write_str(self.key.to_pkcs8_pem().trim_end())
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

/// The credential in a peer's chain, if that consists of a process's certificate and a credential of one of these authorities.
///
/// A longer chain could show one credential and be verified through another.
pub(crate) fn verified(
    chain: &[CertificateDer<'static>],
    authorities: &RootCertStore,
    at: UnixTime,
) -> Option<CredentialInfo> {
    let [_, credential] = chain else { return None };
    let (info, _) = decode(credential)?;
    tls::is_signed_by(chain, authorities, at).then_some(info)
}

fn expiry(id: CredentialId) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(id.expires_unix_s())
}

/// Five lines: the id, the name, the secret's id, and the two rights with spaces between their entries.
fn encode(info: &CredentialInfo, secret: SecretId) -> String {
    let [send, hold] = [Right::Send, Right::Hold].map(|right| {
        Vec::from_iter(info.rights.of(right).iter().map(ToString::to_string)).join(" ")
    });
    format!("{}\n{}\n{secret}\n{send}\n{hold}", info.id, info.name)
}

fn decode(certificate: &CertificateDer<'_>) -> Option<(CredentialInfo, SecretId)> {
    let text = uri_of(certificate, CREDENTIAL_URI)??;
    let [id, name, secret, send, hold] = Vec::from_iter(text.split('\n'))[..] else {
        return None;
    };
    let rights = Rights::new(send.split_whitespace(), hold.split_whitespace()).ok()?;
    let secret = SecretId(u32::from_str_radix(secret, 16).ok()?.to_be_bytes());
    Some((
        CredentialInfo::new(id.parse().ok()?, name, rights).ok()?,
        secret,
    ))
}

/// What a credential says is an alternative name of its subject: this, and its text in hexadecimal.
const CREDENTIAL_URI: &str = "rolecast:credential1:";
