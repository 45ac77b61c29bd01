//! Senders that are killed in the middle of multicasts.

use std::io::Write as _;
use std::ops::RangeInclusive;
use std::process::ChildStdin;

use nix::sys::signal::Signal;
use rolecast_test_support::effort;

use crate::mesh::{Member, Mesh};
use crate::senders::Sender;

const SURVIVORS: usize = 4;
const ROUNDS: usize = 3;

/// Agreement, order and no duplicates, whatever happens to the sender.
#[test]
fn survivors_of_a_killed_sender_agree_on_what_it_sent() {
    let (mesh, survivors) = mesh_of_survivors();
    for round in 0..effort(1, ROUNDS) {
        let sender = Sender::start(&mesh, "log", &format!("round-{round}"));
        let last = sender.payload(500);
        let origin = wait_for_message(&survivors[round % SURVIVORS], &last);
        let expected = |number| format!("round-{round}-{number}");
        let fed = sender.kill();
        let first = agreed_messages(&survivors, &origin);
        assert!(first.len() as u64 <= fed + 1, "nothing was made up");
        for (index, (seq, payload)) in first.iter().enumerate() {
            let number = index as u64 + 1;
            assert_eq!((*seq, payload), (number, &expected(number)));
        }
    }
    assert_no_gaps(&survivors);
}

/// What one holder alone has got, it passes on to those that were held up until the sender was gone.
#[test]
fn what_reached_one_survivor_reaches_all() {
    let (mesh, survivors) = mesh_of_survivors();
    for round in 0..effort(1, ROUNDS) {
        let mut sender = mesh.process(&["send", "log", "--timeout", "60s"]);
        let mut lines = sender.take_stdin();
        // Little comes before the others stop, so that QUIC sends them little more before it waits for their word: their sockets keep what comes, and they read it later.
        let line = |number| format!("round-{round}-{number:0>LINE_BYTES$}");
        write_lines(&mut lines, 1..=FOR_ALL, line);
        for survivor in &survivors {
            wait_for_message(survivor, &line(FOR_ALL));
        }
        let witness = &survivors[round % SURVIVORS];
        let origin = wait_for_message(witness, &line(FOR_ALL));
        let held_up: Vec<&Member> = survivors.iter().filter(|s| s.id != witness.id).collect();
        signal_all(&held_up, Signal::SIGSTOP);
        write_lines(&mut lines, FOR_ALL + 1..=FOR_ONE, line);
        witness.process.wait_for_line(&line(FOR_ONE));
        sender.kill();
        signal_all(&held_up, Signal::SIGCONT);
        let agreed = agreed_messages(&survivors, &origin);
        let numbers: Vec<u64> = agreed.iter().map(|(seq, _)| *seq).collect();
        assert_eq!(numbers, (1..=FOR_ONE).collect::<Vec<_>>());
    }
    assert_no_gaps(&survivors);
}

/// A link is given up after ten seconds of silence; in the profile for slow networks it takes longer until a node is declared down.
#[test]
fn a_member_that_does_not_answer_is_shown_as_unreachable() {
    let mut mesh = Mesh::new();
    let profile = ["--profile", "wan"];
    let mut dying = mesh.member(&[&["node"], &profile[..]].concat());
    let watch = mesh.process(&[&["members", "--watch"], &profile[..]].concat());
    let wait_for_link = |link: &str| {
        watch.wait_for(link, |objects| {
            let mut shown = objects.iter().filter(|object| object["event"] == "member");
            shown.find(|member| member["link"] == link).cloned()
        })
    };
    assert_eq!(wait_for_link("direct")["node"], dying.id.as_str());
    dying.process.kill();
    assert_eq!(wait_for_link("unreachable")["node"], dying.id.as_str());
}

/// A mesh of holders of the role `log` that all know each other.
fn mesh_of_survivors() -> (Mesh, Vec<Member>) {
    let mut mesh = Mesh::new();
    let survivors: Vec<Member> = (0..SURVIVORS)
        .map(|_| mesh.member(&["node", "--role", "log"]))
        .collect();
    for member in &survivors {
        for other in survivors.iter().filter(|other| other.id != member.id) {
            member.wait_until_joined(&other.id);
        }
    }
    (mesh, survivors)
}

/// Waits until this message of a sender has arrived; gives the sender's node.
fn wait_for_message(at: &Member, payload: &str) -> String {
    at.process.wait_for("messages of the sender", |objects| {
        let arrived = objects
            .iter()
            .rfind(|object| object["payload"] == payload)?;
        arrived["origin"].as_str().map(str::to_owned)
    })
}

fn write_lines(lines: &mut ChildStdin, numbers: RangeInclusive<u64>, line: impl Fn(u64) -> String) {
    for number in numbers {
        writeln!(lines, "{}", line(number)).expect("the sender reads");
    }
}

fn signal_all(members: &[&Member], signal: Signal) {
    for member in members {
        member.process.signal(signal);
    }
}

/// Waits until all have declared the sender down and have the same messages of it.
fn agreed_messages(survivors: &[Member], origin: &str) -> Vec<(u64, String)> {
    for survivor in survivors {
        survivor.process.wait_for_event("down", Some(origin));
    }
    // A survivor may print `down` before the messages that wait in its inbox, so the longest list can still grow.
    let mut awaited = 0;
    loop {
        let lists = survivors
            .iter()
            .map(|survivor| survivor.multicasts_of(origin));
        let lists: Vec<_> = lists.collect();
        let most = lists.iter().max_by_key(|list| list.len());
        let most = most.expect("there are survivors");
        if most.len() == awaited {
            for (survivor, messages) in survivors.iter().zip(&lists) {
                assert_eq!(messages, most, "{survivor:?}");
            }
            return most.clone();
        }
        // What one of them has delivered, all of them deliver.
        let (_, last) = most.last().expect("it has grown");
        for survivor in survivors {
            survivor
                .process
                .wait_for_line(&format!("\"payload\":\"{last}\""));
        }
        awaited = most.len();
    }
}

fn assert_no_gaps(survivors: &[Member]) {
    for survivor in survivors {
        let objects = survivor.process.objects();
        let gap = objects.iter().find(|object| object["event"] == "gap");
        assert_eq!(gap, None, "{survivor:?}");
    }
}

/// Digits of a message's number: all messages fit into the window of a flow (4 MiB), and are far more than QUIC sends to a peer that does not answer.
const LINE_BYTES: usize = 4_000;
/// The messages that all have before all but one are held up.
const FOR_ALL: u64 = 10;
/// The last message that one of them gets alone. It must have it well before the others are declared failed, also on a busy machine.
const FOR_ONE: u64 = 150;
