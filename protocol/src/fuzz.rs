//! Fuzz targets: every decoder of this crate, and a whole engine beside a hostile peer.
//!
//! Half of the inputs of a decoder are its own frames, damaged, since bytes drawn blindly seldom come past the first tag.

pub(crate) mod far;
pub(crate) mod mesh;
pub(crate) mod peer;
pub(crate) mod script;
pub(crate) mod watch;

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use rolecast_test_support::fuzz;

use crate::fuzz::mesh::Mesh;
use crate::fuzz::script::Script;
use crate::fuzz::watch::Watch;
use crate::wire::batch::Batch;
use crate::wire::{decode_control, decode_data, encode_control, encode_head};

/// Decodes bytes, and checks that the allocations stay in proportion to their length.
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
fn control_frames() {
    fuzz(ITERATIONS, INPUT_BYTES_MAX, &|input| {
        let damaged = Script::new(input).damaged_control();
        for bytes in [input, &damaged] {
            measured(bytes, || drop(decode_control(bytes)));
            if let Some(control) = decode_control(bytes) {
                let again = encode_control(&control);
                assert_eq!(decode_control(&again), Some(control));
            }
        }
    });
}

#[test]
fn data_frames() {
    fuzz(ITERATIONS, INPUT_BYTES_MAX, &|input| {
        let damaged = Script::new(input).damaged_data();
        for bytes in [Bytes::copy_from_slice(input), damaged] {
            measured(&bytes, || drop(decode_data(&bytes)));
            if let Some((head, body)) = decode_data(&bytes) {
                let again = [&encode_head(&head)[..], &body].concat();
                assert_eq!(decode_data(&again.into()), Some((head, body)));
            }
        }
    });
}

#[test]
fn batches() {
    fuzz(ITERATIONS, INPUT_BYTES_MAX, &|input| {
        let mut script = Script::new(input);
        let count = u32::try_from(script.number()).unwrap_or(u32::MAX);
        let body = script.rest();
        for count in [count, 1, 2, body.len() as u32] {
            let mut parsed = None;
            measured(&body, || parsed = Batch::parse(count, body.clone()));
            if let Some(batch) = parsed {
                assert_eq!(batch.count(), count);
                let bytes: usize = batch.into_messages().map(|m| m.payload.len()).sum();
                assert!(bytes < body.len().max(1));
            }
        }
    });
}

/// An engine with flows, inboxes and calls of its own, honest peers, and one peer that sends frames drawn from the input, in its own name and in that of another member.
#[test]
fn engine() {
    let delivered_of_far = AtomicUsize::new(0);
    let watch = Watch::new();
    fuzz(ITERATIONS / 4, SCRIPT_BYTES_MAX, &|input| {
        watch.begin(input);
        let mut script = Script::new(input);
        let mut mesh = Mesh::new();
        while !script.is_over() {
            mesh.step(&mut script);
        }
        mesh.rest();
        delivered_of_far.fetch_add(mesh.delivered_of_far(), Ordering::Relaxed);
    });
    let delivered_of_far = delivered_of_far.into_inner();
    assert!(
        delivered_of_far > 0,
        "nothing that was relayed was delivered"
    );
}

/// Nested relayed frames would be decoded recursively, and could overflow the stack.
#[test]
fn a_relayed_frame_within_another_is_refused_however_its_tag_is_written() {
    assert!(!Mesh::new().hears_on_after_nesting());
}

/// A route of an unknown incarnation would otherwise supersede every route that the real member opens.
#[test]
fn a_route_of_an_unknown_incarnation_does_not_shut_the_member_out() {
    assert!(Mesh::new().hears_far_after_another_incarnation());
}

/// How many inputs a thorough run tries.
const ITERATIONS: u32 = 2_000;
/// The longest input of a decoder.
const INPUT_BYTES_MAX: usize = 4_096;
/// Some hundred frames.
const SCRIPT_BYTES_MAX: usize = 4_096;
/// The most that is allocated for each byte: a destination's entry in memory over the shortest one on the wire, and a list that has just doubled.
const BYTES_FOR_EACH: usize = 256;
/// The allocation that is allowed regardless of the input's length.
const BYTES_IN_ANY_CASE: usize = 1_024;
