//! Whatever a peer sends, an elector and a client neither panic nor stop working.

use rand::rngs::ChaCha8Rng;
use rand::{RngExt as _, SeedableRng as _};
use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_quorum::{
    Answer, BatchBuilder, Claimant, Directory, DirectoryId, Elector, Lease, Mail, Memory, Output,
    Pace, QueryId, Receiver, Request, Setup,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

const SEATS: u8 = 3;

/// The same value with some bytes changed, if that is one too.
fn spoil<T: Serialize + DeserializeOwned>(rng: &mut ChaCha8Rng, value: &T) -> Option<T> {
    let mut bytes = postcard::to_stdvec(value).expect("it can be written");
    for _ in 0..rng.random_range(1..4) {
        let place = rng.random_range(0..bytes.len());
        bytes[place] = match rng.random_range(0..3) {
            0 => 0xff,
            1 => rng.random(),
            _ => bytes[place].wrapping_add(1),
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
            let mut setup = Setup::new(seat, SEATS, 1, seed + u64::from(seat));
            setup.directory = seed.is_multiple_of(2).then(|| Directory {
                id: DirectoryId::from_random(u64::from(seat)),
                stored: Memory::default(),
            });
            Elector::new(now, setup)
        };
        let mut mesh = Mesh {
            rng: ChaCha8Rng::seed_from_u64(seed),
            now,
            electors: (1..=SEATS).map(elector).collect(),
            claimant: Claimant::new(node, Lease::MIN, Pace::NEAR),
            receiver: Receiver::new(node, 1_000, Pace::NEAR),
            spoilt: 0,
        };
        mesh.claimant.set_seats(now, &[1, 2, 3]);
        mesh.receiver.set_seats(now, &[1, 2, 3]);
        let name = |text| RoleName::new(text).expect("it is a name");
        mesh.receiver.begin(now, name("ledger"), 3, now);
        mesh.claimant.claim(now, name("master"));
        mesh
    }

    /// One beat, in which each thing that is said is also said wrongly now and then.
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
        let asks = std::iter::from_fn(|| self.claimant.poll_ask()).map(|ask| (0, ask));
        let mut asks: Vec<_> = asks.collect();
        asks.extend(std::iter::from_fn(|| self.receiver.poll_ask()).map(|ask| (1, ask)));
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
        let mut mails: Vec<(u8, Mail)> = Vec::new();
        let mut answers: Vec<(u64, Answer)> = Vec::new();
        for elector in &mut self.electors {
            elector.handle_timeout(now);
            while let Some(output) = elector.poll_output() {
                match output {
                    Output::Send(seat, mail) => mails.push((seat, mail)),
                    Output::Answer(QueryId(id), answer) => answers.push((id, answer)),
                    Output::Forward(id, ..) => elector.handle_forwarded(id, None),
                    Output::Store(_) => elector.handle_stored(now),
                    Output::Rival(_) => {}
                }
            }
        }
        for (seat, mail) in mails {
            let Some(elector) = self.electors.get_mut(usize::from(seat) - 1) else {
                continue;
            };
            if self.rng.random_range(0..20) == 0
                && let Some(mail) = spoil(&mut self.rng, &mail)
            {
                elector.handle_mail(now, mail);
                self.spoilt += 1;
            }
            elector.handle_mail(now, mail);
        }
        for (id, answer) in answers {
            let spoilt = spoil(&mut self.rng, &answer);
            let spoilt = spoilt.filter(|_| self.rng.random_range(0..10) == 0);
            for answer in spoilt.into_iter().chain([answer]) {
                match id % 2 {
                    0 => self.claimant.handle_answer(now, id / 2, Some(answer)),
                    _ => self.receiver.handle_answer(now, id / 2, Some(answer)),
                }
            }
        }
        while self.claimant.poll_change().is_some() {}
        while self.receiver.poll_receipt().is_some() {}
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
    println!("{spoilt} things were said wrongly");
    assert!(spoilt > 10_000);
}
