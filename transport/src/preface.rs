//! The first bytes of the control stream, in both directions.
//!
//! ```text
//! instance u64 | attempt u64 | oldest u64
//! ```
//!
//! The integers are little-endian.

use bytes::Bytes;
use quinn::{ReadExactError, RecvStream, SendStream};

use crate::peers::Proposal;
use crate::problem::Problem;

/// The first message of each end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Preface {
    /// The sender's incarnation.
    pub(crate) instance: u64,
    /// From the end that follows (see [`crate::peers`]); zeros from the end that decides.
    pub(crate) proposal: Proposal,
}

impl Preface {
    /// Sends the preface.
    pub(crate) async fn write(&self, stream: &mut SendStream) -> Result<(), Problem> {
        Ok(stream.write_all(&self.encode()).await?)
    }

    /// Reads the peer's preface.
    pub(crate) async fn read(stream: &mut RecvStream) -> Result<Self, Problem> {
        let mut words = [[0; 8]; 3];
        let read = stream.read_exact(words.as_flattened_mut()).await;
        read.map_err(|error| match error {
            ReadExactError::FinishedEarly(_) => {
                Problem::Violation("the preface was cut off".to_owned())
            }
            ReadExactError::ReadError(error) => error.into(),
        })?;
        let [instance, attempt, oldest] = words.map(u64::from_le_bytes);
        let proposal = Proposal { attempt, oldest };
        Ok(Preface { instance, proposal })
    }

    /// The bytes, for a stream on which they are the first.
    pub(crate) fn encode(&self) -> Bytes {
        let Proposal { attempt, oldest } = self.proposal;
        let words = [self.instance, attempt, oldest].map(u64::to_le_bytes);
        Bytes::copy_from_slice(words.as_flattened())
    }
}
