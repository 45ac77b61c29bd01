//! Records with tens of thousands of roles.

use std::ops::Range;
use std::time::Duration;

use rolecast_membership::{Profile, ROLES_MAX, RecordError, RoleName};

use crate::net::{Net, Setup, id};

const SECOND: Duration = Duration::from_secs(1);

/// One in four is a pattern.
fn user(number: usize) -> RoleName {
    let star = if number.is_multiple_of(4) { ":*" } else { "" };
    RoleName::address(&format!("user:{number}{star}")).expect("a good name")
}

fn hold(net: &mut Net, numbers: Range<usize>) {
    for number in numbers {
        let held = net.call(0, |node, now| node.take_up(now, user(number), 0));
        held.expect("it is within the limit");
    }
}

/// Waits until all others have the current version of node 0's record, and compares the copies.
#[track_caller]
fn await_copies(net: &mut Net) {
    let others = net.running().len() - 1;
    let known = net.run_until(SECOND * 30, |net| net.knowing(0) == others);
    known.expect("all learn");
    for place in net.running().into_iter().skip(1) {
        let copy = net.view(place).member(id(0)).expect("it is a member");
        assert!(copy.record == *net.view(0).record(), "at {place}");
    }
}

#[test]
fn a_change_costs_at_most_twice_the_bytes_with_fifty_thousand_roles_as_with_ten() {
    let bytes_with = |held: usize| {
        let mut net = Net::joined(Setup::new(1, Profile::Lan), 6);
        hold(&mut net, 0..held);
        await_copies(&mut net);
        net.run(SECOND * 30);
        net.kept = Some(Vec::new());
        for _ in 0..10 {
            hold(&mut net, held..held + 1);
            net.run(SECOND);
            net.call(0, |node, now| node.drop_role(now, &user(held)));
            net.run(SECOND);
            assert_eq!(net.knowing(0), 5);
        }
        let sent = net.kept.iter().flatten();
        sent.map(|(_, bytes)| bytes.len()).sum::<usize>() / 20
    };
    let few = bytes_with(10);
    let many = bytes_with(50_000);
    println!("bytes for each change: {few} with 10 roles, {many} with 50,000");
    assert!(many <= 2 * few);
}

#[test]
fn a_thousand_changes_a_second_reach_members_that_join_or_lose_packets() {
    let mut net = Net::new(Setup::new(2, Profile::Lan), 4);
    net.start(0, 1, &[]);
    hold(&mut net, 0..20_000);
    net.set_loss(10);
    for number in 0..3_000 {
        if number % 1_000 == 0 {
            net.start(1 + number / 1_000, 1, &[0]);
        }
        hold(&mut net, 20_000 + number..20_001 + number);
        net.call(0, |node, now| node.drop_role(now, &user(number)));
        net.run(SECOND / 500);
    }
    await_copies(&mut net);
    // A name takes about twenty bytes, and each of three members needs 26,000 names.
    let needed = 3 * 26_000 * 20;
    assert!(net.frame_bytes < 2 * needed, "{}", net.frame_bytes);
}

#[test]
fn the_role_beyond_the_limit_is_refused_until_another_is_dropped() {
    let mut net = Net::joined(Setup::new(3, Profile::Lan), 2);
    hold(&mut net, 0..ROLES_MAX);
    let roles = ROLES_MAX + 1;
    let refused = net.call(0, |node, now| node.take_up(now, user(roles), 0));
    assert_eq!(refused, Err(RecordError::TooManyRoles { roles }));
    net.call(0, |node, now| node.drop_role(now, &user(0)));
    hold(&mut net, roles..roles + 1);
    await_copies(&mut net);
}
