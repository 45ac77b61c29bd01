//! The text that names a kept job.

use std::fmt;

/// The digits of a ticket's time.
const RADIX: u32 = 36;

/// A ticket such as `resize@17-mxk2c9a1`, or `resize@17` if it has no time.
///
/// A store that is restored from a snapshot gives out positions again. The time tells the jobs at one position apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket<'a> {
    /// The job's queue.
    pub queue: &'a str,
    /// The job's position in its queue.
    pub position: u64,
    /// When the job was stored, by the store's clock. A ticket that was issued before format 4 has no time.
    pub stored_ms: Option<u64>,
}

impl<'a> Ticket<'a> {
    /// `None` if the text is no ticket. The name of the queue is not checked.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let (queue, rest) = text.rsplit_once('@')?;
        let (position, stored_ms) = match rest.split_once('-') {
            Some((position, time)) => (position, Some(u64::from_str_radix(time, RADIX).ok()?)),
            None => (rest, None),
        };
        Some(Ticket {
            queue,
            position: position.parse().ok()?,
            stored_ms,
        })
    }
}

impl fmt::Display for Ticket<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.queue, self.position)?;
        let Some(stored_ms) = self.stored_ms else {
            return Ok(());
        };
        let radix = u64::from(RADIX);
        let places = (0..=stored_ms.checked_ilog(radix).unwrap_or(0)).rev();
        let digits = places.map(|place| (stored_ms / radix.pow(place) % radix) as u32);
        let time = String::from_iter(digits.filter_map(|digit| char::from_digit(digit, RADIX)));
        write!(f, "-{time}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_read_as_it_was_written() {
        for (text, queue, stored_ms) in [
            ("resize@17", "resize", None),
            ("a@b-c@17-0", "a@b-c", Some(0)),
            ("resize@17-10", "resize", Some(36)),
            ("resize@17-3w5e11264sgsf", "resize", Some(u64::MAX)),
        ] {
            let ticket = Ticket {
                queue,
                position: 17,
                stored_ms,
            };
            assert_eq!(Ticket::parse(text), Some(ticket));
            assert_eq!(ticket.to_string(), text);
        }
        for text in [
            "resize",
            "resize@",
            "resize@17-",
            "resize@-1",
            "resize@17-a-b",
        ] {
            assert_eq!(Ticket::parse(text), None, "{text}");
        }
    }
}
