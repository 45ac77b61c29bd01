//! The first bytes of the control stream, in both directions.
//!
//! ```text
//! instance u64 | attempt u64 | oldest u64
//! ```
//!
//! The integers are little-endian.

use quinn_proto::{Connection, StreamId};

use crate::peers::Proposal;
use crate::problem::Problem;
use crate::reader::{ReadEnd, read_up_to};
use crate::writer::write_all;

/// The first message of each end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Preface {
    /// The sender's incarnation.
    pub(crate) instance: u64,
    /// From the end that follows (see [`crate::peers`]); zeros from the end that decides.
    pub(crate) proposal: Proposal,
}

impl Preface {
    pub(crate) fn write(&self, quic: &mut Connection, stream: StreamId) -> Result<(), Problem> {
        write_all(quic, stream, self.encode().as_flattened())
    }

    /// Reads the peer's preface, and returns it once it is whole. `arrived` holds the part that earlier calls have read.
    pub(crate) fn read(
        quic: &mut Connection,
        stream: StreamId,
        arrived: &mut Vec<u8>,
    ) -> Result<Option<Self>, Problem> {
        let end = read_up_to(quic, stream, size_of::<Words>(), arrived)?;
        let Ok(words) = Words::try_from(arrived.as_chunks().0) else {
            if end == ReadEnd::Finished {
                return Err(Problem::Violation("the preface was cut off".to_owned()));
            }
            return Ok(None);
        };
        let [instance, attempt, oldest] = words.map(u64::from_le_bytes);
        let proposal = Proposal { attempt, oldest };
        Ok(Some(Preface { instance, proposal }))
    }

    pub(crate) fn encode(&self) -> Words {
        let Proposal { attempt, oldest } = self.proposal;
        [self.instance, attempt, oldest].map(u64::to_le_bytes)
    }
}

type Words = [[u8; 8]; 3];
