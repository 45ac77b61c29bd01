//! Fuzz targets: every decoder of this crate, and a node beside a peer that damages what it sends.

use std::time::Duration;

use bytes::Bytes;
use rolecast_test_support::fuzz;

use crate::id::SwimId;
use crate::wire::codec;
use crate::wire::frame::Frame;
use crate::wire::packet::Packet;
use crate::{
    Config, Epoch, Identity, Input, Membership, NodeId, Output, Profile, Record, RoleName, Time,
};

/// Runs a decoder, and checks that it allocates no more than the length of its input justifies.
fn measured(bytes: &[u8], read: impl FnOnce()) {
    let used = allocation_counter::measure(read);
    let most = BYTES_FOR_EACH * bytes.len() + BYTES_IN_ANY_CASE;
    assert!(
        used.bytes_max <= most as u64,
        "{} bytes were allocated for {}",
        used.bytes_max,
        bytes.len()
    );
}

#[test]
fn decoders() {
    fuzz(ITERATIONS, INPUT_BYTES_MAX, &|input| {
        measured(input, || drop(Frame::decode(input)));
        measured(input, || drop(Packet::decode(input)));
        measured(input, || drop(codec::parse(input)));
        let own = SwimId(identity(1));
        measured(input, || drop(codec::restore(id(2), own, input)));
        measured(input, || drop(Record::decode(input)));
        if let Some(frame) = Frame::decode(input) {
            let again = frame.encode();
            assert_eq!(Frame::decode(&again), Some(frame));
        }
        if let Some(record) = Record::decode(input) {
            let again = record.encode();
            assert_eq!(Record::decode(&again), Some(record));
        }
    });
}

/// Two nodes; the fuzzer's input decides how the second node's output is corrupted.
#[test]
fn membership() {
    fuzz(ITERATIONS / 8, 1_024, &|input| {
        let mut pair = Pair::new();
        let mut script = input;
        while !script.is_empty() {
            pair.step(&mut script);
        }
        // No input changes the victim's id or roles.
        assert_eq!(pair.victim.record().identity.id, id(1));
        assert!(pair.victim.record().roles.contains_key(&role()));
        assert!(pair.victim.members().count() <= 1 + input.len());
    });
}

struct Pair {
    now: Time,
    victim: Membership,
    peer: Membership,
}

impl Pair {
    fn new() -> Self {
        let mut pair = Pair {
            now: Time::ZERO,
            victim: node(1),
            peer: node(2),
        };
        let taken = pair.victim.take_up(pair.now, role(), 0);
        taken.expect("it holds nothing");
        let up = Input::PeerConnected(identity(2));
        pair.victim.handle(pair.now, up);
        pair.peer
            .handle(pair.now, Input::PeerConnected(identity(1)));
        pair
    }

    /// Advances the time, and delivers what the nodes send meanwhile.
    fn step(&mut self, script: &mut &[u8]) {
        self.now = self.now + Duration::from_millis(u64::from(byte(script)) * 8);
        self.victim.handle(self.now, Input::Timeout);
        self.peer.handle(self.now, Input::Timeout);
        for _ in 0..ROUNDS {
            while let Some(output) = self.victim.poll_output() {
                if let Some(input) = heard(1, output) {
                    self.peer.handle(self.now, input);
                }
            }
            let mut silent = true;
            while let Some(output) = self.peer.poll_output() {
                silent = false;
                match heard(2, output) {
                    Some(Input::Datagram { from, bytes }) => {
                        let bytes = damaged(&bytes, script);
                        self.victim
                            .handle(self.now, Input::Datagram { from, bytes });
                    }
                    Some(Input::Frame { from, bytes }) => {
                        let bytes = damaged(&bytes, script);
                        self.victim.handle(self.now, Input::Frame { from, bytes });
                    }
                    _ => {}
                }
            }
            if silent {
                return;
            }
        }
    }
}

/// The input that an output becomes at the other node.
fn heard(from: u8, output: Output) -> Option<Input> {
    let from = id(from);
    match output {
        Output::Moved { .. } | Output::Refused(..) => unreachable!("no node is restricted"),
        Output::Datagram { bytes, .. } => Some(Input::Datagram { from, bytes }),
        Output::Frame { bytes, .. } => Some(Input::Frame { from, bytes }),
        Output::DialSeed { .. } | Output::Knock { .. } | Output::Event(_) => None,
    }
}

/// Corrupts about every other packet: changes, truncates or extends it.
fn damaged(bytes: &Bytes, script: &mut &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    for _ in 0..byte(script).saturating_sub(127) / 32 {
        let place = usize::from(byte(script)) * bytes.len() / 256;
        match byte(script) % 8 {
            0 => bytes.truncate(place),
            1 => bytes.insert(place, byte(script)),
            2 => bytes.push(byte(script)),
            _ => {
                if let Some(old) = bytes.get_mut(place) {
                    *old = byte(script);
                }
            }
        }
    }
    bytes.into()
}

/// The next byte of a script; 0 at its end.
fn byte(script: &mut &[u8]) -> u8 {
    match script.split_first() {
        Some((&byte, rest)) => {
            *script = rest;
            byte
        }
        None => 0,
    }
}

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

fn role() -> RoleName {
    "r".parse().expect("a role")
}

fn identity(number: u8) -> Identity {
    Identity {
        id: id(number),
        epoch: Epoch(1),
        addr: ([10, 0, 0, number], 7400).into(),
    }
}

fn node(number: u8) -> Membership {
    let config = Config {
        record: Record::new(identity(number)),
        seeds: Vec::new(),
        profile: Profile::Local,
    };
    Membership::new(config, u64::from(number), Time::ZERO)
}

/// The number of inputs that a thorough run tries.
const ITERATIONS: u32 = 2_000;
/// The longest input of a decoder.
const INPUT_BYTES_MAX: usize = 4_096;
/// The most round trips within one step.
const ROUNDS: usize = 20;
/// The most bytes allocated per input byte: the size of a list element in memory over its smallest size on the wire, in a vector that has just doubled.
const BYTES_FOR_EACH: usize = 256;
/// The bytes that may be allocated for any input.
const BYTES_IN_ANY_CASE: usize = 1_024;
