//! What came out of a node's inboxes, compared with what its engine delivered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use rolecast_membership::RoleName;
use rolecast_protocol::{Delivery, FlowId, Gap, Lagged, LargeEnd, Origin, ReplyTo, Seq, Started};

/// What the engine of one process delivered to each of its roles, and what the program has not taken yet; cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    roles: BTreeMap<RoleName, VecDeque<Entry>>,
    /// Of each large payload in the inbox of a role: the chunks, and how it ended.
    larges: BTreeMap<(RoleName, Origin, FlowId), (BytesMut, Option<LargeEnd>)>,
    /// The large payloads that are announced at each position: one for each kind of dissemination.
    announced: BTreeMap<(RoleName, Origin, Seq), Vec<FlowId>>,
    /// The positions at which earlier registrations of a role had large payloads, which may still be read.
    former: BTreeSet<(RoleName, Origin, Seq)>,
    /// How often each inbox was told that a sender had passed it over, and has not said so, by whether it was evicted. Reports in a row come out as one gap.
    passed_over: BTreeMap<(RoleName, bool), usize>,
    /// The program has taken something that was broadcast.
    heard_broadcasts: bool,
    /// The node stops, so requests that its program has not taken go to other holders.
    stopping: bool,
}

/// Something that is to come out of an inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A multicast: its origin, its position, what it says and whether an answer is awaited.
    Message(Origin, u64, Bytes, bool),
    /// The announcement of a large payload: its origin, its position and its length.
    Large(Origin, u64, Option<u64>),
    /// A call.
    Call(Origin, Bytes, bool),
    /// A gap.
    Gap(Gap),
    /// Where the inbox begins with a flow.
    Started(Started),
    /// What the program was too slow for.
    Lagged(Lagged),
}

impl Journal {
    /// The role is taken up: nothing has been delivered.
    pub(crate) fn open(&self, role: &RoleName) {
        let state = &mut *self.state();
        state.roles.insert(role.clone(), VecDeque::new());
        state.passed_over.retain(|(of, _), _| of != role);
        let State {
            announced, former, ..
        } = state;
        former.extend(announced.keys().filter(|(of, ..)| of == role).cloned());
        announced.retain(|(of, ..), _| of != role);
        state.larges.retain(|(of, ..), _| of != role);
    }

    pub(crate) fn pass_over(&self, role: &RoleName, is_evicted: bool) {
        *self
            .state()
            .passed_over
            .entry((role.clone(), is_evicted))
            .or_default() += 1;
    }

    /// The node stops.
    pub(crate) fn stop(&self) {
        self.state().stopping = true;
    }

    pub(crate) fn deliver(&self, role: &RoleName, delivery: &Delivery) {
        let mut state = self.state();
        let State {
            roles,
            larges,
            announced,
            ..
        } = &mut *state;
        let Some(entries) = roles.get_mut(role) else {
            return;
        };
        match delivery {
            Delivery::Large {
                origin,
                seq,
                large,
                length,
                ..
            } => {
                let place = announced.entry((role.clone(), *origin, *seq)).or_default();
                place.push(*large);
                entries.push_back(Entry::Large(*origin, seq.0, *length));
            }
            Delivery::Chunk {
                origin,
                flow,
                chunk,
                ..
            } => {
                let large = larges.entry((role.clone(), *origin, *flow)).or_default();
                large.0.extend_from_slice(chunk);
            }
            Delivery::LargeEnd { origin, flow, end } => {
                let large = larges.entry((role.clone(), *origin, *flow)).or_default();
                large.1 = Some(*end);
            }
            Delivery::Messages {
                origin,
                first,
                batch,
                ..
            } => {
                let messages = batch.clone().into_messages();
                entries.extend((first.0..).zip(messages).map(|(seq, message)| {
                    Entry::Message(*origin, seq, message.payload, message.call.is_some())
                }));
            }
            Delivery::Call {
                from: ReplyTo { origin, .. },
                wants_reply,
                payload,
                ..
            } => entries.push_back(Entry::Call(*origin, payload.clone(), *wants_reply)),
            // The program does not read this payload.
            Delivery::Unannounced { .. } => {}
            Delivery::Gap(gap) => entries.push_back(Entry::Gap(*gap)),
            Delivery::Lagged(lagged) => entries.push_back(Entry::Lagged(*lagged)),
            Delivery::Started(started) => entries.push_back(Entry::Started(*started)),
        }
    }

    /// Checks that the item that the program took from the inbox of a role is the next one.
    ///
    /// What was broadcast before the program asked for it never comes out, nor do requests that a node refused because it stops.
    pub(crate) fn take(&self, role: &RoleName, taken: &Entry) -> Result<(), Option<Entry>> {
        let mut state = self.state();
        let is_evicted = matches!(taken, Entry::Gap(Gap::Evicted { .. }));
        if (is_evicted || matches!(taken, Entry::Gap(Gap::PassedOver { .. })))
            && let Some(count @ 1..) = state.passed_over.get_mut(&(role.clone(), is_evicted))
        {
            *count -= 1;
            return Ok(());
        }
        let stopping = state.stopping;
        let too_early = *role == RoleName::everyone() && !state.heard_broadcasts;
        let entries = state.roles.get_mut(role).ok_or(None)?;
        let mut next = entries.pop_front();
        let never_comes =
            |entry: &Entry| too_early || stopping && matches!(entry, Entry::Call(.., true));
        while next
            .as_ref()
            .is_some_and(|next| next != taken && never_comes(next))
        {
            next = entries.pop_front();
        }
        match next {
            Some(next) if next == *taken => {
                state.heard_broadcasts |= *role == RoleName::everyone();
                Ok(())
            }
            other => Err(other),
        }
    }

    /// What is to come next out of the inbox of a role, if anything is.
    pub(crate) fn next(&self, role: &RoleName) -> Option<Entry> {
        let state = self.state();
        let may_never_come = *role == RoleName::everyone() && !state.heard_broadcasts;
        let next = state.roles.get(role)?.front();
        next.filter(|_| !may_never_come && !state.stopping).cloned()
    }

    /// Checks that a large payload that the program read to its end, whole or cut short, is what the engine delivered.
    ///
    /// What was read of a role that is held no longer is not known any more.
    pub(crate) fn read(
        &self,
        role: &RoleName,
        origin: Origin,
        seq: Seq,
        bytes: &[u8],
        complete: bool,
    ) -> Result<(), String> {
        let state = self.state();
        let place = (role.clone(), origin, seq);
        if state.former.contains(&place) {
            return Ok(());
        }
        let place = state.announced.get(&place);
        let came = place.into_iter().flatten().map(|&flow| {
            let large = state.larges.get(&(role.clone(), origin, flow));
            large.map_or((&[][..], None), |(bytes, end)| (&bytes[..], *end))
        });
        let came: Vec<(&[u8], Option<LargeEnd>)> = came.collect();
        let fits = |(delivered, end): &(&[u8], Option<LargeEnd>)| {
            if complete {
                *delivered == bytes && *end == Some(LargeEnd::Complete)
            } else {
                delivered.starts_with(bytes)
            }
        };
        if !came.is_empty() && !came.iter().any(fits) {
            let ends: Vec<_> = came.iter().map(|(came, end)| (came.len(), end)).collect();
            let read = bytes.len();
            return Err(format!(
                "{read} bytes were read (all: {complete}), where these came: {ends:?}"
            ));
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
