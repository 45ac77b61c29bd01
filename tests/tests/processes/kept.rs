//! Keepers, senders and a consumer that are all killed under load, with stores that are lost or damaged.
//!
//! `KEPT_ROUNDS=100 cargo long --test processes kept::every` kills them more often.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{fs, thread};

use nix::sys::signal::Signal;
use rolecast_test_support::{PATIENCE, Process};
use serde_json::Value;

use crate::mesh::{Member, Mesh};

/// Payloads by position.
type Messages = BTreeMap<u64, String>;

const SEATS: usize = 3;
/// The first consumer runs under load. The second runs only after a restart, so it gets everything from the disks.
const CONSUMERS: [&str; 2] = ["busy", "late"];

#[test]
fn every_confirmed_message_is_delivered_after_everything_is_killed() {
    let rounds = std::env::var("KEPT_ROUNDS")
        .map_or(3, |rounds| rounds.parse().expect("KEPT_ROUNDS is a number"));
    let stores = tempfile::tempdir().expect("there is room for a directory");
    let store = |seat: usize| stores.path().join(format!("store-{seat}"));
    let mut mesh = Mesh::new();
    let mut confirmed = Messages::new();
    let mut delivered = CONSUMERS.map(|_| Messages::new());
    for round in 0..=rounds {
        eprintln!("round {round}: {} messages are confirmed", confirmed.len());
        mesh.forget_seed();
        let keepers = (1..=SEATS).map(|seat| start_keeper(&mut mesh, seat, &store(seat)));
        let mut keepers: Vec<Member> = keepers.collect();
        // Otherwise the damage of two rounds could add up to that of a majority.
        await_health(&mesh, &keepers);
        let [mut busy, mut late] = CONSUMERS.map(|name| {
            mesh.member(&["listen", "orders", "--kept", "--as", name])
                .process
        });
        for (consumer, delivered) in [&busy, &late].into_iter().zip(&mut delivered) {
            await_delivery(consumer, &confirmed, delivered);
        }
        late.kill();
        add(&mut delivered[1], deliveries(&late.lines_so_far(0)));
        if round == rounds {
            break;
        }

        let names = ["a", "b"].map(|sender| format!("{round}{sender}"));
        let mut senders = names.clone().map(|name| start_sender(&mesh, name));
        for sender in &senders {
            // The moment of the kill differs from round to round.
            sender.lines_after(200 + round * 137 % 1_000);
        }
        let keepers = keepers.iter_mut().map(|keeper| &mut keeper.process);
        kill_at_once(keepers.chain(&mut senders).chain([&mut busy]).collect());
        add(&mut delivered[0], deliveries(&busy.lines_so_far(0)));
        for (sender, name) in senders.iter().zip(&names) {
            let lines = sender.lines_so_far(0);
            let payload = |event: &Value| format!("{name}-{}", event["line"]);
            let stored = Vec::from_iter(positions(&lines, "position", payload));
            assert!(stored.len() >= 200, "{sender:?}");
            assert!(stored.is_sorted(), "the order of {name} is not kept");
            add(&mut confirmed, stored);
        }

        let victim = store(round / 10 % SEATS + 1);
        match round % 10 {
            1 => fs::remove_dir_all(victim).expect("a store can be deleted"),
            2 => flip_a_bit(&victim),
            _ => {}
        }
    }
}

#[test]
fn a_leader_that_resumes_hands_out_nothing_that_its_successor_has_finished() {
    let stores = tempfile::tempdir().expect("there is room");
    let mut mesh = Mesh::new();
    let start = |seat: usize| start_keeper(&mut mesh, seat, &stores.path().join(seat.to_string()));
    let keepers: Vec<Member> = (1..=SEATS).map(start).collect();
    let leader = &keepers[await_health(&mesh, &keepers)].process;
    let mut sender = mesh.process(&["send", "orders", "--keep", "1d", "--timeout", "50s"]);
    sender
        .take_stdin()
        .write_all(&b"x\n".repeat(20_000))
        .expect("it reads");
    let consumer = mesh.member(&["listen", "orders", "--kept"]).process;
    let mut delivered = Vec::new();
    let mut await_more = |count: usize| {
        let wanted = delivered.len() + count;
        let lines = &mut delivered;
        while lines.len() < wanted {
            lines.extend(consumer.lines_after(lines.len()));
        }
    };
    await_more(300);
    leader.signal(Signal::SIGSTOP);
    // What was on its way is no more than a few lines.
    await_more(1_000);
    leader.signal(Signal::SIGCONT);
    await_more(1_000);
    let mut attempts = BTreeMap::new();
    for (position, attempt) in
        positions(&delivered, "message", |event| event["attempt"].to_string())
    {
        let before = attempts.insert(position, attempt.clone());
        assert!(
            before < Some(attempt),
            "{position} came as attempt {before:?} before"
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_keeper_goes_on_when_its_process_has_no_descriptor_left() {
    let store = tempfile::tempdir().expect("there is room for a directory");
    let path = store.path().to_str().expect("temporary paths are text");
    let mut mesh = Mesh::new();
    let keeper = mesh.member(&[
        "node",
        "--elector",
        "1/1",
        "--store",
        path,
        "--store-max",
        "16M",
    ]);
    let pid = keeper.process.pid();
    let is_free = |number: &u32| fs::read_link(format!("/proc/{pid}/fd/{number}")).is_err();
    let limit = (0..).find(is_free).expect("it has few files");
    let limit = [format!("--pid={pid}"), format!("--nofile={limit}")];
    rolecast_test_support::tool("prlimit", &limit).expect("util-linux is installed");
    // That takes some twenty new files.
    let mut sender = mesh.process(&["send", "orders", "--keep", "1d"]);
    let line = [vec![b'x'; 100_000], vec![b'\n']].concat();
    (sender.take_stdin().write_all(&line.repeat(50))).expect("it reads");
    sender.wait();
    let mut reader = mesh.process(&["kept", "read", "orders"]);
    reader.finish();
    assert_eq!(
        deliveries(&reader.lines_so_far(0)).count(),
        50,
        "{keeper:?}"
    );
}

fn start_keeper(mesh: &mut Mesh, seat: usize, store: &Path) -> Member {
    let seat = format!("{seat}/{SEATS}");
    let store = store.to_str().expect("temporary paths are text");
    let state = format!("{store}.state");
    mesh.member(&[
        "node",
        "--elector",
        &seat,
        "--state-dir",
        &state,
        "--store",
        store,
    ])
}

/// Waits until every keeper is a member of a working group, and has every message; returns the index of the leader.
fn await_health(mesh: &Mesh, keepers: &[Member]) -> usize {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut status = mesh.process(&["kept"]);
        status.finish();
        let is_well = |event: &&Value| {
            event["event"] == "keeper" && event["reason"].is_null() && event["missing"] == 0
        };
        let objects = status.objects();
        let well = Vec::from_iter(objects.iter().filter(is_well));
        if let Some(leader) = well.iter().position(|keeper| keeper["state"] == "leads")
            && well.len() == SEATS
        {
            return leader;
        }
        assert!(Instant::now() < deadline, "{status:?}\n{keepers:?}");
    }
}

/// Starts a sender whose input does not end: line 17 of `name` is `name-17`.
fn start_sender(mesh: &Mesh, name: String) -> Process {
    let mut sender = mesh.process(&["send", "orders", "--keep", "1d", "--timeout", "50s"]);
    let mut input = sender.take_stdin();
    thread::spawn(move || {
        (1_u64..).try_for_each(|line| input.write_all(format!("{name}-{line}\n").as_bytes()))
    });
    sender
}

fn kill_at_once(processes: Vec<&mut Process>) {
    for process in &processes {
        process.signal(Signal::SIGKILL);
    }
    processes.into_iter().for_each(Process::kill);
}

/// Waits until a consumer has printed each confirmed message, in this run or in an earlier one.
fn await_delivery(consumer: &Process, confirmed: &Messages, delivered: &mut Messages) {
    let mut seen = 0;
    for (position, payload) in confirmed {
        while !delivered.contains_key(position) {
            let lines = consumer.lines_after(seen);
            seen += lines.len();
            add(delivered, deliveries(&lines));
        }
        assert_eq!(delivered[position], *payload, "at {position}");
    }
}

fn deliveries(lines: &[String]) -> impl Iterator<Item = (u64, String)> {
    let payload = |event: &Value| event["payload"].as_str().expect("it is text").to_owned();
    positions(lines, "message", payload)
}

/// The position and the payload of each such event. A killed process may have written half of its last line.
fn positions(
    lines: &[String],
    event: &str,
    payload: impl Fn(&Value) -> String,
) -> impl Iterator<Item = (u64, String)> {
    let objects = lines
        .iter()
        .filter_map(|line| serde_json::from_str(line).ok());
    objects
        .filter(move |object: &Value| object["event"] == event)
        .map(move |object| {
            (
                object["position"].as_u64().expect("it has one"),
                payload(&object),
            )
        })
}

/// Adds messages, and asserts that a position always means the same payload.
fn add(known: &mut Messages, messages: impl IntoIterator<Item = (u64, String)>) {
    for (position, payload) in messages {
        let first = known.entry(position).or_insert_with(|| payload.clone());
        assert_eq!(*first, payload, "at {position}");
    }
}

/// Flips a bit in the middle of what is written in the fullest file of a store.
fn flip_a_bit(store: &Path) {
    let written = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let files = fs::read_dir(store).expect("the store is there");
    let read = |path: PathBuf| Some((fs::read(&path).ok()?, path));
    let files = files.filter_map(|file| read(file.ok()?.path()));
    let fullest = files.max_by_key(|(bytes, _)| written(bytes));
    let (mut bytes, path) = fullest.expect("a store has files");
    let middle = written(&bytes) / 2;
    assert!(middle > 1_000, "{} holds no messages", path.display());
    bytes[middle] ^= 0x10;
    fs::write(path, bytes).expect("the file can be written");
}
