//! Bundles: several short calls to one role, or several answers of one kind, in one frame.
//!
//! The head says what they have in common. The body is a list of [`Entry`]s, without a count.

use crate::wire::terms::{CallTerms, TimeLeft};
use crate::wire::{DataHead, VARINT_BYTES_MAX, varint};

/// One call or answer of a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) call: u64,
    /// Set in a [`DataHead::CallsWithTerms`], whose calls are never urgent.
    pub(crate) terms: Option<CallTerms>,
    /// Encoded, and not validated.
    pub(crate) headers: &'a [u8],
    pub(crate) payload: &'a [u8],
}

impl Entry<'_> {
    /// Whether copying it into a bundle costs less than a frame of its own.
    pub(crate) fn is_short(&self) -> bool {
        self.headers.len() + self.payload.len() <= SHORT_BYTES
    }

    /// Leaves the terms out if a bundle with this head has none.
    #[inline]
    pub(crate) fn for_bundle(self, head: &DataHead) -> Self {
        let terms = self.terms.filter(|_| head.has_terms());
        Entry { terms, ..self }
    }

    /// Appends it to the body of a bundle.
    #[inline]
    pub(crate) fn write(&self, body: &mut Vec<u8>) {
        varint::append_long(self.call, body);
        if let Some(terms) = self.terms {
            varint::write(terms.time_left.0.into(), |byte| body.push(byte));
            varint::write(terms.sticky_key.into(), |byte| body.push(byte));
        }
        if self.headers.is_empty() {
            body.push(0);
        } else {
            varint::write(self.headers.len() as u64, |byte| body.push(byte));
            body.extend_from_slice(self.headers);
        }
        varint::write(self.payload.len() as u64, |byte| body.push(byte));
        body.extend_from_slice(self.payload);
    }
}

/// The entries in the body of a bundle; an error ends them.
pub(crate) fn entries(
    mut body: &[u8],
    has_terms: bool,
) -> impl Iterator<Item = Result<Entry<'_>, &'static str>> {
    std::iter::from_fn(move || {
        let mut unread = Some(std::mem::take(&mut body)).filter(|unread| !unread.is_empty())?;
        let Some(entry) = take_entry(&mut unread, has_terms) else {
            return Some(Err("a malformed bundle"));
        };
        body = unread;
        Some(Ok(entry))
    })
}

#[inline]
fn take_entry<'a>(rest: &mut &'a [u8], has_terms: bool) -> Option<Entry<'a>> {
    let call = varint::take(rest)?;
    let mut terms = None;
    if has_terms {
        terms = Some(CallTerms {
            time_left: TimeLeft(varint::take(rest)?.try_into().ok()?),
            sticky_key: varint::take(rest)?.try_into().ok()?,
            is_urgent: false,
        });
    }
    let mut take_part = || {
        let length = usize::try_from(varint::take(rest)?).ok()?;
        rest.split_off(..length)
    };
    Some(Entry {
        call,
        terms,
        headers: take_part()?,
        payload: take_part()?,
    })
}

impl DataHead {
    /// Whether this is the head of a bundle to which `one`, a call or an answer, belongs.
    #[inline]
    pub(crate) fn bundles(&self, one: &DataHead) -> bool {
        match (self, one) {
            (
                DataHead::Calls { role, wants_reply }
                | DataHead::CallsWithTerms { role, wants_reply },
                DataHead::Call {
                    role: its_role,
                    wants_reply: it_wants_reply,
                    ..
                },
            ) => role == its_role && wants_reply == it_wants_reply,
            (DataHead::Answers(common), DataHead::Answer { answer, .. }) => common == answer,
            _ => false,
        }
    }

    /// Whether this is the head of a bundle whose entries have terms.
    #[inline]
    pub(crate) fn has_terms(&self) -> bool {
        matches!(self, DataHead::CallsWithTerms { .. })
    }

    /// The head of the bundle to which this call or answer belongs.
    pub(crate) fn of_bundle(&self, reads_terms: bool) -> Option<DataHead> {
        match self {
            DataHead::Call {
                role, wants_reply, ..
            } if reads_terms => Some(DataHead::CallsWithTerms {
                role: role.clone(),
                wants_reply: *wants_reply,
            }),
            DataHead::Call {
                role, wants_reply, ..
            } => Some(DataHead::Calls {
                role: role.clone(),
                wants_reply: *wants_reply,
            }),
            DataHead::Answer { answer, .. } => Some(DataHead::Answers(*answer)),
            _ => None,
        }
    }
}

/// A bundle with a body of this length takes no further entry.
pub(crate) const BUNDLE_BYTES_FULL: usize = 8 << 10;
/// The longest body that a node accepts, which bounds the work for one frame.
pub(crate) const BUNDLE_BYTES_MAX: usize = 16 << 10;
/// The transport copies frames of up to this length too.
const SHORT_BYTES: usize = 1 << 10;

const _: () = assert!(BUNDLE_BYTES_FULL + SHORT_BYTES + 5 * VARINT_BYTES_MAX <= BUNDLE_BYTES_MAX);

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn entries_round_trip_and_a_cut_is_noticed(
            all in vec((any::<u64>(), vec(any::<u8>(), 0..4), vec(any::<u8>(), 0..200)), 1..5),
            terms in any::<Option<(u32, u32)>>(),
        ) {
            let terms = terms.map(|(left, sticky_key)| CallTerms { time_left: TimeLeft(left), sticky_key, is_urgent: false });
            let written = all.iter().map(|(call, headers, payload)| Entry { call: *call, terms, headers, payload });
            let mut body = Vec::new();
            written.clone().for_each(|entry| entry.write(&mut body));
            prop_assert!(entries(&body, terms.is_some()).eq(written.map(Ok)));
            body.pop();
            prop_assert_eq!(entries(&body, terms.is_some()).count(), all.len());
            prop_assert!(entries(&body, terms.is_some()).last().is_some_and(|last| last.is_err()));
        }
    }
}
