//! Revoking credentials, and listing those that are revoked.

use std::time::Duration;

use rolecast_membership::{Confirmations, NodeId, REVOCATIONS_MAX, Revocation};
use tokio::sync::oneshot;

use crate::error::ClosedReason;
use crate::node::Node;
use crate::node::driver::command::Command;

/// The outcome of [`Node::revoke`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoked {
    /// The members that accept credentials and have not confirmed the revocation in time. A member with a disk confirms once it has written the revocation. They learn of it when they are reachable again.
    pub unconfirmed: Vec<NodeId>,
}

/// Why a credential was not revoked, or not for good.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RevokeError {
    /// This process is restricted itself.
    #[error("revocations need the mesh secret, or a process that is attached without `may`")]
    Forbidden,
    /// The list of revocations is full.
    #[error(
        "{REVOCATIONS_MAX} credentials that have not expired are revoked already: rotate the secret, which ends all of its credentials"
    )]
    Full,
    /// The nodes that were reached refuse the credential, but none has written that to a state directory or a store.
    #[error(
        "no node has the revocation on disk, so a restart would admit the credential again: run a node that has the mesh secret and a writable state directory, and revoke again"
    )]
    NotStored,
    /// The node is closed.
    #[error(transparent)]
    Closed(ClosedReason),
}

impl Node {
    /// Revokes a credential in the whole mesh: its links close, and no node admits it again.
    ///
    /// Resolves when every member that accepts credentials has confirmed that, or after two seconds.
    /// It succeeds only if a member has the revocation on disk, and waits up to eight seconds for that.
    ///
    /// Cancel safe: the revocation may have taken effect, and can be repeated.
    ///
    /// # Errors
    /// After [`RevokeError::NotStored`], the revocation lasts only while a node that knows it runs. After the others, nothing has changed.
    pub async fn revoke(&self, revocation: Revocation) -> Result<Revoked, RevokeError> {
        let mut waited = Duration::ZERO;
        loop {
            let entry = revocation.clone();
            let asked = self.ask_as_operator(|done| Command::Revoke { entry, done });
            let Confirmations {
                unconfirmed,
                is_stored,
            } = asked.await?.ok_or(RevokeError::Full)?;
            if is_stored && (unconfirmed.is_empty() || waited >= CONFIRMED_WITHIN) {
                return Ok(Revoked { unconfirmed });
            }
            if unconfirmed.is_empty() || waited >= STORED_WITHIN {
                return Err(RevokeError::NotStored);
            }
            let pause = waited.clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::time::sleep(pause).await;
            waited += pause;
        }
    }

    /// The credentials that are revoked, as far as this node knows. One is forgotten a day after it has expired.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    /// This process is restricted, or the node is closed.
    pub async fn revocations(&self) -> Result<Vec<Revocation>, RevokeError> {
        self.ask_as_operator(|done| Command::Revocations { done })
            .await
    }

    async fn ask_as_operator<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, RevokeError> {
        let shared = self.shared();
        let (done, answer) = oneshot::channel();
        if !shared.restrictions.is_unrestricted() {
            return Err(RevokeError::Forbidden);
        }
        // A closed node drops the command, and with it the sender.
        let _ = shared.submit(command(done));
        answer
            .await
            .map_err(|_| RevokeError::Closed(shared.closed_reason()))
    }
}

/// How long a revocation waits for the last members, and for the first disk.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(2);
const STORED_WITHIN: Duration = Duration::from_secs(8);
/// The pause before the members are asked again doubles between these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(400);
