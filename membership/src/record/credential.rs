//! What a credential is called, and what it allows.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::NodeId;
use crate::RoleName;
use crate::record::patterns::INTERNAL_PREFIX;

/// Identifies a credential. Its text has 32 hexadecimal digits.
///
/// It includes the time of expiry, so that a revocation by id knows how long it has to be remembered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CredentialId([u8; 16]);

/// A text is not the id of a credential.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the id of a credential has 32 hexadecimal digits")]
#[non_exhaustive]
pub struct ParseCredentialIdError;

impl CredentialId {
    /// An id with these random bytes, for a credential that expires so many seconds after 1970.
    #[must_use]
    pub fn new(random: [u8; 11], expires_unix_s: u64) -> Self {
        let mut bytes = u128::from(expires_unix_s.min(EXPIRY_MAX)).to_be_bytes();
        bytes[..11].copy_from_slice(&random);
        CredentialId(bytes)
    }

    /// When the credential expires, in seconds since 1970.
    #[must_use]
    pub fn expires_unix_s(self) -> u64 {
        (u128::from_be_bytes(self.0) as u64 & ((1 << 40) - 1)).min(EXPIRY_MAX)
    }
}

impl fmt::Display for CredentialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for CredentialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CredentialId {
    type Err = ParseCredentialIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_id = text.len() == 32 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_id);
        Ok(CredentialId(
            number.ok_or(ParseCredentialIdError)?.to_be_bytes(),
        ))
    }
}

/// Identifies a mesh secret without revealing it. Its text has 8 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SecretId(pub [u8; 4]);

impl fmt::Display for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl fmt::Debug for SecretId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One of the two things that [`Rights`] allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// To send messages, requests and jobs to a role or queue.
    Send,
    /// To hold or own a role, to work for a queue, and to consume kept messages.
    Hold,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Right::Send => "send to",
            Right::Hold => "hold",
        })
    }
}

/// The roles and queues that a client may send to, and those that it may hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "[Vec<String>; 2]", into = "[Vec<String>; 2]")]
pub struct Rights {
    send: Vec<RoleName>,
    hold: Vec<RoleName>,
}

impl Rights {
    /// Reads names and patterns such as `orders:*`. `*` alone covers every role, and allows sending broadcasts.
    ///
    /// # Errors
    /// A sentence that names the entry at fault.
    pub fn new(
        send: impl IntoIterator<Item: AsRef<str>>,
        hold: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Self, String> {
        let send = entries(send)?;
        let hold = entries(hold)?;
        Ok(Rights { send, hold })
    }

    /// The names and patterns of one right.
    #[must_use]
    pub fn of(&self, right: Right) -> &[RoleName] {
        match right {
            Right::Send => &self.send,
            Right::Hold => &self.hold,
        }
    }

    /// Whether a right covers a role, or all roles of a pattern. No right covers the library's own roles.
    #[must_use]
    pub fn allow(&self, right: Right, role: &str) -> bool {
        let covers = |entry: &RoleName| match entry.as_str().strip_suffix('*') {
            Some(prefix) => role.starts_with(prefix),
            None => role == entry.as_str(),
        };
        !role.starts_with(INTERNAL_PREFIX) && self.of(right).iter().any(covers)
    }

    /// Whether `other` allows all that these rights allow.
    #[must_use]
    pub fn are_within(&self, other: &Rights) -> bool {
        let is_within = |right| {
            let mut entries = self.of(right).iter();
            entries.all(|entry| other.allow(right, entry.as_str()))
        };
        is_within(Right::Send) && is_within(Right::Hold)
    }

    /// The entries of one right as a text for people.
    #[must_use]
    pub fn list(&self, right: Right) -> String {
        match self.of(right) {
            [] => "nothing".to_owned(),
            roles => Vec::from_iter(roles.iter().map(RoleName::as_str)).join(", "),
        }
    }
}

fn entries(texts: impl IntoIterator<Item: AsRef<str>>) -> Result<Vec<RoleName>, String> {
    let mut roles = Vec::new();
    for text in texts {
        let text = text.as_ref();
        let role = RoleName::address(text).map_err(|why| format!("{text:?}: {why}"))?;
        if role.is_narrowed() || text.starts_with(INTERNAL_PREFIX) {
            return Err(format!(
                "{text:?}: a right names a role or a pattern of your own, without a place"
            ));
        }
        if roles.len() == ENTRIES_MAX {
            return Err(format!(
                "a right has at most {ENTRIES_MAX} entries: use patterns such as \"log:*\""
            ));
        }
        roles.push(role);
    }
    Ok(roles)
}

impl TryFrom<[Vec<String>; 2]> for Rights {
    type Error = String;

    fn try_from([send, hold]: [Vec<String>; 2]) -> Result<Self, String> {
        Rights::new(send, hold)
    }
}

impl From<Rights> for [Vec<String>; 2] {
    fn from(rights: Rights) -> Self {
        [rights.send, rights.hold].map(|roles| roles.iter().map(ToString::to_string).collect())
    }
}

/// The public part of a credential.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CredentialInfo {
    /// Its id, which also says when it expires.
    pub id: CredentialId,
    /// Its name, for people.
    pub name: String,
    /// What it allows.
    pub rights: Rights,
}

impl CredentialInfo {
    /// Checks the name.
    ///
    /// # Errors
    /// A sentence that says what a name consists of.
    pub fn new(id: CredentialId, name: &str, rights: Rights) -> Result<Self, String> {
        if name.is_empty() || !is_name(name) {
            return Err(format!(
                "the name of a credential has 1 to {NAME_BYTES_MAX} bytes, without spaces or control characters"
            ));
        }
        let name = name.to_owned();
        Ok(CredentialInfo { id, name, rights })
    }
}

/// Whether a text is empty or the name of a credential.
pub(crate) fn is_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}

const NAME_BYTES_MAX: usize = 64;
/// Both lists are in a certificate and in a record.
const ENTRIES_MAX: usize = 64;
/// The last second of the year 9999, where the dates of certificates end.
const EXPIRY_MAX: u64 = 253_402_300_799;

/// A credential that is revoked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Revocation {
    /// The credential's id.
    pub id: CredentialId,
    /// Its name; empty if it was revoked by its id alone.
    pub name: String,
}

impl Revocation {
    /// The revocation of a credential. A text that is no name is left out.
    #[must_use]
    pub fn new(id: CredentialId, name: &str) -> Self {
        let name = if is_name(name) { name } else { "" }.to_owned();
        Revocation { id, name }
    }
}

/// How far a revocation has got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmations {
    /// The nodes that have not answered, or have not written the revocation to their disks yet.
    pub unconfirmed: Vec<NodeId>,
    /// Whether any node has it on disk.
    pub is_stored: bool,
}

impl Confirmations {
    pub(crate) fn awaiting(node: NodeId) -> Self {
        Confirmations {
            unconfirmed: vec![node],
            is_stored: false,
        }
    }

    pub(crate) fn complete(is_stored: bool) -> Self {
        Confirmations {
            unconfirmed: Vec::new(),
            is_stored,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_keeps_its_expiry_through_its_text() {
        let id = CredentialId::new([0xab; 11], 1_800_000_000);
        assert_eq!(id.to_string(), "ababababababababababab006b49d200");
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        assert_eq!(id.expires_unix_s(), 1_800_000_000);
        for text in ["", "abab", "+babababababababababab006b49d200"] {
            assert_eq!(text.parse::<CredentialId>(), Err(ParseCredentialIdError));
        }
    }
}
