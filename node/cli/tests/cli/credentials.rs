//! Credentials and the rotation of the secret, on real processes.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rolecast_test_support::{eventually, tool};
use serde_json::{Value, json};

use crate::machine::Machine;
use crate::place::{Place, spawn, spawn_with};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn ok(place: &Place, line: &str) -> Vec<Value> {
    let ended = place.run(&words(&format!("--json {line}")));
    assert_eq!(ended.code, Some(0), "{ended:?}");
    ended.objects()
}

fn issue(place: &Place, file: &str) -> Value {
    let line = format!(
        "credential new --name shop --send orders --hold shop:* --out {file} --secret-file mesh.secret"
    );
    ok(place, &line).remove(0)
}

#[test]
fn a_credential_is_made_used_and_revoked() {
    let place = Place::new();
    let (_node, seed) = place.start_mesh();
    let listener = place.start_listener(&seed, &["orders"]);
    let id = issue(&place, "c")["id"].clone();
    assert_eq!(
        ok(&place, "credential show c")[0]["hold"],
        json!(["shop:*"])
    );
    let pem = std::fs::read_to_string(place.path("c")).unwrap();
    place.write("indented", &format!("  {}", pem.replace('\n', "\n  ")));
    assert_eq!(ok(&place, "credential show indented")[0]["id"], id);
    let run = |line: &str| {
        place.run(&words(&format!(
            "{line} --credential c --seed {seed} --profile local"
        )))
    };
    assert_eq!(run("send orders hello").code, Some(0));
    listener.event("message");
    run("listen orders").assert_error(1, &["lacks the right to hold orders", "--hold"]);
    run("send db x").assert_error(1, &["lacks the right to send to db"]);
    let mistaken = place.run(&words(
        "members --credential mesh.secret --seed 127.0.0.1:1",
    ));
    mistaken.assert_error(2, &["it is a mesh secret"]);

    let holder =
        format!("--json node --listen 127.0.0.1:0 --http 127.0.0.1:0 --credential c --seed {seed}");
    let holder = spawn(place.command(&words(&holder)));
    let url = format!(
        "{}metrics",
        holder.event("started")["http"].as_str().unwrap()
    );
    eventually("30 days are left", || {
        let metrics = tool("curl", &["-s", &url]).unwrap_or_default();
        let line = metrics
            .lines()
            .find(|line| line.starts_with("rolecast_credential_expiry_seconds{"));
        let left = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        left.is_some_and(|left| (2_591_000.0..=2_592_000.0).contains(&left))
    });

    let operator = format!("--seed {seed} --secret-file mesh.secret --profile local");
    let other = Place::new();
    issue(&other, "c");
    let foreign = format!("credential revoke {} {operator}", other.path("c").display());
    place
        .run(&words(&foreign))
        .assert_error(1, &["of another mesh", "nothing was revoked"]);
    let revoke = format!("credential revoke c {operator}");
    let refused = place.run(&words(&revoke));
    refused.assert_error(1, &["no node has the revocation on disk", "--state-dir"]);
    let with_disk = format!("node --listen 127.0.0.1:0 --state-dir state --seed {seed}");
    let _with_disk = place.start(&words(&with_disk));
    eventually("a node stores the revocation", || {
        place.run(&words(&revoke)).code == Some(0)
    });
    assert_eq!(
        ok(&place, &format!("credential revoked {operator}"))[0]["id"],
        id
    );
    run("members").assert_error(1, &["the credential shop has been revoked"]);
}

#[test]
fn a_rotation_under_load_restarts_nothing_and_loses_nothing() {
    let mut machine = Machine::new();
    machine.node = machine.node.replace("'local'", "'lan'");
    machine.start("elector = '1/3'\n[program.answer]\ncommand = './one'\nroles = ['answer']");
    let pids = machine.await_ready("answer");
    let place = &machine.place;
    let seed = &machine.addr;
    let command = |line: &str| {
        place.command(&words(&format!(
            "--json {line} --seed {seed} --listen 127.0.0.1:0"
        )))
    };
    let _electors = [2, 3].map(|seat| {
        spawn(command(&format!(
            "node --elector {seat}/3 --state-dir state-{seat} --secret-file mesh.secret"
        )))
    });
    let owner = spawn(command(
        "listen orders --unique --lease 2s --secret-file mesh.secret",
    ));
    let first = owner.event("owner");
    issue(place, "c");
    let (input, mut lines) = std::io::pipe().unwrap();
    let mut sender = spawn_with(command("send orders --credential c"), input);
    // This also waits until the attached program has the change.
    let await_secrets = |secrets: &Value, guest: &Value| {
        eventually("all nodes have read the file", || {
            let members = ok(
                place,
                &format!("members --seed {seed} --secret-file mesh.secret"),
            );
            let expected = |member: &Value| {
                if member["credential"].is_null() {
                    secrets
                } else {
                    guest
                }
            };
            members
                .iter()
                .filter(|member| member["secrets"] == *expected(member))
                .count()
                == 6
        });
    };
    let is_done = AtomicBool::new(false);
    let sent = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut sent = 0;
            while !is_done.load(Ordering::Relaxed) && sent < 30_000 {
                writeln!(lines, "{sent}").unwrap();
                sent += 1;
                std::thread::sleep(Duration::from_millis(5));
            }
            sent
        });
        let step = |name: &str| {
            ok(place, &format!("secret {name} --file mesh.secret"))[0]["secrets"].clone()
        };
        let old = step("show");
        await_secrets(&old, &old);
        await_secrets(&step("add"), &old);
        let both = step("promote");
        let new = json!([both[0]]);
        issue(place, "next");
        std::fs::rename(place.path("c"), place.path("former")).unwrap();
        std::fs::rename(place.path("next"), place.path("c")).unwrap();
        await_secrets(&both, &new);
        await_secrets(&step("retire"), &new);
        is_done.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    });
    drop(lines);
    for number in 0..sent {
        let event: Value = serde_json::from_str(&owner.line()).unwrap();
        let event = if event["event"] == "message" {
            event
        } else {
            assert_ne!(event["event"], "lost", "after {first}");
            owner.event("message")
        };
        assert_eq!(event["payload"], number.to_string(), "{event}");
    }
    assert_eq!(sender.wait(), Some(0));
    assert_eq!(
        (machine.answer().as_str(), machine.pids("answer")),
        ("one", pids)
    );
    let former = place.run(&words(&format!(
        "members --credential former --seed {seed}"
    )));
    former.assert_error(1, &["retired secret"]);
}

#[test]
fn retiring_without_promoting_is_not_reported_as_a_rotation() {
    let place = Place::new();
    let [before, _, after] =
        ["show", "add", "retire"].map(|step| place.run(&["secret", step, "--file", "mesh.secret"]));
    assert_eq!(after.stdout, before.stdout);
    assert!(after.stderr.contains("keeps the OLD secret"), "{after:?}");
}

#[test]
fn a_second_promote_says_that_it_switches_back() {
    let place = Place::new();
    let steps = ["add", "promote", "promote", "promote", "retire"];
    let said = steps.map(|step| place.run(&["secret", step, "--file", "mesh.secret"]).stderr);
    let warns = said.each_ref().map(|said| said.contains("warning"));
    assert_eq!(warns, [false, false, true, false, false], "{said:?}");
    assert!(said[2].contains("SWITCHES BACK"), "{said:?}");
    assert!(said[4].contains("only the new secret"), "{said:?}");
    assert!(!place.path("mesh.secret.newer").exists());
}

#[test]
fn a_note_that_cannot_be_used_is_named() {
    let place = Place::new();
    std::fs::create_dir(place.path("mesh.secret.newer")).unwrap();
    for step in ["add", "promote", "retire"] {
        let said = place.run(&["secret", step, "--file", "mesh.secret"]).stderr;
        assert!(said.contains("mesh.secret.newer cannot be"), "{said}");
    }
}

#[test]
fn an_attached_program_follows_a_daemon_that_has_missed_a_rotation() {
    let mut machine = Machine::new();
    machine.start("[program.answer]\ncommand = './one'\nroles = ['answer']");
    let pids = machine.await_ready("answer");
    let place = &machine.place;
    ok(place, "secret new --out next.secret");
    std::fs::rename(place.path("next.secret"), place.path("mesh.secret")).unwrap();
    let seed = &machine.addr;
    eventually("the program answers a holder of the new secret", || {
        let answer = place.visit(seed, &["request", "answer", "x", "--wait", "2s"]);
        answer.stdout.trim() == "one"
    });
    assert_eq!(machine.pids("answer"), pids);
}

#[test]
fn a_visitors_token_needs_no_mesh() {
    let line = "credential visitor --subscribe user:17:* --secret-file mesh.secret";
    let issued = ok(&Place::new(), line).remove(0);
    assert!(issued["token"].is_string(), "{issued}");
}
