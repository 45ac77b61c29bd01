//! The chunks of one large payload, between its sender and any number of readers.
//!
//! While there is room, the spool takes chunks as fast as they come, so no reader delays the sender.
//! It is open to further readers until all that are expected have begun, and from then on frees what they have passed.
//! Without room it closes early, and the payload goes on as fast as its slowest reader, for as long as its [`Patience`] lasts.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use rolecast::PayloadError;
use rolecast::internal::Charge;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::http::budget::MemoryBudget;

/// How long a spool without room waits for its other readers, once one has begun.
const LATECOMER_WAIT: Duration = Duration::from_secs(2);

/// A payload as a stream. An error aborts a response, so that the reader does not mistake a part for the whole.
pub(crate) type Chunks = BoxStream<'static, Result<Bytes, PayloadError>>;

/// How long a spool without room keeps its sender waiting.
#[derive(Clone, Copy)]
pub(crate) struct Patience {
    /// For the first reader, from the start of the payload.
    for_first: Duration,
    /// In all. Then the payload is cut short.
    total: Duration,
}

impl Patience {
    /// For readers that senders do not wait for. It lets a healthy one catch up, and is a guess.
    pub(crate) const BRIEF: Patience = Patience {
        for_first: LATECOMER_WAIT,
        total: Duration::from_secs(5),
    };

    /// For readers that senders wait for, however slowly they fetch.
    pub(crate) fn for_awaited(for_first: Duration) -> Self {
        Patience {
            for_first,
            total: Duration::MAX,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Spool(watch::Sender<State>);

#[derive(Default)]
struct State {
    /// A chunk without a permit is the only one.
    chunks: VecDeque<(Bytes, Option<Charge>)>,
    /// The number of the first chunk that is still there.
    first: usize,
    end: Option<Result<(), PayloadError>>,
    /// The number of each reader's next chunk.
    cursors: BTreeMap<usize, usize>,
    /// How many more readers may begin. At zero the spool is closed.
    expected: usize,
}

impl Spool {
    pub(crate) fn new(readers: usize) -> Self {
        Spool(watch::Sender::new(State {
            expected: readers.max(1),
            ..State::default()
        }))
    }

    /// The payload from its start; `None` if the spool is closed.
    pub(crate) fn read(&self) -> Option<Chunks> {
        let mut key = 0;
        self.change(|state| {
            key = state.expected;
            if key > 0 {
                state.cursors.insert(key, 0);
                state.expected -= 1;
            }
        });
        let spool = self.clone();
        let reader = (key > 0).then(|| Reader { spool, key })?;
        let chunks = stream::try_unfold(reader, |reader| async {
            Ok(reader.next().await?.map(|chunk| (chunk, reader)))
        });
        Some(chunks.boxed())
    }

    /// Takes chunks until the payload ends or no reader is left.
    pub(crate) async fn fill(
        &self,
        source: impl Stream<Item = Result<Bytes, PayloadError>>,
        budget: &MemoryBudget,
        patience: Patience,
    ) {
        let mut source = pin!(source);
        let first_by = Instant::now() + patience.for_first;
        let mut left = patience.total;
        let filling = async {
            while let Some(chunk) = source.next().await.transpose()? {
                let began_at = Instant::now();
                let permit = timeout(left, self.room_for(chunk.len(), budget, first_by)).await;
                let permit = permit.map_err(|_| PayloadError::CutShort)?;
                left = left.saturating_sub(began_at.elapsed());
                self.change(|state| state.chunks.push_back((chunk, permit)));
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = self.until(|state| state.is_closed() && state.cursors.is_empty()) => {}
            end = filling => self.change(|state| state.end = Some(end)),
        }
    }

    /// Resolves when the spool is closed, which it is after this long at the latest.
    pub(crate) async fn close_after(&self, time: Duration) {
        let _ = timeout(time, self.until(State::is_closed)).await;
        self.change(|state| state.expected = 0);
    }

    async fn room_for(
        &self,
        bytes: usize,
        budget: &MemoryBudget,
        first_by: Instant,
    ) -> Option<Charge> {
        if let Ok(permit) = budget.reserve(bytes) {
            return Some(permit);
        }
        let has_begun = |state: &State| state.is_closed() || !state.cursors.is_empty();
        let wait = match timeout_at(first_by, self.until(has_begun)).await {
            Ok(()) => LATECOMER_WAIT,
            Err(_) => Duration::ZERO,
        };
        if !self.0.borrow().is_closed() {
            self.close_after(wait).await;
        }
        let mut permit = None;
        self.until(|state| {
            permit = budget.reserve(bytes).ok();
            permit.is_some() || state.chunks.is_empty()
        })
        .await;
        permit
    }

    /// Changes the state, and frees the chunks that no reader needs any more.
    fn change(&self, change: impl FnOnce(&mut State)) {
        self.0.send_modify(|state| {
            change(state);
            let needed = state.cursors.values().min().copied().unwrap_or(usize::MAX);
            while state.is_closed() && state.first < needed && state.chunks.pop_front().is_some() {
                state.first += 1;
            }
        });
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        drop(self.0.subscribe().wait_for(condition).await);
    }
}

impl State {
    fn is_closed(&self) -> bool {
        self.expected == 0
    }

    fn next_for(&self, key: usize) -> Option<&Bytes> {
        let found = self.chunks.get(self.cursors[&key] - self.first);
        found.map(|(chunk, _)| chunk)
    }
}

struct Reader {
    spool: Spool,
    key: usize,
}

impl Reader {
    async fn next(&self) -> Result<Option<Bytes>, PayloadError> {
        let is_ready = |state: &State| state.end.is_some() || state.next_for(self.key).is_some();
        self.spool.until(is_ready).await;
        let mut next = Ok(None);
        self.spool
            .change(|state| match state.next_for(self.key).cloned() {
                Some(chunk) => {
                    state.cursors.entry(self.key).and_modify(|next| *next += 1);
                    next = Ok(Some(chunk));
                }
                None => next = state.end.unwrap_or(Ok(())).map(|()| None),
            });
        next
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.spool.change(|state| {
            state.cursors.remove(&self.key);
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;

    use rolecast::internal::Memory;

    use super::*;

    fn source() -> impl Stream<Item = Result<Bytes, PayloadError>> {
        stream::iter(0..9).map(|byte| Ok(Bytes::from(vec![byte; 1 << 10])))
    }

    async fn first_bytes(chunks: Chunks) -> Result<Vec<u8>, PayloadError> {
        chunks.map_ok(|chunk| chunk[0]).try_collect().await
    }

    #[tokio::test]
    async fn a_payload_beyond_the_room_reaches_the_readers_that_have_begun() {
        for room in [0, 3 << 10] {
            let budget = MemoryBudget::for_spools(&Memory::default());
            let _others = budget.reserve((256 << 20) - room).unwrap();
            let spool = Spool::new(2);
            let [one, other] = [(); 2].map(|()| first_bytes(spool.read().unwrap()));
            let filling = spool.fill(source(), &budget, Patience::for_awaited(Duration::ZERO));
            let ((), one, other) = tokio::join!(filling, one, other);
            assert_eq!((one, other), (Ok((0..9).collect()), Ok((0..9).collect())));

            let unread = Spool::new(1);
            unread
                .fill(source(), &budget, Patience::for_awaited(Duration::ZERO))
                .await;
            assert!(unread.read().is_none() && budget.reserve(room).is_ok());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_that_is_not_awaited_loses_the_payload_instead_of_holding_it_up() {
        let budget = MemoryBudget::for_spools(&Memory::default());
        let _others = budget.reserve(256 << 20).unwrap();
        let spool = Spool::new(1);
        let stalled = spool.read().unwrap();
        let filling = spool.fill(source(), &budget, Patience::BRIEF);
        timeout(Duration::from_secs(6), filling).await.unwrap();
        assert_eq!(first_bytes(stalled).await, Err(PayloadError::CutShort));
    }

    #[tokio::test]
    async fn a_part_is_not_taken_for_the_whole() {
        let spool = Spool::new(1);
        let broken = source().chain(stream::iter([Err(PayloadError::CutShort)]));
        spool
            .fill(
                broken,
                &MemoryBudget::for_spools(&Memory::default()),
                Patience::BRIEF,
            )
            .await;
        assert_eq!(
            first_bytes(spool.read().unwrap()).await,
            Err(PayloadError::CutShort)
        );
    }
}
