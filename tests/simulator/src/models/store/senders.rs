//! Senders: each has one batch in flight, and repeats it after an unknown outcome.

use rolecast_kept::simulated::cluster::{PLAIN, role};
use rolecast_kept::{
    BYTES_MIN, BatchBuilder, JobOptions, Kind, Message, PAYLOAD_BYTES_MAX, Properties, Query,
    Reply, StoreOptions, Stored,
};
use rolecast_protocol::Headers;

use super::ledger::{JOBS, ROLES, STEADY};
use super::{Asked, Timer, World};

const TIMEOUT_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct Sender {
    number: u64,
    batch: Option<Batch>,
    /// Only the last timer counts.
    round: u64,
}

struct Batch {
    query: Query,
    /// The ledger's numbers for its messages.
    serials: Vec<usize>,
    /// The transmissions that were not answered with a refusal.
    unrefused: u32,
}

impl World {
    pub(super) fn send(&mut self, sender: usize, round: u64) {
        if self.is_draining || round != self.senders[sender].round {
            return;
        }
        self.send_after(sender, TIMEOUT_MS);
        if self.subscribed < STEADY {
            return;
        }
        let mut batch = match self.senders[sender].batch.take() {
            // A sender may give up without knowing the outcome.
            Some(batch) if self.below(10) > 0 => batch,
            _ => self.new_batch(sender),
        };
        if batch.unrefused > 0 {
            self.count("repeated batches");
        }
        batch.unrefused += 1;
        let id = self.transmit(batch.query.clone());
        let number = self.senders[sender].number;
        self.asked.insert(id, Asked::Batch { sender, number });
        self.senders[sender].batch = Some(batch);
    }

    pub(super) fn on_batch_reply(&mut self, sender: usize, number: u64, reply: Option<Reply>) {
        let own = &mut self.senders[sender];
        let is_current = own.number == number;
        let Some(mut batch) = own.batch.take_if(|_| is_current) else {
            return;
        };
        let pause_ms = self.below(300);
        self.send_after(sender, pause_ms);
        match reply {
            Some(Reply::Stored(outcomes, _)) => return self.on_stored(&batch.serials, outcomes),
            Some(Reply::Full | Reply::FullWithRepeats(..)) => {
                self.count("full");
                batch.unrefused -= 1;
            }
            Some(Reply::Elsewhere(_) | Reply::Unavailable(_)) => batch.unrefused -= 1,
            Some(Reply::Unknown) | None => {}
            Some(other) => panic!("a batch has the reply {other:?}"),
        }
        if batch.unrefused == 0 && self.below(3) == 0 {
            batch
                .serials
                .iter()
                .for_each(|serial| self.ledger.on_not_stored(*serial));
        } else {
            self.senders[sender].batch = Some(batch);
        }
    }

    fn on_stored(&mut self, serials: &[usize], outcomes: Vec<Stored>) {
        self.count("confirmed batches");
        let mut serials = serials.iter().copied();
        let now_ms = self.cluster.now_ms;
        let mut next = || {
            serials
                .next()
                .expect("there are more outcomes than messages")
        };
        for outcome in outcomes {
            match outcome {
                Stored::At(all) => all.for_each(|at| self.ledger.on_confirmed(next(), at, now_ms)),
                Stored::Duplicate(position) => {
                    self.count("duplicates");
                    self.ledger.on_duplicate(next(), position);
                }
                Stored::Evicting(_) => panic!("far fewer ids are sent than the store holds"),
                Stored::Refused(limit) => panic!("{limit}"),
            }
        }
        assert_eq!(serials.next(), None, "a message has no outcome");
    }

    fn send_after(&mut self, sender: usize, ms: u64) {
        self.senders[sender].round += 1;
        let round = self.senders[sender].round;
        self.after(ms, Timer::Send { sender, round });
    }

    fn new_batch(&mut self, sender: usize) -> Batch {
        let mut builder = BatchBuilder::default();
        let mut serials = Vec::new();
        let mut bytes = 0;
        for _ in 0..=self.below(6) {
            let name = ROLES[self.below(ROLES.len() as u64) as usize];
            let message = self.new_message(name);
            builder.push(&role(name), &message);
            bytes += message.as_bytes().len();
            serials.push(
                self.ledger
                    .on_sent(sender, name, message, self.cluster.now_ms),
            );
            if bytes >= BatchBuilder::BYTES_MAX {
                break;
            }
        }
        self.senders[sender].number += 1;
        let query = Query::Store {
            sender: sender as u64,
            number: self.senders[sender].number,
            batch: builder.finish(),
            options: StoreOptions::default(),
        };
        Batch {
            query,
            serials,
            unrefused: 0,
        }
    }

    fn new_message(&mut self, role: &str) -> Message {
        let mut headers = Headers::new();
        let region = ["eu", "us"][self.below(2) as usize];
        headers.insert("region", region).expect("it is valid");
        let mut name = |one_in, of| match self.below(one_in) {
            0 => self.below(of).to_string(),
            _ => String::new(),
        };
        let id = name(5, 20);
        let key = name(6, 4);
        let mut properties = Properties {
            id: &id,
            key: &key,
            headers: headers.encoded(),
            ..PLAIN
        };
        if role == JOBS {
            properties.kind = Kind::Job(JobOptions::default());
        } else if self.below(8) == 0 {
            properties.kind = Kind::History;
        }
        if self.below(4) == 0 {
            properties.ttl_ms = self.below(20_000);
        }
        if self.below(8) == 0 {
            properties.delay_ms = self.below(10_000);
        }
        let bytes = if self.cluster.bytes_max >= BYTES_MIN && self.below(60) == 0 {
            PAYLOAD_BYTES_MAX
        } else {
            8 + self.below(2 * self.payload_bytes as u64) as usize
        };
        Message::new(&properties, &self.ledger.next_payload(bytes))
    }
}
