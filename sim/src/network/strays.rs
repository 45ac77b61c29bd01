//! Stray datagrams, which are sent to a process that is gone and arrive at the next one with the same address.
//!
//! How that process treats a handshake that it never began depends on two bits that are encrypted with keys from the operating system.
//! One time in four it takes the packet for the start of a connection, and answers.
//! A run would then not follow from its seed, so the network drops such datagrams.

use std::collections::BTreeSet;

/// The connection ids that the process at a port has chosen.
#[derive(Debug, Default)]
pub(super) struct Names(BTreeSet<Box<[u8]>>);

impl Names {
    /// The process sends this.
    pub(super) fn note(&mut self, datagram: &[u8]) {
        if let Some((_, own)) = names_in(datagram)
            && !self.0.contains(own)
        {
            self.0.insert(own.into());
        }
    }

    /// Whether the datagram belongs to a connection of this process, or starts a connection.
    pub(super) fn concern(&self, datagram: &[u8]) -> bool {
        names_in(datagram).is_none_or(|(to, _)| to.len() == FIRST_BYTES || self.0.contains(to))
    }
}

/// The destination and source connection ids of a handshake packet (RFC 9000, section 17.2); `None` for other packets.
fn names_in(datagram: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&first, rest) = datagram.split_first()?;
    if first & LONG_HEADER == 0 {
        return None;
    }
    let (to, rest) = name(rest.get(VERSION_BYTES..)?)?;
    let (from, _) = name(rest)?;
    Some((to, from))
}

/// Splits a length-prefixed connection id from the bytes that follow.
fn name(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&length, rest) = bytes.split_first()?;
    rest.split_at_checked(length.into())
}

/// This bit is set in the first byte of all packets of a handshake.
const LONG_HEADER: u8 = 0x80;
const VERSION_BYTES: usize = 4;
/// A client makes up a connection id of this length for the server, until the server has sent its own.
const FIRST_BYTES: usize = 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn handshake(to: &[u8], from: &[u8]) -> Vec<u8> {
        let lengths = [to.len(), from.len()].map(|length| u8::try_from(length).expect("short"));
        let head = [&[0xc3, 0, 0, 0, 1, lengths[0]], to, &[lengths[1]], from];
        head.concat()
    }

    #[test]
    fn only_what_answers_this_process_concerns_it() {
        let mut names = Names::default();
        let answer = handshake(&[7; 8], &[9; 8]);
        assert!(!names.concern(&answer));
        assert!(names.concern(&handshake(&[1; 20], &[9; 8])), "a beginning");
        assert!(names.concern(&[0x43, 7, 7, 7]), "no handshake");
        assert!(names.concern(&answer[..9]), "cut off");
        names.note(&handshake(&[1; 20], &[7; 8]));
        assert!(names.concern(&answer));
    }
}
