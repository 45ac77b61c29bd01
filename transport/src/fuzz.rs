//! The fuzz target of the deframer.

use bytes::Bytes;
use rolecast_test_support::fuzz;

use crate::frames::{Deframer, PREFIX};

/// The first byte of an input sets the size of the chunks, and the second how often a length is valid.
#[test]
fn frames() {
    fuzz(ITERATIONS, INPUT_BYTES_MAX, &|input| {
        let [cut, tame, stream @ ..] = input else {
            return;
        };
        let mut stream = stream.to_vec();
        for place in (0..stream.len()).step_by(PREFIX + usize::from(tame % 32)) {
            // The upper bytes of a length.
            for byte in stream.iter_mut().skip(place + 1).take(PREFIX - 1) {
                *byte = 0;
            }
        }
        let mut given = 0;
        let mut taken = 0;
        let mut deframer = Deframer::new(FRAME_BYTES_MAX);
        for chunk in stream.chunks(1 + usize::from(*cut)) {
            given += chunk.len();
            let pushed = deframer.push(Bytes::copy_from_slice(chunk), |frame| {
                assert!(frame.len() <= FRAME_BYTES_MAX);
                taken += PREFIX + frame.len();
            });
            if pushed.is_err() {
                return;
            }
        }
        assert!(taken <= given && given - taken < PREFIX + FRAME_BYTES_MAX);
        assert_eq!(deframer.is_between_frames(), given == taken);
    });
}

const FRAME_BYTES_MAX: usize = 200;
/// The number of inputs that a thorough run tries.
const ITERATIONS: u32 = 2_000;
/// The longest input of a decoder.
const INPUT_BYTES_MAX: usize = 4_096;
