//! Bundles: several short calls to one role, or several answers of one kind, in one frame.
//!
//! The head says what they have in common. The body is a list of [`Entry`]s, without a count, which is encoded by hand for speed.

use crate::wire::terms::{CallTerms, TimeLeft};
use crate::wire::{DataHead, VARINT_BYTES_MAX, varint};

/// One call or answer of a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) call: u64,
    /// Set for a call, which is never urgent in a bundle.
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

    /// Appends it to the body of a bundle.
    #[inline]
    pub(crate) fn write(&self, body: &mut Vec<u8>) {
        varint::append_long(self.call, body);
        if let Some(terms) = self.terms {
            varint::write(terms.time_left.0.into(), |byte| body.push(byte));
            let affinity = u64::from(terms.sticky_key) << 1 | u64::from(terms.is_for_this_node);
            varint::write(affinity, |byte| body.push(byte));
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
        let time_left = TimeLeft(varint::take(rest)?.try_into().ok()?);
        let affinity = varint::take(rest)?;
        terms = Some(CallTerms {
            time_left,
            sticky_key: (affinity >> 1).try_into().ok()?,
            is_for_this_node: affinity & 1 == 1,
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
                DataHead::Calls { role, wants_reply },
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
        matches!(self, DataHead::Calls { .. })
    }

    /// This call or answer as an entry of a bundle; `None` if it is neither, or is urgent.
    #[inline]
    pub(crate) fn as_entry<'a>(&'a self, payload: &'a [u8]) -> Option<Entry<'a>> {
        let (call, headers, terms) = match self {
            DataHead::Call {
                call,
                headers,
                terms,
                ..
            } if !terms.is_urgent => (*call, headers, Some(*terms)),
            DataHead::Answer { call, headers, .. } => (*call, headers, None),
            _ => return None,
        };
        Some(Entry {
            call,
            terms,
            headers: headers.encoded().as_bytes(),
            payload,
        })
    }

    /// The head of the bundle to which this call or answer belongs.
    pub(crate) fn of_bundle(&self) -> Option<DataHead> {
        match self {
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
            terms in any::<Option<(u32, u32, bool)>>(),
        ) {
            let terms = terms.map(|(left, sticky_key, is_for_this_node)| CallTerms { time_left: TimeLeft(left), sticky_key, is_for_this_node, is_urgent: false });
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
