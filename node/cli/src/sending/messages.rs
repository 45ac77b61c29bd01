//! The messages that a command sends: one argument, or the lines of the standard input.

use std::ops::RangeInclusive;

use rolecast::{Bytes, Headers, Limits, NotSent, RoleName, SendError};

use crate::terminal::failure::Failure;
use crate::terminal::human;
use crate::terminal::interrupt::Interrupt;
use crate::terminal::lines::Lines;

/// What is to be sent to a role.
pub(crate) struct Messages {
    source: Source,
    role: RoleName,
    headers: Headers,
    taken: u64,
    interrupt: Interrupt,
    /// An interrupt ended them before their end.
    cut_short: bool,
}

enum Source {
    One(Option<Bytes>),
    Lines(Lines),
}

impl Messages {
    /// The one message, or the lines of the standard input up to an interrupt.
    pub(crate) fn new(
        one: Option<String>,
        role: RoleName,
        headers: Headers,
        interrupt: Interrupt,
    ) -> Self {
        let bytes_max = Limits::default().payload_bytes_max;
        Messages::within(one.map(Bytes::from), bytes_max, role, headers, interrupt)
    }

    /// As [`Messages::new`]; the input fails at the first line of more than `bytes_max`.
    pub(crate) fn within(
        one: Option<Bytes>,
        bytes_max: usize,
        role: RoleName,
        headers: Headers,
        interrupt: Interrupt,
    ) -> Self {
        let source = match one {
            Some(message) => Source::One(Some(message)),
            None => Source::Lines(Lines::of_stdin(bytes_max)),
        };
        Messages {
            source,
            role,
            headers,
            taken: 0,
            interrupt,
            cut_short: false,
        }
    }

    /// Whether they are the lines of the standard input, however many there are.
    pub(crate) fn are_lines(&self) -> bool {
        matches!(self.source, Source::Lines(_))
    }

    /// Whether there might have been more.
    pub(crate) fn are_interrupted(&self) -> bool {
        self.cut_short
    }

    /// What ends them early.
    pub(crate) fn interrupt(&self) -> Interrupt {
        self.interrupt.clone()
    }

    /// The role that they go to.
    pub(crate) fn role(&self) -> &RoleName {
        &self.role
    }

    /// The headers that each of them has.
    pub(crate) fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The next message; `None` after the last.
    ///
    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let next = match &mut self.source {
            Source::One(message) if self.interrupt.is_asked() => {
                self.cut_short |= message.take().is_some();
                None
            }
            Source::One(message) => message.take(),
            Source::Lines(lines) => tokio::select! {
                biased;
                () = self.interrupt.wait() => {
                    self.cut_short = true;
                    None
                }
                line = lines.next() => line?,
            },
        };
        self.taken += u64::from(next.is_some());
        Ok(next)
    }

    /// Says why the message that was taken last was not sent.
    pub(crate) fn failure(&self, error: &SendError) -> Failure {
        self.failure_of(self.taken, send_problem(&self.role, error))
    }

    /// Explains why the first of these messages failed, and how many of those in flight with it were a `success`.
    pub(crate) fn failure_among(
        &self,
        numbers: RangeInclusive<u64>,
        sentence: String,
        taken: u64,
        success: &str,
    ) -> Failure {
        let (first, last) = numbers.into_inner();
        let later = taken.saturating_sub(first - 1);
        let failure = self.failure_of(first, sentence);
        if last == first {
            return failure;
        }
        Failure::failed(format!(
            "{failure}; lines {} to {} were in flight too, and {} of them were {success}",
            human::count(first + 1),
            human::count(last),
            human::count(later)
        ))
    }

    /// Says why a message was not sent; the first one has number 1.
    fn failure_of(&self, number: u64, sentence: String) -> Failure {
        Failure::failed(match self.source {
            Source::One(_) => sentence,
            Source::Lines(_) => format!("line {}: {sentence}", human::count(number)),
        })
    }
}

/// Says in one sentence why something was not sent or answered, and what to do.
pub(crate) fn send_problem(role: &RoleName, error: &SendError) -> String {
    match error {
        SendError::NotSent(NotSent::NoHolder { .. }) => format!(
            "not sent: no node holds the role {role} any more; `rolecast members` shows who is there"
        ),
        SendError::NotSent(NotSent::TimedOut) => format!(
            "not sent: a holder of {role} is too slow, and there was no room in time; raise --timeout or have the holder read faster"
        ),
        SendError::NotSent(NotSent::TooLarge { bytes, max }) => {
            // What may be replaced by a later message has to travel in one piece.
            let instead = if *max < Limits::default().payload_bytes_max {
                "send it without --keep-last"
            } else {
                "send it in parts"
            };
            format!(
                "not sent: the message has {} bytes, and {} is the most that one can have; {instead}",
                human::count(*bytes as u64),
                human::count(*max as u64)
            )
        }
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_long_can_be_sent_otherwise() {
        let role = RoleName::new("readings").unwrap();
        for (max, instead) in [(65_536, "without --keep-last"), (16 << 20, "in parts")] {
            let bytes = max + 1;
            let problem = send_problem(&role, &NotSent::TooLarge { bytes, max }.into());
            assert!(problem.ends_with(instead), "{problem}");
        }
    }
}
