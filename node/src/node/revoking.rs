//! Revoking credentials, and listing those that are revoked.

use std::time::Duration;

use rolecast_membership::{NodeId, REVOCATIONS_MAX, Revocation};
use tokio::sync::oneshot;

use crate::error::ClosedReason;
use crate::node::Node;
use crate::node::driver::command::Command;

/// The outcome of [`Node::revoke`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoked {
    /// The members that accept credentials and have not confirmed the revocation in time. They learn of it when they are reachable again.
    pub unconfirmed: Vec<NodeId>,
}

/// Why a credential was not revoked.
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
    /// The node is closed.
    #[error(transparent)]
    Closed(ClosedReason),
}

impl Node {
    /// Revokes a credential in the whole mesh: its links close, and no node admits it again.
    ///
    /// Resolves when every member that accepts credentials has confirmed that, or after two seconds. An attached process waits for its daemon alone.
    ///
    /// Cancel safe: the revocation may have taken effect, and can be repeated.
    ///
    /// # Errors
    /// [`RevokeError`]: nothing has changed.
    pub async fn revoke(&self, revocation: Revocation) -> Result<Revoked, RevokeError> {
        let mut unconfirmed = Vec::new();
        for pause_ms in [0, 20, 80, 200, 300, 400, 500, 500] {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            let entry = revocation.clone();
            let asked = self.ask_as_operator(|done| Command::Revoke { entry, done });
            unconfirmed = asked.await?.ok_or(RevokeError::Full)?;
            if unconfirmed.is_empty() {
                break;
            }
        }
        Ok(Revoked { unconfirmed })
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
