//! Goldens: scripts of commands, each followed by everything that a few engines then say to each other and to their applications.
//!
//! A file in `testdata/` holds blocks of commands, a line `----`, and the expected lines, in the style of etcd's data-driven tests.
//! `UPDATE_GOLDENS=1 cargo test -p rolecast-protocol` rewrites the files; read the difference before you commit it.
//! Membership runs for real but is not shown: its packets have tests of their own.

mod backlog;
pub(crate) mod net;
pub(crate) mod script;
pub(crate) mod show;
mod silence;

use crate::traces::net::Net;

fn check(name: &str) {
    let path = format!("{}/testdata/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).expect("the golden can be read");
    let mut net = Net::new();
    let mut written = String::new();
    for block in text.trim_end().split("\n\n") {
        let commands: Vec<&str> = block.lines().take_while(|line| *line != "----").collect();
        for line in commands.iter().filter(|line| !line.starts_with('#')) {
            net.command(line);
        }
        let lines = std::mem::take(&mut net.lines);
        written += &format!("{}\n----\n{lines}\n", commands.join("\n"));
    }
    let written = written.trim_end().to_owned() + "\n";
    if std::env::var_os("UPDATE_GOLDENS").is_some() {
        std::fs::write(&path, &written).expect("the golden can be written");
        return;
    }
    assert_eq!(
        written, text,
        "{name}: UPDATE_GOLDENS=1 writes what happened"
    );
}

#[test]
fn multicast() {
    check("multicast");
}

#[test]
fn redials() {
    check("redials");
}

#[test]
fn eager() {
    check("eager");
}

#[test]
fn idle_closed() {
    check("idle-closed");
}

#[test]
fn sessions() {
    check("sessions");
}

#[test]
fn unready() {
    check("unready");
}

#[test]
fn silent_dials() {
    check("silent-dials");
}

#[test]
fn stopping() {
    check("stopping");
}

#[test]
fn answers() {
    check("answers");
}

#[test]
fn calls() {
    check("calls");
}

#[test]
fn windows() {
    check("windows");
}

#[test]
fn hostile() {
    check("hostile");
}

#[test]
fn incarnations() {
    check("incarnations");
}

#[test]
fn undelivered() {
    check("undelivered");
}

#[test]
fn out_of_reach() {
    check("out-of-reach");
}

#[test]
fn idle() {
    check("idle");
}

#[test]
fn digest() {
    check("digest");
}

#[test]
fn late() {
    check("late");
}

#[test]
fn final_acks() {
    check("final-acks");
}

#[test]
fn past_incarnations() {
    check("past-incarnations");
}

/// Pulling messages that are in flight makes a busy machine busier, until nothing arrives in time.
#[test]
fn a_lagging_member_pulls_nothing_while_batches_keep_arriving() {
    let mut net = Net::new();
    for line in ["start 1", "start 2", "start 3", "hold 2 r", "hold 3 r"] {
        net.command(line);
    }
    for line in [
        "quietly 5000",
        "digest 1 r a",
        "quietly 1000",
        "late 1 3 150",
    ] {
        net.command(line);
    }
    for _ in 0..200 {
        net.command("digest 1 r b");
        net.command("run 2");
    }
    let lines = std::mem::take(&mut net.lines);
    assert!(lines.contains("2 -> 3 digest"), "3 hears what 2 has");
    assert!(!lines.contains("pull"), "{lines}");
}

#[test]
fn a_stream_is_acknowledged_now_and_then_and_a_lone_message_soon() {
    let mut net = Net::new();
    for line in ["start 1", "start 2", "hold 2 r", "quietly 5000"] {
        net.command(line);
    }
    let acks = |net: &mut Net| {
        let lines = std::mem::take(&mut net.lines);
        lines.matches("2 -> 1 acks").count()
    };
    net.command("digest 1 r a");
    net.command("run 8");
    assert_eq!(acks(&mut net), 1);
    for _ in 0..100 {
        net.command("digest 1 r b");
        net.command("run 1");
    }
    let in_a_stream = acks(&mut net);
    assert!((3..=6).contains(&in_a_stream), "{in_a_stream}");
    // It is over.
    net.command("run 8");
    assert_eq!(acks(&mut net), 1);
}

/// All holders forward to it, and wait for it before they acknowledge what they have taken.
#[test]
fn of_eager_holders_only_the_one_out_of_reach_is_evicted() {
    let mut net = Net::new();
    for line in [
        "limits 10 100000",
        "start 1",
        "start 2",
        "start 3",
        "start 4",
        "hold 2 r",
        "hold 3 r",
        "hold 4 r",
        "quietly 5000",
        "mute 4",
        "eager-evicting 1200 1 r 0123456789",
        "eager-evicting 1200 1 r refused",
        "run 1300",
    ] {
        net.command(line);
    }
    let lines = std::mem::take(&mut net.lines);
    let evicted: Vec<&str> = lines.lines().filter(|l| l.contains("evicts")).collect();
    assert_eq!(evicted, ["1 evicts 4 after #0 of #1"], "{lines}");
}

#[test]
fn a_leaving_node_acknowledges_what_it_has_taken() {
    let mut net = Net::new();
    for line in [
        "start 1",
        "start 2",
        "hold 2 r",
        "quietly 5000",
        "digest 1 r a",
        "run 2",
        "leave 2",
        "run 1",
    ] {
        net.command(line);
    }
    assert!(net.lines.contains("2 -> 1 acks 3 #1"), "{}", net.lines);
}

#[test]
fn gossip() {
    check("gossip");
}

#[test]
fn safe() {
    check("safe");
}

#[test]
fn large() {
    check("large");
}

#[test]
fn large_orphans() {
    check("large-orphans");
}

#[test]
fn large_in_turn() {
    check("large-in-turn");
}

#[test]
fn large_evicted() {
    check("large-evicted");
}

#[test]
fn evicted() {
    check("evicted");
}

#[test]
fn replay() {
    check("replay");
}

#[test]
fn keep_last() {
    check("keep-last");
}

#[test]
fn causal() {
    check("causal");
}

#[test]
fn large_safe() {
    check("large-safe");
}

#[test]
fn forgotten() {
    check("forgotten");
}

#[test]
fn stable() {
    check("stable");
}

#[test]
fn scoped() {
    check("scoped");
}

#[test]
fn retired() {
    check("retired");
}

#[test]
fn routes() {
    check("routes");
}

/// The network between them fails for both at the same time, repeatedly, so both back off by the same growing delay.
#[test]
fn two_nodes_that_open_routes_to_each_other_at_the_same_moment_keep_them() {
    let mut net = Net::new();
    let mut quietly = |lines: &[&str]| lines.iter().for_each(|line| net.command(line));
    quietly(&["start 1", "start 2", "start 3", "start 4", "hold 3 r"]);
    quietly(&["run 5000", "cut 1 3", "cut 1 4", "cut 2 3", "run 2000"]);
    for _ in 0..7 {
        quietly(&["cut 2 4", "run 150", "heal 2 4", "run 600"]);
    }
    quietly(&["quietly 20000", "ask 1 r anybody", "run 1000"]);
    let lines = std::mem::take(&mut net.lines);
    assert!(
        lines.contains("3 gets a request from 1: anybody"),
        "{lines}"
    );
}
