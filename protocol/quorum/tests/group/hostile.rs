//! Whatever a peer sends, an elector and a client neither panic nor stop working.

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_quorum::{
    BatchBuilder, Claimant, Directory, DirectoryId, DurableState, Elector, ElectorConfig,
    LeaseLength, Output, PeerMessage, QueryId, QueryReply, Receiver, Request, Timing,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

const SEATS: u8 = 3;

/// Changes a few bytes of a value's encoding, and decodes the result if it is valid.
fn spoil<T: Serialize + DeserializeOwned>(rng: &mut ChaCha8Rng, value: &T) -> Option<T> {
    let mut bytes = postcard::to_vec(value).expect("it can be written");
    for _ in 0..rng.random_range(1..4) {
        let index = rng.random_range(0..bytes.len());
        bytes[index] = match rng.random_range(0..3) {
            0 => 0xff,
            1 => rng.random(),
            _ => bytes[index].wrapping_add(1),
        };
    }
    postcard::from_bytes(&bytes).ok()
}

struct Mesh {
    rng: ChaCha8Rng,
    now: Time,
    electors: Vec<Elector>,
    claimant: Claimant,
    receiver: Receiver,
    spoilt: u64,
}

impl Mesh {
    fn new(seed: u64) -> Self {
        let node = NodeId::from_bytes([1; 32]);
        let now = Time::from_micros(1_000);
        let elector = |seat: u8| {
            let mut config = ElectorConfig::new(seat, SEATS, 1, seed + u64::from(seat));
            config.directory = Some(Directory {
                id: DirectoryId::from_random(u64::from(seat)),
                stored: DurableState::default(),
            });
            Elector::new(now, config)
        };
        let mut mesh = Mesh {
            rng: ChaCha8Rng::seed_from_u64(seed),
            now,
            electors: (1..=SEATS).map(elector).collect(),
            claimant: Claimant::new(node, LeaseLength::MIN, Timing::NEAR),
            receiver: Receiver::new(node, 1_000, Timing::NEAR),
            spoilt: 0,
        };
        mesh.claimant.set_seats(now, &[1, 2, 3]);
        mesh.receiver.set_seats(now, &[1, 2, 3]);
        let name = |text| RoleName::new(text).expect("it is a name");
        mesh.receiver.begin(now, name("ledger"), 3, now);
        mesh.claimant.claim(now, name("master"));
        mesh
    }

    /// One step, in which some messages are also delivered corrupted.
    fn step(&mut self) {
        self.now = self.now + std::time::Duration::from_millis(10);
        let now = self.now;
        self.claimant.handle_timeout(now);
        self.receiver.handle_timeout(now);
        let mut batch = BatchBuilder::default();
        batch.push(b"a message");
        let ledger = RoleName::new("ledger").expect("it is a name");
        if self.rng.random_range(0..4) == 0 {
            self.claimant.append(now, ledger, batch.finish(Epoch(1)));
        }
        let asks = std::iter::from_fn(|| self.claimant.poll_query()).map(|ask| (0, ask));
        let mut asks: Vec<_> = asks.collect();
        asks.extend(std::iter::from_fn(|| self.receiver.poll_query()).map(|ask| (1, ask)));
        for (part, ask) in asks {
            let Some(elector) = self.electors.get_mut(usize::from(ask.seat).wrapping_sub(1)) else {
                continue;
            };
            if let Some(query) = spoil::<Request>(&mut self.rng, &ask.request) {
                elector.handle_query(now, QueryId(u64::MAX - self.spoilt), query);
                self.spoilt += 1;
            }
            elector.handle_query(now, QueryId(ask.id * 2 + part), ask.request);
        }
        let mut messages: Vec<(u8, PeerMessage)> = Vec::new();
        let mut replies: Vec<(u64, QueryReply)> = Vec::new();
        for elector in &mut self.electors {
            elector.handle_timeout(now);
            while let Some(output) = elector.poll_output() {
                match output {
                    Output::Send(seat, message) => messages.push((seat, message)),
                    Output::Reply(QueryId(id), reply) => replies.push((id, reply)),
                    Output::Forward(id, ..) => elector.handle_forwarded(id, None),
                    Output::Store(_) => elector.handle_stored(now),
                    Output::Rival(_) => {}
                }
            }
        }
        for (seat, message) in messages {
            let Some(elector) = self.electors.get_mut(usize::from(seat) - 1) else {
                continue;
            };
            if self.rng.random_range(0..20) == 0
                && let Some(message) = spoil(&mut self.rng, &message)
            {
                elector.handle_message(now, message);
                self.spoilt += 1;
            }
            elector.handle_message(now, message);
        }
        for (id, reply) in replies {
            let spoilt = spoil(&mut self.rng, &reply);
            let spoilt = spoilt.filter(|_| self.rng.random_range(0..10) == 0);
            for reply in spoilt.into_iter().chain([reply]) {
                match id % 2 {
                    0 => self.claimant.handle_reply(now, id / 2, Some(reply)),
                    _ => self.receiver.handle_reply(now, id / 2, Some(reply)),
                }
            }
        }
        while self.claimant.poll_event().is_some() {}
        while self.receiver.poll_delivery().is_some() {}
    }
}

#[test]
fn nothing_that_a_peer_sends_causes_a_panic() {
    let mut spoilt = 0;
    for seed in 0..40 {
        let mut mesh = Mesh::new(seed);
        (0..1_000).for_each(|_| mesh.step());
        spoilt += mesh.spoilt;
    }
    println!("{spoilt} messages were corrupted");
    assert!(spoilt > 10_000);
}
