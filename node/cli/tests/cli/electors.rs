//! Roles with one owner, and messages in one order, among real processes with three electors.

use std::io::Write as _;
use std::thread;

use nix::sys::signal::Signal;
use rolecast_test_support::{Process, eventually_some};
use serde_json::Value;

use crate::place::{Place, WAIT_IN_VAIN, spawn_with};

/// Starts an elector with the state directory of this name.
fn start_elector(place: &Place, number: &str, directory: &str, args: &[&str]) -> Process {
    let node = ["node", "--listen", "127.0.0.1:0", "--elector", number];
    place.start(&[&node[..], &["--state-dir", directory], args].concat())
}

/// Starts three electors; gives them and the address of the first.
fn start_electors(place: &Place) -> (Vec<Process>, String) {
    let first = start_elector(place, "1/3", "first", &[]);
    let started = first.event("started");
    assert_eq!(started["elector"], "1/3");
    let seed = started["addr"].as_str().unwrap().to_owned();
    let start = |number, directory| start_elector(place, number, directory, &["--seed", &seed]);
    let electors = vec![first, start("2/3", "second"), start("3 of 3", "third")];
    (electors, seed)
}

/// Starts a listener that wants to own the role; gives it and its node's id.
fn start_claimant(place: &Place, seed: &str, args: &[&str]) -> (Process, Value) {
    let listen = ["listen", "db:master", "--unique", "--seed", seed];
    let listener = place.start(&[&listen[..], &["--listen", "127.0.0.1:0"], args].concat());
    let node = listener.event("started")["node"].clone();
    (listener, node)
}

#[test]
fn a_unique_role_moves_from_owner_to_owner() {
    let place = Place::new();
    let (_electors, seed) = start_electors(&place);
    let (mut first, first_id) = start_claimant(&place, &seed, &["--reply", "the first"]);
    let owner = first.event("owner");
    assert_eq!(owner["role"], "db:master");
    let (second, second_id) =
        start_claimant(&place, &seed, &["--reply-with", "echo $ROLECAST_FENCE"]);
    let taken = second.event("taken");
    assert_eq!(
        (&taken["by"], &taken["fence"]),
        (&first_id, &owner["fence"])
    );

    let ask = || place.visit(&seed, &["request", "db:master", "who?"]);
    assert_eq!(ask().stdout, "the first");
    assert_eq!(first.event("message")["payload"], "who?");

    // When the owner gives it up, the next one owns it. The simulator's tests check how soon.
    first.signal(Signal::SIGINT);
    let next = second.event("owner");
    assert!(
        next["fence"].as_u64() > owner["fence"].as_u64(),
        "{next} {owner}"
    );
    let lost = first.event("lost");
    assert_eq!(lost["fence"], owner["fence"]);
    assert_eq!(lost["reason"], "closed");
    assert_eq!(first.wait(), Some(0));
    assert_eq!(ask().stdout, format!("{}\n", next["fence"]));

    // A killed owner keeps the role until its lease is over.
    let (third, _) = start_claimant(&place, &seed, &[]);
    assert_eq!(third.event("taken")["by"], second_id);
    second.signal(Signal::SIGKILL);
    let last = third.event("owner");
    assert!(
        last["fence"].as_u64() > next["fence"].as_u64(),
        "{last} {next}"
    );
}

#[test]
fn two_listeners_print_the_lines_of_two_senders_in_the_same_order() {
    let place = Place::new();
    let (_electors, seed) = start_electors(&place);
    // A late holder gets what came before.
    let listen = || place.start_listener(&seed, &["ledger", "--replay", "5000"]);
    let early = listen();
    let send = |name: &str| {
        let input: String = (1..=LINES)
            .map(|number| format!("{name} {number}\n"))
            .collect();
        let args = ["send", "ledger", "--total-order", "--json"];
        let sent = place.visit_with_input(&seed, &args, &input);
        assert_eq!(sent.code, Some(0), "{sent:?}");
        let objects = sent.objects();
        let [positions @ .., receipt] = &objects[..] else {
            panic!("{sent:?}");
        };
        assert_eq!(receipt["messages"], LINES, "{receipt}");
        assert_eq!(receipt["position"], positions[LINES - 1]["position"]);
        let numbered = |position: &Value| {
            (
                position["position"].as_u64().unwrap(),
                format!("{name} {}", position["line"]),
            )
        };
        positions.iter().map(numbered).collect::<Vec<_>>()
    };
    let mut sent = thread::scope(|scope| {
        let other = scope.spawn(|| send("b"));
        let mut sent = send("a");
        sent.extend(other.join().unwrap());
        sent
    });
    sent.sort_unstable();
    for listener in [early, listen()] {
        for (position, line) in &sent {
            let message = listener.event("message");
            assert_eq!(message["position"], *position, "{message}");
            assert_eq!(message["payload"], **line, "{message}");
        }
    }
    let positions: Vec<u64> = sent.iter().map(|(position, _)| *position).collect();
    assert!(
        positions.windows(2).all(|pair| pair[0] + 1 == pair[1]),
        "{positions:?}"
    );

    // The role needs no holder.
    let human = place.visit(&seed, &["send", "nobody's", "add 5", "--total-order"]);
    let expected = "1 message to nobody's, in order, at @";
    assert!(human.stdout.starts_with(expected), "{human:?}");
}

/// Waits until one of three electors leads; gives what is shown of them.
fn settled(place: &Place, seed: &str) -> Vec<Value> {
    let look = || place.visit(seed, &["electors", "--json"]).objects();
    let is_settled = |objects: &[Value]| {
        let electors = objects.iter().filter(|object| object["event"] == "elector");
        let states: Vec<_> = electors.map(|elector| elector["state"].as_str()).collect();
        let number_of = |state| states.iter().filter(|is| **is == Some(state)).count();
        number_of("leads") == 1 && number_of("votes") == 2
    };
    eventually_some("a leader of three", || {
        Some(look()).filter(|objects| is_settled(objects))
    })
}

#[test]
fn electors_are_shown_with_their_leader() {
    let place = Place::new();
    let (electors, seed) = start_electors(&place);
    let objects = settled(&place, &seed);
    let [seats @ .., summary] = &objects[..] else {
        panic!("nothing is shown");
    };
    assert_eq!(
        (&summary["event"], &summary["seats"]),
        (&"electors".into(), &3.into())
    );
    let leader = seats.iter().find(|seat| seat["state"] == "leads").unwrap();
    assert_eq!(summary["leader"], leader["node"]);
    assert_eq!(seats[0]["addr"], seed);

    let human = place.visit(&seed, &["electors"]);
    for part in ["seat", "leads", &seed, "0 claims to unique roles"] {
        assert!(human.stdout.contains(part), "{part:?} is not in {human:?}");
    }

    // A second node in a seat is told so.
    let late = start_elector(&place, "2/3", "late", &["--seed", &seed]);
    let warning = late.complaint("warning")["message"].clone();
    let seated = seats[1]["node"].as_str().unwrap();
    for part in ["the seat of elector 2/3 is taken", &seated[..10]] {
        assert!(warning.as_str().unwrap().contains(part), "{warning}");
    }
    drop(electors);
}

#[test]
fn an_elector_that_was_told_another_number_takes_its_seat_and_warns() {
    let place = Place::new();
    let (mut electors, seed) = start_electors(&place);
    settled(&place, &seed);
    let mut third = electors.remove(2);
    third.signal(Signal::SIGINT);
    assert_eq!(third.wait(), Some(0));
    let later = start_elector(&place, "3/5", "third", &["--seed", &seed]);
    let warning = later.complaint("warning")["message"].clone();
    for part in ["as elector 3/5", "as 1/3", "restarted with the same number"] {
        assert!(warning.as_str().unwrap().contains(part), "{warning}");
    }
    let shown = settled(&place, &seed);
    assert_eq!(shown[2]["node"], later.event("started")["node"]);
    assert_eq!(shown[2]["seats"], 5);
}

#[test]
fn a_mesh_without_electors_says_how_to_start_them() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    for args in [
        &[&["electors"][..], &WAIT_IN_VAIN].concat()[..],
        &["listen", "db:master", "--unique"],
        &["send", "ledger", "add 5", "--total-order"],
    ] {
        let ended = place.visit(&seed, args);
        ended.assert_error(1, &["no node of this mesh is an elector", "--elector 1/1"]);
    }
}

#[test]
fn seats_that_cannot_be_are_refused_with_the_reason() {
    let place = Place::new();
    for (number, part) in [
        ("1/2", "the number of electors is odd"),
        ("4/3", "seats are counted from 1 to their number"),
        ("1/9", "at most seven"),
        (
            "1/3",
            "add --state-dir DIR (`state-dir` in the configuration file)",
        ),
        ("2", "such as 2/3 for the second of three"),
        ("two of three", "such as 2/3 for the second of three"),
    ] {
        let args = ["node", "--secret-file", "mesh.secret", "--elector", number];
        place.run(&args).assert_error(2, &[part]);
    }
    place.write(
        "node.toml",
        "secret-file = \"mesh.secret\"\nelector = \"0/3\"\n",
    );
    let refused = place.run(&["node", "--config", "node.toml"]);
    refused.assert_error(2, &["there is no elector 0 of 3"]);
}

/// How many lines each sender sends.
const LINES: usize = 500;

#[test]
fn positions_name_their_lines_after_a_line_has_failed() {
    let place = Place::new();
    let elector = place.start(&["node", "--listen", "127.0.0.1:0", "--elector", "1/1"]);
    let seed = elector.event("started")["addr"]
        .as_str()
        .unwrap()
        .to_owned();
    let mesh = ["--seed", &seed, "--secret-file", "mesh.secret", "--json"];
    let send = place.command(&[&["send", "ledger", "--total-order"][..], &mesh].concat());
    let (input, mut lines) = std::io::pipe().unwrap();
    let mut sender = spawn_with(send, input);
    writeln!(lines, "one").unwrap();
    assert_eq!(sender.event("position")["line"], 1);
    // The third line is too long, and the fourth is in flight when that is reported. The fifth fills the pipe, so the others have been read.
    elector.signal(Signal::SIGSTOP);
    let long = "x".repeat((1 << 20) + 1);
    writeln!(
        lines,
        "two
{long}
four
{long}"
    )
    .unwrap();
    elector.signal(Signal::SIGCONT);
    for line in [2, 4] {
        assert_eq!(sender.event("position")["line"], line);
    }
    assert_eq!(sender.wait(), Some(1));
}

#[test]
fn a_lost_majority_fails_the_check_until_it_is_recovered() {
    let place = Place::new();
    let (mut electors, seed) = start_electors(&place);
    settled(&place, &seed);
    assert_eq!(place.visit(&seed, &["electors", "--check"]).code, Some(0));
    place
        .visit(&seed, &["electors", "recover"])
        .assert_error(1, &["nothing to recover"]);
    for elector in &mut electors[1..] {
        elector.signal(Signal::SIGTERM);
        assert_eq!(elector.wait(), Some(0));
    }
    let plan = place.visit(&seed, &["electors", "recover", "--dry-run"]);
    assert!(plan.stdout.ends_with("a new group: 1\n"), "{plan:?}");
    let checked = place.visit(&seed, &["electors", "--check"]);
    assert!(
        checked.code == Some(1) && checked.stdout.contains("electors recover"),
        "{checked:?}"
    );
    let recovered = place.visit(&seed, &["electors", "recover"]);
    assert!(
        recovered.code == Some(0) && recovered.stderr.contains("two owners"),
        "{recovered:?}"
    );
    assert_eq!(place.visit(&seed, &["electors", "--check"]).code, Some(0));
}
