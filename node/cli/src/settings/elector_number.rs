//! Which elector a node is to be, and whether another node has its seat.

use std::fmt;
use std::str::FromStr;

use rolecast::{Channel, Node};

use crate::terminal::interrupt::Interrupt;
use crate::terminal::output::Output;

/// A seat and how many there are, as in `2/3`; the library says whether there is such a seat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ElectorNumber {
    pub(crate) seat: u8,
    pub(crate) seats: u8,
}

impl FromStr for ElectorNumber {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('/').or_else(|| text.split_once(" of "));
        let number = |part: &str| part.trim().parse().ok();
        let parsed = parts.and_then(|(seat, seats)| {
            Some(ElectorNumber {
                seat: number(seat)?,
                seats: number(seats)?,
            })
        });
        parsed.ok_or_else(|| EXPECTED.to_owned())
    }
}

impl fmt::Display for ElectorNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.seat, self.seats)
    }
}

/// What is said about a text that is no elector's number.
pub(crate) const EXPECTED: &str =
    "an elector is SEAT/SEATS, such as 2/3 for the second of three, and 1/1 for a single one";

/// What the roles of electors begin with; their seats follow.
pub(crate) const SEAT_ROLES: &str = "rolecast:elector:";

/// Warns as long as the node runs whenever another node has the seat that this one is to have.
pub(crate) fn watch_seat(
    node: &Node,
    number: ElectorNumber,
    interrupt: Interrupt,
    output: &Output,
) {
    let seat = node.channel(format!("{SEAT_ROLES}{}", number.seat));
    let node = node.clone();
    let output = output.clone();
    tokio::spawn(async move {
        let mut interrupt = interrupt;
        tokio::select! {
            biased;
            // A node that leaves does not mind who takes its seat.
            () = interrupt.wait() => {}
            () = warn_of_others(&seat, &node, number, &output) => {}
        }
    });
}

async fn warn_of_others(seat: &Channel, node: &Node, number: ElectorNumber, output: &Output) {
    let Ok(mut changes) = seat.holder_changes() else {
        return;
    };
    let mut last = None;
    while changes.next().await.is_some() {
        let Ok(holders) = seat.holders().await else {
            return;
        };
        // If two have it for a moment, the first one keeps it.
        let Some(holder) = holders.first().filter(|holder| last != Some(**holder)) else {
            continue;
        };
        if *holder == node.id() {
            if last.is_some() {
                output.note(format_args!("this node is elector {number} from here on"));
            }
            warn_of_other_numbers(node, number, output).await;
        } else {
            output.warn(format_args!(
                "the seat of elector {number} is taken by node {holder}: this node votes when that one is gone; stop that one, or start this one with another seat"
            ));
        }
        last = Some(*holder);
    }
}

/// Warns if another elector was told that there are more or fewer of them.
async fn warn_of_other_numbers(node: &Node, number: ElectorNumber, output: &Output) {
    let electors = node.electors().await;
    // One that does not answer says nothing of their number.
    let mut others = electors.iter().filter(|elector| elector.seats != 0);
    if let Some(other) = others.find(|elector| elector.seats != number.seats) {
        let seat = other.seat;
        let seats = other.seats;
        output.warn(format_args!(
            "this node was started as elector {number}, and node {} runs as {seat}/{seats}: correct `--elector`, or change the number of electors with `rolecast electors resize`; it also changes once all are restarted with the same number",
            other.node
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seats_are_read_as_people_write_them() {
        for (text, number) in [
            ("2/3", Some((2, 3))),
            (" 2 / 3 ", Some((2, 3))),
            ("2 of 3", Some((2, 3))),
            // Whether there is such a seat is for the library to say.
            ("0/2", Some((0, 2))),
            ("2", None),
            ("2/", None),
            ("two of three", None),
            ("-1/3", None),
            ("1/300", None),
            ("", None),
        ] {
            let read = text.parse::<ElectorNumber>().ok();
            assert_eq!(read.map(|n| (n.seat, n.seats)), number, "{text:?}");
        }
    }
}
