//! Gathers the short calls and answers of one turn of the driver into [bundles](crate::wire::bundle).
//!
//! The first one to a peer leaves at once, in a frame of its own. The others follow it when the driver has taken all outputs.
//! Nothing is gathered behind a frame that waits for a link: a call in a frame of its own can still be withdrawn, and is then known as not sent.

use crate::context::Context;
use crate::link::Links;
use crate::link::send::is_message;
use crate::link::session::Recipient;
use crate::link::stream::{Stream, StreamName};
use crate::wire::DataHead;
use crate::wire::bundle::Entry;

impl Context {
    /// Adds a call or an answer to the open bundle, unless changes of the record have to precede it. Returns the bundle's frame number.
    #[inline]
    pub(super) fn extend_bundle(
        &mut self,
        to: Recipient,
        head: &DataHead,
        entry: Entry<'_>,
    ) -> Option<u64> {
        if !self.is_gathering() || !entry.is_short() {
            return None;
        }
        let session = self.links.get_mut(to.node)?.session.as_mut()?;
        let lacks_changes = session.version_sent < self.group.membership.record().version;
        if session.peer_epoch != to.epoch || lacks_changes && is_message(head) {
            return None;
        }
        session
            .stream_mut(StreamName::Data)
            .extend_bundle(head, entry)
    }

    /// Opens a bundle with a call or an answer, and returns the bundle's frame number; `None` if it needs a frame of its own.
    #[inline]
    pub(super) fn open_bundle(
        &mut self,
        to: Recipient,
        head: &DataHead,
        entry: Entry<'_>,
    ) -> Option<u64> {
        if !self.is_gathering() || !entry.is_short() {
            return None;
        }
        if self.links.data_stream(to)?.has_open_bundle() {
            self.links.pump(self.me.epoch, to.node, &mut self.out);
        }
        let stream = self.links.data_stream(to)?;
        // The first frame of a settled session has to start the wait for its acknowledgement.
        let is_allowed = stream.is_gathering && stream.is_handed_over() && !stream.is_settled();
        let head = head.of_bundle().filter(|_| is_allowed)?;
        Some(stream.open_bundle(head, entry))
    }

    /// Gathers the further calls and answers to a peer in this turn.
    pub(super) fn begin_gathering(&mut self, to: Recipient) {
        if let Some(stream) = self.links.data_stream(to)
            && !std::mem::replace(&mut stream.is_gathering, true)
        {
            self.links.gathering.push(to);
        }
    }

    #[inline]
    pub(crate) fn is_gathering(&self) -> bool {
        !self.links.gathering.is_empty()
    }

    /// Sends the open bundles.
    #[inline(never)]
    pub(crate) fn end_gathering(&mut self) {
        while let Some(to) = self.links.gathering.pop() {
            let Some(stream) = self.links.data_stream(to) else {
                continue;
            };
            stream.is_gathering = false;
            if stream.has_open_bundle() {
                stream.seal();
                self.links.pump(self.me.epoch, to.node, &mut self.out);
            }
        }
    }
}

impl Links {
    /// The data stream of the session with this incarnation, if there is one.
    #[inline]
    fn data_stream(&mut self, to: Recipient) -> Option<&mut Stream> {
        let session = self.get_mut(to.node)?.session.as_mut()?;
        (session.peer_epoch == to.epoch).then(|| session.stream_mut(StreamName::Data))
    }
}
