//! How a command fails, and the exit code that says so.

use rolecast::ClosedReason;

/// Why a command ended without having done what it was asked for.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The invocation is invalid: flags, the configuration or the secret are wrong, and nothing was started.
    #[error("{0}")]
    Usage(String),
    /// The command failed while it ran.
    #[error("{0}")]
    Failed(String),
    /// The command failed in a way that has an exit code of its own.
    #[error("{1}")]
    Coded(u8, String),
    /// The user's command has ended with this code, and has said why itself; no error is printed.
    #[error("the command has ended with code {0}")]
    OfCommand(u8),
    /// There is a later incarnation with this node's key: restarting this process may only stop the other one.
    #[error("the node is closed: {0}")]
    Superseded(ClosedReason),
    /// The output's reader is gone, as in `rolecast listen ROLE | head -1`; no error is printed.
    #[error("the output is closed")]
    OutputClosed,
    /// The daemon has had the node leave the mesh, to stop or replace this program; no error is printed.
    #[error("the node has left the mesh")]
    Left,
}

impl Failure {
    /// A failure of usage, from one sentence that says what to do.
    pub(crate) fn usage(sentence: impl Into<String>) -> Self {
        Failure::Usage(sentence.into())
    }

    /// A failure at run time, from an error or from one sentence that says what to do.
    pub(crate) fn failed(sentence: impl ToString) -> Self {
        Failure::Failed(sentence.to_string())
    }

    /// The node closed unexpectedly.
    pub(crate) fn closed(reason: ClosedReason) -> Self {
        match reason {
            ClosedReason::Superseded { .. } => Failure::Superseded(reason),
            ClosedReason::Shutdown => Failure::Left,
            reason => Failure::failed(format!("the node is closed: {reason}")),
        }
    }

    /// What the process ends with.
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Failure::Usage(_) => 2,
            Failure::Failed(_) => 1,
            Failure::Superseded(_) => 3,
            Failure::Coded(code, _) | Failure::OfCommand(code) => *code,
            Failure::OutputClosed | Failure::Left => 0,
        }
    }
}
