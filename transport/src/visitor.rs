//! Short-lived tokens with which the visitors of a web site subscribe over HTTP.
//!
//! A token is `rcv1.` and a [statement](crate::statement), so every node of the mesh can check it.
//! The claims are the times of issue and of expiry in Unix milliseconds, and the names, with spaces between them.
//! A token that may send has a second line: a random number, the interval in microseconds, and those names.

use std::fmt;
use std::time::{Duration, SystemTime};

use rolecast_membership::{Right, Rights, RoleName};

use crate::statement::Statement;
use crate::trust::Trust;

/// A token that lets its bearer subscribe to certain roles at any node's HTTP API, and perhaps send to some.
///
/// `Display` gives its text; `Debug` does not reveal it.
#[derive(Clone, PartialEq, Eq)]
pub struct VisitorToken {
    text: String,
    names: Vec<RoleName>,
    sending: Option<VisitorSending>,
    validity: Validity,
}

/// When a token was issued, and when it expires.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Validity {
    issued_unix_ms: u64,
    expires_unix_ms: u64,
}

/// To which names a visitor may send, and how often.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisitorSending {
    /// From [`VisitorToken::parse_names`].
    pub names: Vec<RoleName>,
    /// The least average time between two sends.
    pub interval: Duration,
}

/// Why a visitor's token was not issued, or is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VisitorTokenError {
    /// The names or the duration cannot be used.
    #[error("{0}")]
    Malformed(String),
    /// The issuer may not subscribe to one of the names itself.
    #[error("a visitor's token cannot exceed the rights of its issuer: {0}")]
    Forbidden(String),
    /// Not every node would accept this node's signature.
    #[error(
        "a process with a credential, or one that is attached to a daemon with certificate files, cannot sign a visitor's token: ask a full node, at POST /v1/tokens"
    )]
    CannotSign,
    /// The token's time is over.
    #[error("the visitor's token has expired: fetch a new one")]
    Expired,
    /// The token is damaged, or was not signed by a node that this one trusts.
    #[error(
        "the visitor's token is damaged, or was issued in another mesh or with a retired secret"
    )]
    NotTrusted,
}

impl VisitorToken {
    /// How long a token is valid unless its issuer says otherwise.
    pub const VALID_FOR_DEFAULT: Duration = Duration::from_secs(600);

    /// The time between a visitor's sends unless its issuer says otherwise.
    pub const SEND_INTERVAL_DEFAULT: Duration = Duration::from_millis(100);

    /// The roles and patterns to which it may subscribe.
    #[must_use]
    pub fn names(&self) -> &[RoleName] {
        &self.names
    }

    /// The roles and patterns within which it may send.
    #[must_use]
    pub fn send_names(&self) -> &[RoleName] {
        self.sending.as_ref().map_or(&[], |own| &own.names)
    }

    /// The least average time between two of its sends at one node.
    #[must_use]
    pub fn send_interval(&self) -> Duration {
        self.sending
            .as_ref()
            .map_or(VALID_FOR_MAX, |own| own.interval)
    }

    /// The signed part of its text. Its bearer could vary the rest, by adding certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn claims(&self) -> &str {
        self.text.split('.').nth(1).unwrap_or_default()
    }

    /// When it expires, by the clock of the node that checks it.
    #[must_use]
    pub fn expires(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.validity.expires_unix_ms)
    }

    /// When it was issued, by the clock of its issuer.
    #[doc(hidden)]
    #[must_use]
    pub fn issued(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.validity.issued_unix_ms)
    }

    /// Whether a text claims to be such a token.
    #[doc(hidden)]
    #[must_use]
    pub fn has_prefix(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    /// Checks the names for a token.
    ///
    /// # Errors
    /// [`VisitorTokenError::Malformed`].
    #[doc(hidden)]
    pub fn parse_names(
        names: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Vec<RoleName>, VisitorTokenError> {
        let malformed = |why: &str| Err(VisitorTokenError::Malformed(why.to_owned()));
        let rights = Rights::new([""; 0], names).map_err(VisitorTokenError::Malformed)?;
        let names = rights.of(Right::Hold);
        if names.is_empty() {
            return malformed("name at least one role or pattern, such as user:17:*");
        }
        if names.contains(&RoleName::everyone()) {
            return malformed(
                "a visitor cannot subscribe or send to * alone: use a pattern such as user:17:*",
            );
        }
        let bytes: usize = names.iter().map(|name| name.as_str().len() + 1).sum();
        if bytes > NAMES_BYTES_MAX {
            return malformed("the names in a visitor's token have at most 2 KiB: use patterns");
        }
        Ok(names.to_vec())
    }
}

impl Trust {
    /// Signs a token for names from [`VisitorToken::parse_names`]. With `sending`, its visitor may also send.
    ///
    /// # Errors
    /// The duration or the interval is out of range, or other nodes would not accept the signature.
    pub fn issue_visitor_token(
        &self,
        names: Vec<RoleName>,
        sending: Option<VisitorSending>,
        valid_for: Duration,
    ) -> Result<VisitorToken, VisitorTokenError> {
        if sending
            .as_ref()
            .is_some_and(|own| !SEND_INTERVALS.contains(&own.interval))
        {
            let why = "a visitor's rate is between one message a day and 1,000 a second";
            return Err(VisitorTokenError::Malformed(why.to_owned()));
        }
        if !(Duration::from_secs(1)..=VALID_FOR_MAX).contains(&valid_for) {
            let why = "a visitor's token is valid for at least 1 s and at most 24 h";
            return Err(VisitorTokenError::Malformed(why.to_owned()));
        }
        if !self.is_known_to_all() {
            return Err(VisitorTokenError::CannotSign);
        }
        let now = SystemTime::now();
        let validity = Validity {
            issued_unix_ms: unix_ms(now),
            expires_unix_ms: unix_ms(now + valid_for),
        };
        self.sign_visitor_token(names, sending, validity)
    }

    fn sign_visitor_token(
        &self,
        names: Vec<RoleName>,
        sending: Option<VisitorSending>,
        validity: Validity,
    ) -> Result<VisitorToken, VisitorTokenError> {
        let list =
            |names: &[RoleName]| Vec::from_iter(names.iter().map(RoleName::as_str)).join(" ");
        let mut claims = format!(
            "{} {} {}",
            validity.issued_unix_ms,
            validity.expires_unix_ms,
            list(&names)
        );
        if let Some(VisitorSending { names, interval }) = &sending {
            // Two visitors with the same rights must not share a rate.
            let random = u64::from_le_bytes(crate::entropy::bytes());
            claims = format!(
                "{claims}\n{random:x} {} {}",
                interval.as_micros(),
                list(names)
            );
        }
        let statement = self.sign_statement(CONTEXT, &claims);
        let statement = statement.ok_or(VisitorTokenError::CannotSign)?;
        Ok(VisitorToken {
            text: format!("{PREFIX}{statement}"),
            names,
            sending,
            validity,
        })
    }

    /// Checks a token that any node of the mesh has issued.
    ///
    /// # Errors
    /// It has expired, or cannot be trusted.
    pub fn check_visitor_token(&self, text: &str) -> Result<VisitorToken, VisitorTokenError> {
        let token = self.verified(text).ok_or(VisitorTokenError::NotTrusted)?;
        if token.validity.expires_unix_ms <= unix_ms(SystemTime::now()) {
            return Err(VisitorTokenError::Expired);
        }
        Ok(token)
    }

    fn verified(&self, text: &str) -> Option<VisitorToken> {
        let Statement { claims, may } =
            self.check_statement(CONTEXT, text.strip_prefix(PREFIX)?)?;
        let (claims, sending) = match claims.split_once('\n') {
            Some((first, second)) => (first, Some(parse_sending(second)?)),
            None => (&*claims, None),
        };
        let mut words = claims.split(' ');
        let validity = Validity {
            issued_unix_ms: words.next()?.parse().ok()?,
            expires_unix_ms: words.next()?.parse().ok()?,
        };
        let names = VisitorToken::parse_names(words).ok()?;
        // An issuer's clock may be ahead, but a process that has lost its rights must not leave tokens that last for ever.
        let is_too_long = validity.expires_unix_ms > unix_ms(SystemTime::now() + 2 * VALID_FOR_MAX);
        let is_ordered = validity.issued_unix_ms <= validity.expires_unix_ms;
        // Any process with a certificate can sign claims, so its rights are checked here and not only when it issues a token.
        let is_allowed = !may.is_guest()
            && names.iter().all(|name| may.hold(name))
            && sending
                .iter()
                .flat_map(|own| &own.names)
                .all(|name| may.send_to(name));
        (is_allowed && is_ordered && !is_too_long).then(|| VisitorToken {
            text: text.to_owned(),
            names,
            sending,
            validity,
        })
    }
}

fn parse_sending(line: &str) -> Option<VisitorSending> {
    let mut words = line.split(' ');
    // The first word is the random number, which only makes the claims unique.
    let interval = Duration::from_micros(words.nth(1)?.parse().ok()?);
    let names = VisitorToken::parse_names(words).ok()?;
    SEND_INTERVALS
        .contains(&interval)
        .then_some(VisitorSending { names, interval })
}

fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

impl fmt::Display for VisitorToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for VisitorToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VisitorToken")
            .field("names", &self.names)
            .field("expires_unix_ms", &self.validity.expires_unix_ms)
            .finish_non_exhaustive()
    }
}

const PREFIX: &str = "rcv1.";
const CONTEXT: &[u8] = b"rolecast visitor token, version 2\0";
const VALID_FOR_MAX: Duration = Duration::from_secs(24 * 3_600);
const SEND_INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(1)..=VALID_FOR_MAX;
/// A token has to fit into the 8 KiB that nginx allows for an HTTP header.
const NAMES_BYTES_MAX: usize = 2 << 10;

#[cfg(test)]
mod tests {
    use rolecast_membership::May;

    use super::*;
    use crate::{Credential, MeshSecret, MeshSecrets, NodeKey};

    fn node(secret: &MeshSecret) -> Trust {
        Trust::from_secret(secret, &NodeKey::generate())
    }

    /// A token that an issuer signs without any check.
    fn forced(issuer: &Trust, name: &str, from_now_ms: i64) -> String {
        let expires = unix_ms(SystemTime::now()).saturating_add_signed(from_now_ms);
        let names = VisitorToken::parse_names([name]).unwrap();
        let validity = Validity {
            issued_unix_ms: 0,
            expires_unix_ms: expires,
        };
        issuer
            .sign_visitor_token(names, None, validity)
            .unwrap()
            .text
    }

    #[test]
    fn a_token_is_valid_in_its_mesh_until_it_expires() {
        let secret = MeshSecret::generate();
        let names = VisitorToken::parse_names(["user:17:*", "news"]).unwrap();
        let valid_for = VisitorToken::VALID_FOR_DEFAULT;
        let token = node(&secret)
            .issue_visitor_token(names, None, valid_for)
            .unwrap();
        let rotating = MeshSecrets {
            signing: MeshSecret::generate(),
            other: Some(secret.clone()),
        };
        let checker = Trust::from_secrets(&rotating, &NodeKey::generate());
        assert_eq!(checker.check_visitor_token(&token.text), Ok(token.clone()));
        let not_trusted = Err(VisitorTokenError::NotTrusted);
        let retired = node(&rotating.signing);
        assert_eq!(retired.check_visitor_token(&token.text), not_trusted);
        let check =
            |from_now_ms| checker.check_visitor_token(&forced(&node(&secret), "news", from_now_ms));
        assert_eq!(check(-1), Err(VisitorTokenError::Expired));
        assert_eq!(check(i64::MAX), not_trusted);
    }

    #[test]
    fn a_token_tells_when_it_was_issued() {
        let issuer = node(&MeshSecret::generate());
        let names = VisitorToken::parse_names(["news"]).unwrap();
        let before = unix_ms(SystemTime::now());
        let valid_for = Duration::from_secs(61);
        let token = issuer.issue_visitor_token(names, None, valid_for).unwrap();
        let token = issuer.check_visitor_token(&token.text).unwrap();
        assert!(unix_ms(token.issued()) >= before);
        assert_eq!(token.issued() + valid_for, token.expires());
    }

    #[test]
    fn no_part_of_a_token_can_be_changed_or_left_out() {
        let secret = MeshSecret::generate();
        let checker = node(&secret);
        let own = forced(&node(&secret), "user:17:*", 60_000);
        let other = forced(&node(&secret), "user:18:*", 60_000);
        let own = Vec::from_iter(own.split('.'));
        for (index, replacement) in other.split('.').enumerate().skip(1) {
            let mut changed = own.clone();
            changed[index] = replacement;
            for parts in [&changed[..], &own[..index]] {
                let checked = checker.check_visitor_token(&parts.join("."));
                assert_eq!(checked, Err(VisitorTokenError::NotTrusted), "{index}");
            }
        }
    }

    #[test]
    fn a_restricted_process_cannot_sign_beyond_its_rights() {
        let secret = MeshSecret::generate();
        let daemon = node(&secret);
        let key = NodeKey::generate();
        let until = SystemTime::now() + VALID_FOR_MAX;
        let may = May::parse(["user:*"]).unwrap();
        let (_, admission) = daemon.admit(key.public_key(), until, &may).unwrap();
        let attached = Trust::from_admission(&admission, &key).unwrap();
        let rights = Rights::new(["*"], ["*"]).unwrap();
        let credential = Credential::issue(&secret, "shop", rights, VALID_FOR_MAX).unwrap();
        let guest = Trust::from_credential(&credential, &key).unwrap();
        let is_valid = |issuer, name| {
            let token = forced(issuer, name, 60_000);
            daemon.check_visitor_token(&token).is_ok()
        };
        assert!(is_valid(&attached, "user:17:*"));
        assert!(!is_valid(&attached, "u*"));
        assert!(!is_valid(&guest, "user:17:*"));
    }
}
