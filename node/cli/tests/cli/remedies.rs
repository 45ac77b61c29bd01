//! The commands in the remedies of `rolecast doctor`, pasted into a shell.

use rolecast_test_support::{eventually, eventually_some};

use crate::machine::Machine;

/// The remedy of the finding that is written as its kind and its subject.
fn remedy(machine: &Machine, finding: &str) -> Option<String> {
    let (kind, subject) = finding.split_once(' ').unwrap();
    let found = machine.run(&["doctor", "--json"]).objects();
    let own = found
        .iter()
        .find(|own| own["kind"] == kind && own["subject"] == subject)?;
    Some(own["remedy"].as_str()?.to_owned())
}

/// Runs each command of a remedy while the finding is there.
#[track_caller]
fn follow(machine: &Machine, finding: &str) {
    let await_remedy = || eventually_some(finding, || remedy(machine, finding));
    let text = await_remedy();
    let quoted = text.split('`').skip(1).step_by(2);
    let commands = Vec::from_iter(quoted.filter(|quoted| quoted.starts_with("rolecast ")));
    assert!(!commands.is_empty(), "{text}");
    for command in commands {
        await_remedy();
        machine.shell(command);
    }
}

#[track_caller]
fn cure(machine: &Machine, finding: &str) {
    follow(machine, finding);
    eventually("the finding has ended", || {
        remedy(machine, finding).is_none()
    });
}

#[test]
fn the_remedy_for_dead_letters_leaves_the_waiting_jobs() {
    let machine = Machine::with_store();
    let _worker = machine.attach(&["work", "ada's", "--with", "exit 1"]);
    let submit = "rolecast submit \"ada's\" --keep 1d --no-wait --attempts 1";
    machine.shell(&format!(
        "{submit} --text later --delay 1h && {submit} --text broken"
    ));
    cure(&machine, "dead-letters ada's");
    assert_eq!(machine.ok(&["kept", "read", "ada's", "--raw"]), "later");

    machine
        .shell("rolecast schedule set --queue \"ada's\" --cron '0 3 29 2 *' --attempts 1 -- -leap");
    machine.shell("rolecast schedule run -- -leap");
    follow(&machine, "schedule-failing -leap");
}

#[test]
fn the_remedies_for_kept_messages_that_wait() {
    let machine = Machine::with_store();
    machine.shell("rolecast kept consumer letters billing && rolecast kept pause letters billing");
    machine.shell("rolecast send letters x --keep 1h && rolecast kept limit letters 1");
    cure(&machine, "paused rolecast:kept:billing:letters");
    cure(&machine, "role-full letters");
    machine.shell("rolecast jobs rolecast:kept:billing:letters");

    let _worker = machine.attach(&["work", "resize", "--with", "cat"]);
    machine.shell("rolecast send resize x --keep 1h");
    cure(&machine, "no-consumer resize");
}

#[test]
fn a_consumer_that_a_stray_job_has_added_can_be_removed() {
    let machine = Machine::with_store();
    let _billing = machine.attach(&[
        "work", "orders", "--kept", "--as", "billing", "--with", "cat",
    ]);
    machine.shell("rolecast kept consumer orders billing");
    machine.shell("rolecast submit orders --text x --keep 1h --no-wait");
    cure(&machine, "no-worker orders");
}

#[test]
fn receivers_of_another_kind_are_named() {
    let machine = Machine::with_store();
    let _consumer = machine.attach(&["listen", "bills", "--kept", "--as", "tax"]);
    eventually("the publisher warns", || {
        let published = machine.shell("rolecast publish bills x");
        published.stderr.contains("bills has workers or consumers")
    });
}
