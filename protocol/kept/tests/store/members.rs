//! The log names its members: replaced machines stay out, seats come and go while the store works, and stores that meet stay apart.

use rolecast_kept::simulated::Image;
use rolecast_kept::{Keeper, Order, Participation, Query, Reply, Trouble};
use rolecast_queue::Outcome;

use crate::cluster::{Cluster, Event, Input};
use crate::recovery::{PAYLOADS, filled};
use crate::script::consumer;
use crate::sweep;

impl Cluster {
    /// Starts a further machine with these files.
    fn boot(&mut self, seat: u8, seats: u8, image: Image) -> usize {
        let node = self.add(seat, seats);
        self.replace_disk(node, image);
        node
    }

    fn resize_to(&mut self, seats: u8) {
        self.all().for_each(|node| self.ask_for_seats(node, seats));
        self.await_members(seats.into());
    }

    fn store_id(&self, node: usize) -> Option<u64> {
        self.status(node)?.affiliation?.store
    }
}

/// Seats 3 and 2 move. Their former machines boot together, cut off, and are there when the new ones restart.
pub(crate) fn retired_machines_return(seed: u64) {
    let mut cluster = filled(3, seed);
    let mut retired = Vec::new();
    for node in [2, 1] {
        cluster.kill(node);
        retired.push((node as u8 + 1, cluster.images().remove(node)));
        cluster.replace_disk(node, Image::new());
        cluster.await_health();
    }
    cluster.store("a", b"later");
    cluster.split(&[0, 1, 2]);
    for (seat, image) in retired {
        let node = cluster.boot(seat, 3, image);
        cluster.nodes[node].is_seated = true;
    }
    cluster.run_for(15_000);
    assert!(!cluster.offer(3, "rack", 2_000) && !cluster.offer(4, "rack", 2_000));
    cluster.network.filter = None;
    for node in [2, 1] {
        cluster.kill(node);
        cluster.run_for(15_000);
        cluster.start(node);
        cluster.await_members(3);
    }
    for node in [3, 4] {
        assert_eq!(cluster.participation(node), Some(Participation::Retired));
    }
    assert_eq!(cluster.payloads("a").len(), PAYLOADS.len() + 1);
}

#[test]
fn retired_machines_confirm_nothing_and_take_no_seat() {
    sweep(4, retired_machines_return);
}

#[test]
fn a_retired_keeper_is_readmitted_only_to_an_empty_seat() {
    let mut cluster = filled(3, 1);
    let former = cluster.images().remove(2);
    cluster.replace_disk(2, Image::new());
    cluster.await_health();
    let retired = cluster.boot(3, 3, former);
    cluster.run_for(2_000);
    let refusal = cluster.ask_node(retired, Query::Readmit);
    assert!(
        matches!(refusal, Some(Reply::Unavailable(_))),
        "{refusal:?}"
    );
    cluster.kill(2);
    cluster.run_for(15_000);
    assert_eq!(cluster.participation(retired), Some(Participation::Retired));
    assert_eq!(
        cluster.ask_node(retired, Query::Readmit),
        Some(Reply::Count(1))
    );
    cluster.await_members(3);
    cluster.start(2);
    cluster.kill(0);
    cluster.run_for(2_000);
    assert_eq!(cluster.participation(2), Some(Participation::Retired));
    assert_eq!(cluster.payloads("a"), PAYLOADS);
}

#[test]
fn seats_come_and_go_and_positions_go_on() {
    sweep(6, |seed| {
        let mut cluster = filled(1, seed);
        for seat in 2..=5 {
            cluster.boot(seat, 5, Image::new());
        }
        for (position, seats) in (4..).zip([3, 5, 3, 1]) {
            // Any member may lead when its seat is removed.
            if seats < 5 && position > 4 {
                let leader = cluster.await_leader();
                cluster.kill(leader);
                cluster.await_leader();
                cluster.start(leader);
                cluster.await_members(usize::from(seats) + 2);
            }
            let began_ms = cluster.now_ms;
            cluster.resize_to(seats);
            assert!(cluster.now_ms - began_ms < 2_000);
            assert_eq!(cluster.store("a", b"next"), position);
        }
        cluster.run_for(1_000);
        for node in 1..5 {
            assert_eq!(cluster.participation(node), Some(Participation::Retired));
        }
        cluster.cut_all_power();
        cluster.start(0);
        assert_eq!(cluster.payloads("a").len(), PAYLOADS.len() + 4);
    });
}

#[test]
fn a_keeper_that_remains_alone_first_repairs_damage_that_nobody_has_read() {
    sweep(4, |seed| {
        let mut cluster = Cluster::founded(3, 64 << 20, seed);
        // These take more than one step to verify.
        for _ in 0..3 {
            cluster.store("a", &vec![0; 600_000]);
        }
        cluster.store("b", b"precious");
        cluster.run_for(1_000);
        assert!(cluster.nodes[0].disk.lock().rot(b"precious"));
        cluster.resize_to(1);
        cluster.kill(1);
        cluster.kill(2);
        assert_eq!(cluster.payloads("b"), ["precious"]);
    });
}

/// Three keepers with 600 KB of messages.
fn well_filled() -> Cluster {
    let mut cluster = Cluster::founded(3, 1 << 20, 1);
    cluster.store("b", b"precious");
    for _ in 0..30 {
        cluster.store("a", &vec![0; 20_000]);
    }
    cluster.run_for(1_000);
    cluster
}

#[test]
fn a_newcomer_whose_disk_barely_takes_the_messages_becomes_a_member() {
    let mut cluster = well_filled();
    cluster.nodes[2].disk.lock().capacity = 600_000;
    cluster.replace_disk(2, Image::new());
    cluster.run_for(15_000);
    assert_eq!(cluster.participation(2), Some(Participation::Copying));
    while cluster.participation(2) == Some(Participation::Copying) {
        assert!(cluster.now_ms < 200_000, "{}", cluster.describe());
        cluster.nodes[2].disk.lock().capacity += 16 << 10;
        cluster.run_for(10_000);
    }
    cluster.await_members(3);
}

#[test]
fn a_keeper_beyond_its_limit_saves_its_repairs_so_that_the_members_can_change() {
    let mut cluster = well_filled();
    cluster.bytes_max = 256 << 10;
    cluster.kill(0);
    cluster.start(0);
    // The cluster compares all files with this limit, and the keeper has read the lower one.
    cluster.bytes_max = 1 << 20;
    cluster.await_members(3);
    assert!(cluster.nodes[0].disk.lock().rot(b"precious"));
    cluster.resize_to(1);
    // The removed keepers stay until the remaining keeper has the change on its disk.
    cluster.run_for(1_000);
    cluster.cut_all_power();
    cluster.start(0);
    assert_eq!(cluster.payloads("b"), ["precious"]);
}

#[test]
fn removed_keepers_return_when_all_members_ask_for_their_seats() {
    sweep(4, |seed| {
        let mut cluster = filled(3, seed);
        cluster.resize_to(1);
        cluster.run_for(15_000);
        assert_eq!(cluster.participation(2), Some(Participation::Retired));
        cluster.resize_to(3);
        cluster.kill(0);
        // Both may campaign at once, and the first winner then yields to the other, which a client follows by itself.
        cluster.await_leader();
        cluster.run_for(100);
        assert_eq!(cluster.payloads("a"), PAYLOADS);
    });
}

#[test]
fn a_spare_joins_after_a_resize_and_a_recovery() {
    let mut cluster = filled(3, 1);
    cluster.resize_to(1);
    cluster.ask(Query::Recover { is_dry_run: false });
    cluster.resize_to(3);
}

#[test]
fn a_leader_that_stays_keeps_its_attempts() {
    let mut cluster = filled(1, 1);
    let billing = consumer("a", "b");
    let taken = cluster.take(&billing, 1);
    for seat in 2..=3 {
        cluster.boot(seat, 3, Image::new());
    }
    cluster.resize_to(3);
    let is_end = |event: &Event| matches!(event, Event::Order(_, _, Order::Retire));
    assert!(!cluster.events.iter().any(is_end));
    cluster.end_all(&billing, &taken, &Outcome::Done("".into()));
    assert_eq!(cluster.consumer_of("a").waiting, 2);
}

/// The procedure of release 0.1.3, in which the remaining seat restarts first.
#[test]
fn one_keeper_that_asks_for_one_seat_gets_it_only_when_the_others_leave() {
    let mut cluster = filled(3, 1);
    cluster.kill(0);
    cluster.nodes[0].seats = 1;
    cluster.start(0);
    cluster.run_for(15_000);
    cluster.await_members(3);
    cluster.store("a", b"later");
    cluster.kill(1);
    cluster.give(2, Input::Leaving);
    cluster.await_that("the removal", |cluster| {
        let keeper = cluster.nodes[2].keeper.as_ref();
        keeper.is_some_and(|keeper| !keeper.is_needed_to_shrink())
    });
    cluster.kill(2);
    assert_eq!(cluster.payloads("a").len(), PAYLOADS.len() + 1);
}

/// Seat 3 leads, and removes seats 2 and 3. Seat 1 has the entry, but cannot fetch its commit.
fn removed_with_the_only_commit() -> Cluster {
    let mut cluster = filled(3, 1);
    while cluster.await_leader() != 2 {
        let leader = cluster.await_leader();
        cluster.kill(leader);
        cluster.await_leader();
        cluster.start(leader);
        cluster.await_health();
    }
    cluster.network.filter = Some(Box::new(|_, _, kind| kind != "Fetch"));
    cluster.kill(1);
    cluster.ask_for_seats(0, 1);
    cluster.give(2, Input::Leaving);
    cluster.await_that("the removal", |cluster| {
        cluster.participation(2) == Some(Participation::Retired)
    });
    cluster
}

#[test]
fn a_removed_keeper_stays_until_the_others_know_of_that() {
    let mut cluster = removed_with_the_only_commit();
    let is_needed = |cluster: &Cluster| {
        let keeper = cluster.nodes[2].keeper.as_ref();
        keeper.is_some_and(Keeper::is_needed_to_shrink)
    };
    assert!(!cluster.run_until(500, |cluster| !is_needed(cluster)));
    cluster.network.filter = None;
    cluster.await_that("the next configuration", |cluster| !is_needed(cluster));
    cluster.kill(2);
    assert_eq!(cluster.payloads("a"), PAYLOADS);
}

#[test]
fn a_store_is_recovered_whose_last_resize_only_a_removed_keeper_knew() {
    let mut cluster = removed_with_the_only_commit();
    cluster.kill(2);
    cluster.network.filter = None;
    cluster.run_for(5_000);
    cluster.states = None;
    let reply = cluster.ask_node(0, Query::Recover { is_dry_run: false });
    assert!(matches!(reply, Some(Reply::Recovery(_))), "{reply:?}");
    assert_eq!(cluster.payloads("a"), PAYLOADS);
}

#[test]
fn a_recovery_discards_no_newer_copy_that_answers() {
    let mut cluster = filled(3, 1);
    cluster.kill(0);
    cluster.store("a", b"later");
    cluster.cut_all_power();
    cluster.nodes[0].seats = 1;
    cluster.nodes[1].seat = 4;
    cluster.start(0);
    cluster.start(1);
    cluster.run_for(2_000);
    let reply = cluster.ask_node(0, Query::Recover { is_dry_run: false });
    let is_refused =
        matches!(&reply, Some(Reply::Unavailable(why)) if why.to_string().contains("newer copy"));
    assert!(is_refused, "{reply:?}");
}

/// Starts the keepers of a second store, and lets the two meet.
fn meet(first: &mut Cluster, second: &Cluster) {
    first.states = None;
    for (seat, image) in (1..).zip(second.images()) {
        first.boot(seat, 3, image);
    }
    first.split(&[0, 1, 2]);
    first.run_for(3_000);
    // The electors' seats go to the second site.
    for node in first.all() {
        first.nodes[node].is_seated = node >= 3;
        first.give(node, Input::Seat);
    }
    first.network.filter = None;
    first.run_for(5_000);
}

#[test]
fn a_store_without_messages_yields() {
    let mut cluster = filled(3, 1);
    let mut empty = Cluster::founded(3, cluster.bytes_max, 2);
    empty.subscribe(&consumer("a", "b"));
    meet(&mut cluster, &empty);
    for node in 3..6 {
        assert_eq!(cluster.store_id(node), None);
        assert_eq!(cluster.participation(node), Some(Participation::Standby));
    }
    assert_eq!(cluster.store("a", b"next"), 4);
    // They are spares now.
    for node in 0..3 {
        cluster.kill(node);
        cluster.await_members(3);
    }
    assert_eq!(cluster.payloads("a").len(), 4);
}

#[test]
fn spares_found_no_store_while_the_members_are_away() {
    let mut cluster = filled(3, 1);
    let spares = [1, 2, 3].map(|seat| cluster.boot(seat, 3, Image::new()));
    cluster.run_for(2_000);
    (0..3).for_each(|node| cluster.kill(node));
    for node in spares {
        cluster.nodes[node].is_seated = true;
        cluster.give(node, Input::Seat);
    }
    cluster.run_for(30_000);
    assert_eq!(spares.map(|node| cluster.store_id(node)), [None; 3]);
    (0..3).for_each(|node| cluster.start(node));
    assert_eq!(cluster.payloads("a"), PAYLOADS);
}

#[test]
fn of_two_stores_without_messages_one_goes_on() {
    let mut cluster = Cluster::founded(3, 1 << 20, 1);
    meet(&mut cluster, &Cluster::founded(3, 1 << 20, 2));
    let mut stores = Vec::from_iter(cluster.all().filter_map(|node| cluster.store_id(node)));
    stores.dedup();
    assert_eq!(stores.len(), 1);
    assert_eq!(cluster.store("a", b"first"), 1);
}

#[test]
fn two_stores_with_messages_stay_apart() {
    let mut cluster = filled(3, 1);
    let mut second = filled(3, 2);
    second.store("a", b"only here");
    meet(&mut cluster, &second);
    let newcomer = cluster.boot(4, 5, Image::new());
    cluster.run_for(3_000);
    assert_eq!(cluster.troubles()[newcomer], Some(Trouble::two_stores()));
    for node in 0..6 {
        let rival = cluster.status(node).and_then(|own| own.affiliation?.rival);
        let other = cluster.store_id((node + 3) % 6);
        assert_eq!(
            rival.map(|own| (Some(own.store), own.is_present)),
            Some((other, true))
        );
    }
    assert_eq!(cluster.payloads("a"), PAYLOADS);
    (0..3).for_each(|node| cluster.kill(node));
    assert_eq!(cluster.payloads("a").len(), PAYLOADS.len() + 1);
}

#[test]
fn of_two_copies_of_a_member_only_one_votes() {
    let mut cluster = filled(3, 1);
    let image = cluster.images().remove(2);
    let twin = cluster.boot(3, 3, image);
    cluster.run_for(5_000);
    cluster.await_members(3);
    assert_eq!(cluster.participation(twin), Some(Participation::Standby));
    assert_eq!(cluster.store("a", b"next"), 4);
}
