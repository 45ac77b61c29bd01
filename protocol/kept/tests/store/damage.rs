//! A recovery loses only what is damaged, and a log that has lost its end does not pass for whole.

use bytes::Bytes;
use rand::RngExt as _;
use rolecast_kept::simulated::Image;
use rolecast_kept::{Message, Query, Trouble};
use rolecast_queue::Outcome;

use crate::cluster::Cluster;
use crate::script::{PLAIN, consumer, purge_query};
use crate::sweep;

const BYTES_MAX: u64 = 4 << 20;
const BATCH: u64 = 4;
const BATCHES: u64 = 12;

fn payload(position: u64) -> Bytes {
    format!("order-{position:03}").into()
}

/// A single keeper, stopped. Of every batch, a consumer has finished the first two messages, the third is purged, and the last one waits.
fn worked(seed: u64) -> Cluster {
    let mut cluster = Cluster::founded(1, BYTES_MAX, seed);
    let billing = consumer("a", "b");
    cluster.subscribe(&billing);
    for first in (0..BATCHES).map(|batch| 1 + batch * BATCH) {
        let positions = first..first + BATCH;
        let batch = Vec::from_iter(positions.map(|at| Message::new(&PLAIN, &payload(at))));
        cluster.store_all("a", &batch);
        cluster.ask(purge_query("a", first + 2..first + 3));
        // The attempt of the last one never ends.
        let taken = cluster.take_beside(&billing, 3, (first / BATCH) as usize);
        cluster.end_all(&billing, &taken[..2], &Outcome::Done(Bytes::new()));
    }
    cluster.stop(0);
    cluster
}

/// The file and the offset of a text.
fn find(image: &Image, text: &[u8]) -> (String, usize) {
    let found = image.iter().find_map(|(name, file)| {
        let offset = file.windows(text.len()).position(|window| window == text)?;
        Some((name.clone(), offset))
    });
    found.expect("it is on the disk")
}

impl Cluster {
    /// Recovers a single keeper from these files. Returns the positions that its consumer still gets.
    fn waiting_after_recovery(&mut self, image: Image) -> Vec<u64> {
        self.replace_disk(0, image);
        self.run_for(1_000);
        self.states = None;
        self.ask_node(0, Query::Recover { is_dry_run: false });
        let billing = consumer("a", "b");
        self.subscribe(&billing);
        for found in self.read("a") {
            assert_eq!(
                found.message.payload(),
                payload(found.position),
                "it has moved"
            );
        }
        let waiting = self.consumer_of("a").waiting as usize;
        let taken = self.take(&billing, waiting);
        let mut positions = Vec::from_iter(taken.iter().map(|own| own.attempt.position));
        positions.sort_unstable();
        positions
    }
}

fn waiting() -> Vec<u64> {
    (1..=BATCHES).map(|batch| batch * BATCH).collect()
}

#[test]
fn a_bad_byte_in_a_message_costs_only_that_message() {
    for position in [5, 8] {
        let mut cluster = worked(1);
        let mut image = cluster.images().remove(0);
        let (name, offset) = find(&image, &payload(position));
        image.get_mut(&name).unwrap()[offset] ^= 1;
        let mut expected = waiting();
        expected.retain(|other| *other != position);
        assert_eq!(cluster.waiting_after_recovery(image), expected);
    }
}

#[test]
fn a_bad_byte_anywhere_costs_at_most_one_entry_and_moves_no_message() {
    sweep(60, |seed| {
        let mut cluster = worked(seed);
        let mut image = cluster.images().remove(0);
        let (name, _) = find(&image, &payload(1));
        let (_, end) = find(&image, &payload(BATCH * (BATCHES - 1)));
        let offset = cluster.rng.random_range(0..end);
        image.get_mut(&name).unwrap()[offset] ^= cluster.rng.random_range(1..=255);
        let mut got = cluster.waiting_after_recovery(image);
        let mut lost = waiting();
        lost.retain(|position| !got.contains(position));
        got.retain(|position| !waiting().contains(position));
        assert!(lost.len() + got.len() <= 2, "lost {lost:?}, again {got:?}");
    });
}

#[test]
fn a_log_that_has_lost_its_end_is_damaged() {
    for is_killed in [false, true] {
        let mut cluster = worked(1);
        if is_killed {
            cluster.start(0);
            cluster.store("a", b"last");
            cluster.run_for(11_000);
            cluster.kill(0);
        }
        let mut image = cluster.images().remove(0);
        let text = if is_killed {
            "last".into()
        } else {
            payload(30)
        };
        let (name, offset) = find(&image, &text);
        image.get_mut(&name).unwrap()[offset..].fill(0);
        cluster.replace_disk(0, image);
        cluster.run_for(15_000);
        assert_eq!(cluster.troubles(), [Some(Trouble::NeedsRecovery)]);
        cluster.recover();
        assert!(cluster.store("a", b"next") > BATCH * BATCHES + 1);
    }
}

const NAMES: [&str; 4] = ["a-first", "b-second", "c-damaged", "d-fourth"];

/// A single keeper, stopped, whose checkpoint has a message for each of these roles.
fn checkpointed() -> Cluster {
    let mut cluster = Cluster::founded(1, 256 << 10, 1);
    for name in NAMES {
        // The second consumer keeps what the first has finished.
        cluster.subscribe(&consumer(name, "fast"));
        cluster.subscribe(&consumer(name, "slow"));
        cluster.store(name, b"order");
        cluster.finish(&consumer(name, "fast"), 1);
    }
    cluster.churn();
    cluster.stop(0);
    cluster
}

#[test]
fn one_bad_byte_in_a_checkpoint_costs_nothing() {
    let image = checkpointed().images().remove(0);
    let mut recoveries = 0;
    for (file, bytes) in &image {
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"c-damaged")) {
            let mut cluster = Cluster::new(1, 256 << 10, 1);
            let mut image = image.clone();
            image.get_mut(file).unwrap()[at] ^= 1;
            cluster.replace_disk(0, image);
            cluster.run_for(1_000);
            if cluster.troubles() == [Some(Trouble::NeedsRecovery)] {
                recoveries += 1;
                cluster.recover();
            }
            assert_eq!(cluster.payloads("c-damaged"), ["order"]);
            assert_eq!(cluster.consumer_of("c-damaged").waiting, 0);
        }
    }
    assert!(recoveries >= 5, "{recoveries}");
}

#[test]
fn more_damage_to_a_checkpoint_affects_only_the_roles_around_it() {
    let mut cluster = checkpointed();
    let mut image = cluster.images().remove(0);
    // This hits the consumer's pieces in every checkpoint.
    let text = b"c-damaged\x04fast";
    for file in image.values_mut() {
        for at in 0..file.len() {
            if file[at..].starts_with(text) {
                file[at] ^= 1;
            }
        }
    }
    cluster.replace_disk(0, image);
    assert!(cluster.recover().has_gaps);
    for name in NAMES {
        assert_eq!(cluster.payloads(name), ["order"]);
        if name != "c-damaged" {
            assert_eq!(cluster.consumer_of(name).waiting, 0);
        }
    }
}
