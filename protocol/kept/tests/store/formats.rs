//! What keepers read from disks and from each other.
//!
//! `testdata/store-N` is the directory of a keeper with the format version N. Its files are never written again.

use std::fmt::Display;
use std::fs;
use std::path::Path;

use rand::RngExt as _;
use rolecast_kept::simulated::Image;
use rolecast_kept::simulated::cluster::Tapped;
use rolecast_kept::{
    Envelope, Keeper, Limit, Message, OpenError, Outcome, Properties, Query, Reply, Stored,
};
use rolecast_protocol::Headers;

use crate::cluster::{Cluster, Input};
use crate::script::{
    PLAIN, consumer, freeing_query, replace_query, role, store_query, stored_reply,
};
use crate::sweep;

const BYTES_MAX: u64 = 256 << 10;

fn stored(version: impl Display) -> Image {
    image_in(&format!("store-{version}"))
}

/// The files of a folder in `testdata`.
pub(crate) fn image_in(folder: &str) -> Image {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("testdata")
        .join(folder);
    let files = fs::read_dir(folder).unwrap().map(Result::unwrap);
    let read = |file: fs::DirEntry| {
        (
            file.file_name().into_string().unwrap(),
            fs::read(file.path()).unwrap(),
        )
    };
    files.map(read).collect()
}

#[test]
fn a_store_of_version_1_opens_whole() {
    let mut cluster = Cluster::new(1, BYTES_MAX, 1);
    cluster.run_for(60_000);
    cluster.replace_disk(0, stored(1));
    // The same was done before the last checkpoint and after it.
    for name in ["checkpointed", "logged"] {
        let all = cluster.read(name);
        let positions = Vec::from_iter(all.iter().map(|found| found.position));
        assert_eq!(positions, [1, 2, 4, 5]);
        assert_eq!(
            cluster.payloads(name),
            ["keyed", "rejected", "delayed", "waiting"]
        );
        assert_eq!(all[0].message.headers().get("region"), Some("eu"));
        let Reply::Messages(last) = cluster.ask(Query::Last(role(name), "shoes".into())) else {
            panic!("the key is not found");
        };
        assert_eq!(last.items[0].position, 1);
        let Reply::Dead(dead) = cluster.ask(Query::Dead(role(name), 0)) else {
            panic!("the dead letters are not found");
        };
        assert_eq!(
            (dead.items[0].found.position, &*dead.items[0].reason),
            (2, "no stock")
        );
        let outcome = cluster.ask(Query::Outcome {
            role: role(name),
            position: 3,
            is_job: true,
            wait_ms: 0,
            stored_ms: None,
        });
        assert!(
            matches!(outcome, Reply::Outcome(Outcome::Taken(Some(result))) if result.payload() == "result")
        );
        let repeat = Message::new(
            &Properties {
                id: "order-17",
                ..PLAIN
            },
            b"",
        );
        assert_eq!(
            cluster.try_store(name, &[repeat]),
            stored_reply(vec![Stored::Duplicate(1)])
        );
        let next = &cluster.take(&consumer(name, "default"), 1)[0];
        assert_eq!(
            (next.attempt.position, next.attempt.number, next.is_last),
            (5, 2, true)
        );
        assert_eq!(cluster.store(name, b"new"), 6);
    }
}

#[test]
fn a_store_of_version_2_opens_whole() {
    let mut cluster = Cluster::new(1, BYTES_MAX, 1);
    cluster.run_for(60_000);
    cluster.replace_disk(0, stored(2));
    // The same was done before the last checkpoint and after it, in an era that has just begun.
    for (name, status) in ["checkpointed", "logged"].into_iter().zip(cluster.roles()) {
        assert_eq!(cluster.payloads(name), ["earlier", "newest"]);
        let late = &status.consumers[0];
        assert_eq!(
            (status.bytes_max, late.waiting, late.expired),
            (Some(5_000), 2, 1)
        );
        let repeat = Message::new(
            &Properties {
                id: "replaced",
                ..PLAIN
            },
            b"",
        );
        assert_eq!(
            cluster.try_store(name, &[repeat]),
            stored_reply(vec![Stored::Duplicate(status.next_position - 4)])
        );
        let value = Message::new(
            &Properties {
                key: "shoes",
                ..PLAIN
            },
            b"value",
        );
        cluster.ask(replace_query(cluster.now_ms, name, &[value]));
        // Only a filter in reserve matches the first one, and the second one is held.
        let mut headers = Headers::new();
        headers.insert("region", "us").unwrap();
        let headers = headers.encoded();
        cluster.store_all(
            name,
            &[Message::new(&Properties { headers, ..PLAIN }, b"us")],
        );
        cluster.store(name, b"held");
        assert_eq!(cluster.payloads(name), ["value", "us", "held"]);
        assert_eq!(cluster.consumer_of(name).waiting, 1);
    }
}

#[test]
fn a_store_of_version_3_opens_whole() {
    // The same was done before the last checkpoint and after it: a schedule was set, and of four messages one was rejected, one done and one begun.
    for name in ["checkpointed", "logged"] {
        let mut cluster = Cluster::new(1, BYTES_MAX, 1);
        cluster.run_for(1_000);
        cluster.replace_disk(0, stored(3));
        cluster.await_members(1);
        assert_eq!(cluster.payloads(name), ["rejected", "running", "waiting"]);
        let Reply::Dead(dead) = cluster.ask(Query::Dead(role(name), 0)) else {
            panic!("the dead letters are not found");
        };
        assert_eq!(dead.items[0].reason, "no stock");
        let repeat = Message::new(
            &Properties {
                id: "done",
                ..PLAIN
            },
            b"",
        );
        let duplicate = stored_reply(vec![Stored::Duplicate(2)]);
        assert_eq!(cluster.try_store(name, &[repeat]), duplicate);

        // The attempt that has begun keeps its lease, and then comes again with the next number.
        let id = consumer(name, "default");
        for expected in [(4, 1), (3, 2)] {
            let attempt = cluster.take_beside(&id, 1, 1)[0].attempt;
            assert_eq!((attempt.position, attempt.number), expected);
        }

        cluster.rest_for(3_600_000);
        cluster.run_for(2_000);
        assert_eq!(cluster.payloads(&format!("{name}-times")), ["first"]);
    }
}

#[test]
fn a_store_of_version_4_opens_whole() {
    let mut cluster = Cluster::new(1, BYTES_MAX, 1);
    cluster.run_for(60_000);
    cluster.replace_disk(0, stored(4));
    cluster.await_members(1);
    // The same was done before the last checkpoint and after it: a message expired, and of two jobs that free their ids, the first was done.
    let losses = cluster.status(0).map(|status| status.losses);
    assert_eq!(losses.map(|losses| losses.expired), Some(2));
    for name in ["checkpointed", "logged"] {
        let mut repeat = |id| cluster.ask(freeing_query(cluster.now_ms, name, id));
        assert_eq!(repeat("waiting"), stored_reply(vec![Stored::Duplicate(2)]));
        assert_eq!(repeat("done"), stored_reply(vec![Stored::At(3..4)]));
        cluster.finish(&consumer(name, "default"), 1);
        let repeated = cluster.ask(freeing_query(cluster.now_ms, name, "waiting"));
        assert_eq!(repeated, stored_reply(vec![Stored::At(4..5)]));
    }
}

/// The command of that release wrote this store, and was killed while a worker ran the first job of each of two groups.
#[test]
fn a_store_of_release_0_1_3_opens_whole() {
    // The same was done before the last checkpoint and after it.
    for name in ["checkpointed", "logged"] {
        let mut cluster = Cluster::new(1, 4 << 20, 1);
        cluster.replace_disk(0, stored("2-of-0.1.3"));
        let queue = format!("{name}-jobs");
        let jobs = consumer(&queue, "default");

        // The jobs that were running come again, each before the next one of its group.
        for expected in [[(1, 2), (2, 2)], [(3, 1), (4, 1)]] {
            let taken = cluster.take(&jobs, 2);
            let attempts = Vec::from_iter(taken.iter().map(|delivery| delivery.attempt));
            let numbers = attempts.iter().map(|own| (own.position, own.number));
            assert_eq!(Vec::from_iter(numbers), expected);
            cluster.end_all(&jobs, &taken, &rolecast_queue::Outcome::Done("".into()));
        }

        assert_eq!(cluster.payloads(name), ["new"]);
        let properties = Properties {
            key: "shoes",
            ..PLAIN
        };
        let newer = Message::new(&properties, &[1; 20_000]);
        cluster.ask(replace_query(cluster.now_ms, name, &[newer]));
        let positions = Vec::from_iter(cluster.read(name).iter().map(|found| found.position));
        assert_eq!(positions, [3], "it replaces the stored one");
        cluster.run_for(1);
        let beyond = cluster.try_store(name, &[Message::new(&PLAIN, b"one more")]);
        assert_eq!(beyond, stored_reply(vec![Stored::Refused(Limit::Bytes)]));
    }
}

/// The command of that release wrote this store, and was killed while a worker ran the third of five jobs and had fetched the fifth.
#[test]
fn a_store_of_release_0_1_4_opens_whole() {
    // The same was done before the last checkpoint and after it.
    for name in ["checkpointed", "logged"] {
        let mut cluster = Cluster::new(1, 4 << 20, 1);
        let written_unix_ms = 1_798_914_700_000;
        cluster.set_wall_clocks(written_unix_ms - cluster.now(0).wall_ms as i64);
        cluster.replace_disk(0, stored("3-of-0.1.4"));
        cluster.await_members(1);
        assert_eq!(
            cluster.payloads(name),
            ["rejected", "running", "grouped", "waiting"]
        );
        let Reply::Dead(dead) = cluster.ask(Query::Dead(role(name), 0)) else {
            panic!("the dead letters are not found");
        };
        let rejected = &dead.items[0];
        assert_eq!(rejected.reason, "no stock (exit status: 3)");
        assert_eq!(rejected.found.message.headers().get("region"), Some("eu"));
        let outcome = cluster.ask(Query::Outcome {
            role: role(name),
            position: 2,
            is_job: true,
            wait_ms: 0,
            stored_ms: None,
        });
        assert!(
            matches!(outcome, Reply::Outcome(Outcome::Taken(Some(result))) if result.payload() == "result")
        );
        let properties = Properties {
            id: "done",
            ..PLAIN
        };
        let repeated = cluster.try_store(name, &[Message::new(&properties, b"")]);
        assert_eq!(repeated, stored_reply(vec![Stored::Duplicate(2)]));

        // The running job holds back the fourth, which is in its group, and comes again after its lease of a minute.
        let id = consumer(name, "default");
        let attempt = cluster.take_beside(&id, 1, 1)[0].attempt;
        assert_eq!((attempt.position, attempt.number), (5, 2));
        cluster.run_for(90_000);
        let attempt = cluster.take_beside(&id, 1, 1)[0].attempt;
        assert_eq!((attempt.position, attempt.number), (3, 2));

        cluster.rest_for(3_600_000);
        cluster.run_for(2_000);
        assert_eq!(cluster.payloads(&format!("{name}-times")), ["tick"]);
    }
}

#[test]
fn later_damage_to_what_release_0_1_3_wrote_moves_no_message() {
    let mut cluster = Cluster::new(1, 4 << 20, 1);
    cluster.replace_disk(0, stored("2-of-0.1.3"));
    cluster.await_leader();
    cluster.stop(0);
    let mut image = cluster.images().remove(0);
    let find = |bytes: &[u8], text: &[u8]| bytes.windows(text.len()).position(|own| own == text);
    let key = image.values_mut().find_map(|file| {
        let role = find(file, b"logged")?;
        let key = find(&file[role..], b"shoes")?;
        file.get_mut(role + key)
    });
    *key.unwrap() ^= 1;
    cluster.states = None;
    cluster.replace_disk(0, image);
    assert!(cluster.recover().has_gaps);
    let jobs = cluster.read("logged-jobs");
    let positions = Vec::from_iter(jobs.iter().map(|found| found.position));
    assert_eq!(positions, [1, 2, 3, 4]);
}

#[test]
fn a_store_of_version_1_is_upgraded_whatever_moment_the_power_fails() {
    for changes in 0..24 {
        let mut cluster = Cluster::new(1, BYTES_MAX, changes.into());
        cluster.run_for(60_000);
        cluster.states = None;
        cluster.nodes[0].disk.lock().restore(stored(1));
        cluster.nodes[0].disk.lock().fails_after = Some(changes);
        cluster.start(0);
        cluster.run_for(1_000);
        cluster.restart_all();
        assert_eq!(cluster.payloads("logged").len(), 4);
        let image = cluster.nodes[0].disk.lock().image();
        let mut blocks = image["store"].chunks(4_096);
        assert!(blocks.all(|block| block.starts_with(b"rolecast store 5\n")));
    }
}

#[test]
fn a_store_of_a_later_version_is_refused_and_left_alone() {
    let mut image = stored(1);
    for block in image.get_mut("store").unwrap().chunks_mut(4_096) {
        block["rolecast store ".len()] = b'6';
        let (contents, checksum) = block.split_at_mut(4_092);
        checksum.copy_from_slice(&crc32fast::hash(contents).to_le_bytes());
    }
    let cluster = Cluster::new(1, BYTES_MAX, 1);
    let disk = cluster.nodes[0].disk.clone();
    disk.lock().restore(image.clone());
    let opened = Keeper::open(cluster.now(0), cluster.config(0), Box::new(disk.clone()));
    assert!(matches!(opened, Err(OpenError::LaterFormat)));
    assert!(disk.lock().image() == image);
}

/// Messages are mangled just after they were sent, so that most of them are still awaited.
#[test]
fn mangled_messages_panic_no_keeper() {
    sweep(40, |seed| {
        let mut cluster = Cluster::founded(3, BYTES_MAX, seed);
        cluster.subscribe(&consumer("a", "b"));
        cluster.states = None;
        cluster.network.tap = Some(Vec::new());
        for step in 0..4_000 {
            let node = cluster.rng.random_range(0..3);
            match step % 1_000 {
                999 => cluster.replace_disk(node, Image::new()),
                step if step % 20 == 0 => {
                    let messages = [Message::new(&PLAIN, &[1; 300])];
                    let query = store_query(cluster.now_ms, "a", &messages);
                    cluster.query(node, query, 0);
                }
                _ => {}
            }
            cluster.step(u64::MAX);
            for Tapped {
                from,
                to,
                mut bytes,
            } in cluster.network.tap.replace(Vec::new()).unwrap()
            {
                // The incarnations come first, and a message with another one is not read.
                let at = cluster
                    .rng
                    .random_range(bytes.len().min(22) - 1..bytes.len().min(120));
                let mangled = match cluster.rng.random_range(0..40) {
                    0 => vec![cluster.rng.random()],
                    1 => [&[0xff; 9][..], &[1]].concat(),
                    _ => continue,
                };
                bytes.splice(at..=at, mangled);
                if let Ok(envelope) = postcard::from_bytes::<Envelope>(&bytes) {
                    cluster.give(to, Input::Message(from, envelope));
                }
            }
        }
    });
}
