//! Sorts a backlog into one line for each [`Subject`], and chooses the frames that overtake it.
//!
//! A line has the frames that the peer has acknowledged neither in the session nor in a round.
//! It is *short* if it has at most half the bytes of the average line, and the shortest lines go first.
//! So the role that has caused the backlog is not copied, and neither is a backlog that many roles have caused equally.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rolecast_membership::RoleName;

use crate::link::backlog::subject::{Class, Classifier, Overtakes, Subject};
use crate::link::stream::Stream;
use crate::wire::{FlowKey, ROUND_BYTES_MAX, ROUND_COPIES_MAX};

/// The unacknowledged frames of a data stream, by subject.
#[derive(Debug, Default)]
pub(super) struct Lines {
    classifier: Classifier,
    /// The number of the last frame that was classified.
    classified: u64,
    frames: BTreeMap<u64, Frame>,
    /// None of the lines is empty.
    by_subject: BTreeMap<Subject, Line>,
    by_bytes: BTreeSet<(usize, Subject)>,
    /// The bytes in all lines.
    waiting_bytes: usize,
    /// The cost of the frames that have left their lines in a round, and whose originals are unacknowledged.
    ahead_bytes: usize,
    /// The frames of the round that the peer has not acknowledged, in ascending order.
    round: Vec<u64>,
}

#[derive(Debug)]
struct Frame {
    class: Class,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Line {
    numbers: VecDeque<u64>,
    bytes: usize,
}

/// A round that is being filled.
struct Choice {
    copies: Vec<(u64, Vec<u8>)>,
    room_bytes: usize,
    /// The first frame with [`Subject::Everything`] that stays behind.
    barrier: u64,
    /// The first frame with [`Subject::Flows`].
    first_report: u64,
}

impl Lines {
    /// Drops the acknowledged frames and adds further ones. Returns `false` if frames are left for the next call.
    pub(super) fn follow(
        &mut self,
        stream: &Stream,
        role_of: &dyn Fn(FlowKey) -> Option<RoleName>,
    ) -> bool {
        while let Some((&number, _)) = self.frames.first_key_value()
            && number <= stream.arrived()
        {
            let was_waiting = self.leave_line(number);
            let frame = self.frames.remove(&number).expect("it was just found");
            self.classifier.forget(number, &frame.class);
            if !was_waiting {
                self.ahead_bytes -= frame.cost_bytes();
            }
        }
        let mut entries = 0;
        for (number, frame) in stream.frames_after(self.classified) {
            if entries >= STEP_ENTRIES_MAX {
                return false;
            }
            self.classified = number;
            let class = self.classifier.classify(number, frame, role_of);
            entries += class.as_ref().map_or(1, Class::entries);
            if let Some(class) = class {
                let bytes = frame.len_bytes();
                self.enter_line(number, Frame { class, bytes });
            }
        }
        true
    }

    /// Whether the peer may still lack a frame of the last round.
    pub(super) fn has_open_round(&self, stream: &Stream) -> bool {
        self.round
            .last()
            .is_some_and(|&last| last > stream.arrived())
    }

    /// Chooses the frames of a round, in place of any open round. Returns their numbers and copies, in ascending order.
    pub(super) fn begin_round(&mut self, stream: &mut Stream) -> Vec<(u64, Vec<u8>)> {
        let reports = self.by_subject.get(&Subject::Flows);
        let mut choice = Choice {
            copies: Vec::new(),
            room_bytes: ROUND_BYTES_MAX.min(AHEAD_BYTES_MAX.saturating_sub(self.ahead_bytes)),
            barrier: u64::MAX,
            first_report: reports.map_or(u64::MAX, |line| line.numbers[0]),
        };
        if let Some(left) = self.copy_line(&Subject::Everything, stream, &mut choice) {
            choice.barrier = left;
        }
        let average = self.waiting_bytes / self.by_subject.len().max(1);
        let short_bytes = (average / 2).min(SHORT_BYTES_MAX);
        let shortest = self.by_bytes.iter().take(STEP_ENTRIES_MAX);
        for (_, subject) in shortest.take_while(|(bytes, _)| *bytes <= short_bytes) {
            if *subject != Subject::Everything {
                self.copy_line(subject, stream, &mut choice);
            }
        }
        choice.copies.sort_unstable_by_key(|(number, _)| *number);
        self.round = choice.copies.iter().map(|(number, _)| *number).collect();
        choice.copies
    }

    /// Records that the peer has all frames of the round.
    pub(super) fn end_round(&mut self) {
        for number in std::mem::take(&mut self.round) {
            if self.leave_line(number) {
                self.ahead_bytes += self.frames[&number].cost_bytes();
            }
        }
    }

    /// Copies the front of a line as far as possible, and returns the first frame that stays behind.
    fn copy_line(
        &self,
        subject: &Subject,
        stream: &mut Stream,
        choice: &mut Choice,
    ) -> Option<u64> {
        for &number in &self.by_subject.get(subject)?.numbers {
            let frame = &self.frames[&number];
            if choice.admits(number, frame)
                && let Some(copy) = stream.copy(number)
            {
                choice.room_bytes -= frame.bytes;
                choice.copies.push((number, copy));
            } else {
                return Some(number);
            }
        }
        None
    }

    fn enter_line(&mut self, number: u64, frame: Frame) {
        let subject = &frame.class.subject;
        let line = self.by_subject.entry(subject.clone()).or_default();
        self.by_bytes.remove(&(line.bytes, subject.clone()));
        line.numbers.push_back(number);
        line.bytes += frame.bytes;
        self.by_bytes.insert((line.bytes, subject.clone()));
        self.waiting_bytes += frame.bytes;
        self.frames.insert(number, frame);
    }

    /// Takes a frame from the front of its line. Returns `false` if it has left the line before.
    fn leave_line(&mut self, number: u64) -> bool {
        let Some(frame) = self.frames.get(&number) else {
            return false;
        };
        let subject = &frame.class.subject;
        let line = self.by_subject.get_mut(subject);
        let Some(line) = line.filter(|line| line.numbers[0] == number) else {
            return false;
        };
        self.by_bytes.remove(&(line.bytes, subject.clone()));
        line.numbers.pop_front();
        line.bytes -= frame.bytes;
        self.waiting_bytes -= frame.bytes;
        if line.numbers.is_empty() {
            self.by_subject.remove(subject);
        } else {
            self.by_bytes.insert((line.bytes, subject.clone()));
        }
        true
    }
}

impl Frame {
    fn cost_bytes(&self) -> usize {
        self.bytes.max(FRAME_COST_BYTES_MIN)
    }
}

impl Choice {
    fn admits(&self, number: u64, frame: &Frame) -> bool {
        let may_overtake = match frame.class.overtakes {
            Overtakes::All => number < self.barrier,
            Overtakes::AllButReports => number < self.barrier.min(self.first_report),
            Overtakes::Nothing => false,
        };
        may_overtake && frame.bytes <= self.room_bytes && self.copies.len() < ROUND_COPIES_MAX
    }
}

/// A line that needs more than four rounds is a backlog itself.
const SHORT_BYTES_MAX: usize = 4 * ROUND_BYTES_MAX;
/// The originals of copied frames add to the backlog, by at most half of a flow's default window.
const AHEAD_BYTES_MAX: usize = 2 << 20;
/// So about 16,384 frames can be ahead, which leaves room for urgent frames in the receiver's table.
const FRAME_COST_BYTES_MIN: usize = 128;
/// The most frames, calls or lines that one review looks at; a guess at a millisecond of work.
const STEP_ENTRIES_MAX: usize = 2_048;

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;

    use super::*;
    use crate::api::headers::Headers;
    use crate::api::{FlowId, Refusal};
    use crate::link::stream::{Cargo, OutFrame};
    use crate::wire::strategies::id;
    use crate::wire::terms::CallTerms;
    use crate::wire::{DataHead, WireAnswer, encode_head};

    const LONG: usize = 1 << 20;

    fn call(call: u64, role: &str) -> DataHead {
        DataHead::Call {
            call,
            role: role.parse().expect("a role"),
            wants_reply: true,
            headers: Headers::new(),
            terms: CallTerms::default(),
        }
    }

    fn answer(call: u64, answer: WireAnswer) -> DataHead {
        DataHead::Answer {
            call,
            answer,
            headers: Headers::new(),
        }
    }

    /// A batch to the role `news`.
    fn batch() -> DataHead {
        DataHead::Batch {
            key: FlowKey {
                origin: id(1),
                epoch: Epoch(1),
                flow: FlowId(1),
            },
            version: 1,
            first: 1,
            count: 1,
            stability: 0,
            deps: Vec::new(),
            headers: String::new(),
            terms: None,
        }
    }

    /// Queues frames with bodies of these lengths, and checks which of them overtake, counted from 0. It fills and empties the lines twice.
    #[track_caller]
    fn check(frames: &[(DataHead, usize)], expected: &[u64]) {
        let role_of = |_| "news".parse().ok();
        let mut stream = Stream::new();
        let mut lines = Lines::default();
        for _ in 0..2 {
            let first = stream.last_number() + 1;
            for (head, bytes) in frames {
                stream.push(OutFrame {
                    head: encode_head(head),
                    body: vec![0; *bytes].into(),
                    cargo: Cargo::Plain,
                });
            }
            assert!(lines.follow(&stream, &role_of));
            let mut copied = Vec::new();
            while !lines.begin_round(&mut stream).is_empty() {
                assert!(!stream.withdraw(lines.round[0]), "a copy counts as sent");
                copied.extend(lines.round.iter().map(|number| number - first));
                lines.end_round();
            }
            assert_eq!(copied, expected);
            while stream.next_frame().is_some() {}
            stream.acknowledge(stream.last_number());
            assert!(lines.follow(&stream, &role_of));
            let empty = Lines {
                classified: lines.classified,
                ..Lines::default()
            };
            assert_eq!(format!("{lines:?}"), format!("{empty:?}"));
        }
    }

    #[test]
    fn a_frame_overtakes_only_other_roles() {
        check(
            &[(batch(), LONG), (call(1, "news"), 0), (call(2, "b"), 0)],
            &[2],
        );
        let cancel = |call| (DataHead::Cancel { call }, 0);
        check(
            &[(call(2, "a"), LONG), cancel(2), cancel(1), (batch(), 0)],
            &[2, 3],
        );
    }

    #[test]
    fn the_shortest_line_goes_first_and_equal_lines_stay() {
        let even = [(call(1, "a"), 30_000), (call(2, "b"), 20_000)];
        check(&even, &[]);
        check(&[&[(batch(), LONG)], &even[..]].concat(), &[2, 1]);
    }

    #[test]
    fn no_frame_overtakes_a_change_of_the_record() {
        let changes = |bytes| (DataHead::Changes { is_awaited: false }, bytes);
        check(&[(batch(), LONG), changes(9), (call(1, "a"), 0)], &[1, 2]);
        check(&[(batch(), LONG), changes(40_000), (call(1, "a"), 0)], &[]);
    }

    #[test]
    fn only_calls_overtake_a_report_on_flows() {
        let report = DataHead::PassedOver {
            role: None,
            ago_ms: 1,
            is_evicted: false,
        };
        check(
            &[
                (call(1, "a"), LONG),
                (report, 0),
                (batch(), 0),
                (call(2, "b"), 0),
            ],
            &[3],
        );
    }

    #[test]
    fn only_whole_replies_overtake_other_answers() {
        let part = DataHead::PartialAnswer {
            call: 1,
            answer: WireAnswer::Reply,
            headers: Headers::new(),
        };
        let frames = [
            (part, LONG),
            (answer(1, WireAnswer::Reply), 0),
            (answer(2, WireAnswer::Refused(Refusal::NotHolder)), 0),
            (answer(3, WireAnswer::Taken), 0),
            (answer(4, WireAnswer::Reply), 0),
        ];
        check(&frames, &[4]);
    }

    #[test]
    fn the_copies_that_are_ahead_are_bounded() {
        let mut frames = vec![(batch(), 8 * LONG)];
        frames.extend((0..80).map(|call| (answer(call, WireAnswer::Reply), 30_000)));
        check(&frames, &Vec::from_iter(1..=69));
    }
}
