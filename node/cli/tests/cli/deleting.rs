//! The commands that delete or replace something say what, and in which mesh.

use std::net::TcpListener;

use rolecast_test_support::{eventually, run};
use serde_json::{Value, json};

use crate::machine::Machine;

/// These fields of the last event that a command prints.
#[track_caller]
fn fields(machine: &Machine, line: &str, keys: &str) -> Value {
    let events = machine.shell(&format!("rolecast {line} --json")).objects();
    let event = events.last().unwrap();
    keys.split(' ').map(|key| event[key].clone()).collect()
}

#[test]
fn a_purge_takes_what_its_dry_run_has_counted() {
    let machine = Machine::with_store();
    let _worker = machine.attach(&["work", "mail", "--with", "grep good"]);
    machine.shell(
        "job() { rolecast submit mail --keep 1d --attempts 1 --text \"$@\"; }
        ! job bad -H to=ada && job later --delay 1h --no-wait && job good && ! job bad && ! job bad",
    );
    let counts = "event messages unfinished dead results";
    let plan = |flags: &str| {
        fields(
            &machine,
            &format!("kept purge mail --dry-run {flags}"),
            counts,
        )
    };
    assert_eq!(plan(""), json!(["purge-plan", 5, 1, 3, 1]));
    assert_eq!(plan("--finished"), json!(["purge-plan", 1, 0, 0, 1]));
    assert_eq!(plan("--dead"), json!(["purge-plan", 3, 0, 3, 0]));
    assert_eq!(plan("--dead --older 1h")[1], 0);
    assert_eq!(plan("--dead --where to=ada")[1], 1);
    assert_eq!(plan("--dead --position 2")[1], 0);
    let purged = fields(&machine, "kept purge mail --dead", counts);
    assert_eq!(purged, json!(["purged", 3, 0, 3, 0]));

    let purged = machine.shell("rolecast kept purge mail");
    assert_eq!(purged.stdout, "purged 2 messages of mail\n");
    let note = "host.sock: 1 unfinished message, 0 dead letters and 1 result";
    assert!(purged.stderr.contains(note), "{purged:?}");
}

#[test]
fn a_dead_letter_stays_while_another_consumer_waits_for_it() {
    let machine = Machine::with_store();
    machine.shell("rolecast kept consumer orders shipping");
    let billing = "work orders --kept --as billing --attempts 1 --with false";
    let _worker = machine.attach(&Vec::from_iter(billing.split(' ')));
    machine.shell("! rolecast send orders x --keep 1h --until-taken");
    let purged = machine.shell("rolecast kept purge orders --dead");
    assert!(
        purged.stderr.contains("still has 1 dead letter"),
        "{purged:?}"
    );

    for (flags, event) in [("--dry-run", "forget-plan"), ("", "forgotten")] {
        let line = format!("kept forget orders shipping {flags}");
        assert_eq!(
            fields(&machine, &line, "event unfinished"),
            json!([event, 1])
        );
    }
    assert_eq!(
        fields(&machine, "kept purge orders --dead", "messages"),
        json!([1])
    );
}

#[test]
fn replacements_are_named_and_dry_runs_change_nothing() {
    let machine = Machine::with_store();
    let says = |line: &str, expected: &str| {
        let ended = machine.shell(line);
        let said = ended.stdout + &ended.stderr;
        assert!(said.contains(expected), "{line}: {said}");
    };
    let set = "rolecast schedule set leap --queue mail --cron '0 3 29 2 *'";
    machine.shell(&format!("{set} --text all"));
    says(set, "changed the payload from all to (not set)");
    says(
        &format!("echo all | {set}"),
        "the standard input was not read",
    );
    assert_eq!(machine.shell(&format!(": | {set}")).stderr, "");
    says(
        "rolecast schedule remove leap --dry-run",
        "would remove leap",
    );
    says(
        "rolecast schedule remove leap",
        "in the mesh of the daemon at",
    );

    says(
        "rolecast kept limit mail 1K && rolecast kept limit mail none",
        "the limit was 1.0 KiB",
    );
    let consumer = "rolecast kept consumer mail --attempts";
    says(
        &format!("{consumer} 5 && {consumer} 2"),
        "changed the attempts from 5 to 2",
    );

    machine.shell("rolecast credential new --name shop --out shop --secret-file mesh.secret");
    says("rolecast credential revoke shop --dry-run", "would revoke");
    assert!(!machine.ok(&["credential", "revoked"]).contains("shop"));
    machine.shell("rolecast secret new --out other && rolecast secret add --file other");
    says(
        "rolecast secret retire --file other --dry-run",
        "would remove",
    );
    says("rolecast secret show --file other", "and trusts");
}

#[test]
fn a_url_of_another_mesh_is_warned_of() {
    let machine = Machine::with_store();
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = other.local_addr().unwrap();
    let warns = |url: &str, line: &str| {
        let ended = machine.shell(&format!("export ROLECAST_URL={url}; rolecast {line}"));
        ended.stderr.contains("ROLECAST_URL points to")
    };
    for line in ["kept purge orders --dry-run", "programs"] {
        eventually("a warning", || warns(&format!("http://{other}"), line));
        assert!(!warns(&machine.page, line), "{line}");
    }
    let named = format!("members --seed {} --secret-file mesh.secret", machine.addr);
    assert!(!warns(&format!("http://{other}"), &named));
}

#[test]
fn nothing_is_deleted_while_the_url_names_another_mesh() {
    let machine = Machine::with_store();
    machine.shell("rolecast send orders x --keep 1h");
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = format!("http://{}", other.local_addr().unwrap());
    let seed = machine.addr.to_string();
    let by_seed = [
        ("ROLECAST_SEED", seed.as_str()),
        ("ROLECAST_SECRET_FILE", "mesh.secret"),
    ];
    for line in [
        "kept purge orders",
        "kept forget orders billing",
        "kept rewind orders billing --from 1",
        "kept recover --yes",
        "kept readmit 1",
        "schedule remove nightly",
        "credential revoke ababababababababababab00ffffffff",
        "electors resize 1",
        "electors recover --yes",
    ] {
        for variables in [&[][..], &by_seed] {
            let mut command = machine.command(&Vec::from_iter(line.split(' ')));
            command
                .env("ROLECAST_URL", &other)
                .envs(variables.iter().copied());
            run(command, "").assert_error(2, &["ROLECAST_URL points to", "has done nothing"]);
        }
    }
    let mut command = machine.command(&["kept", "purge", "mail"]);
    command.env("ROLECAST_URL", &machine.page).envs(by_seed);
    assert_eq!(run(command, "").stdout, "purged 0 messages of mail\n");
    let purge = |url: &str, flags: &str| {
        let line = format!("export ROLECAST_URL={url}; rolecast kept purge orders {flags}");
        machine.shell(&line).stdout
    };
    assert_eq!(purge(&machine.page, ""), "purged 1 message of orders\n");
    assert_eq!(
        purge(&other, "--config node.toml"),
        "purged 0 messages of orders\n"
    );
}
