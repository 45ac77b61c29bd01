//! Daemons answer for their processes.

use std::time::Duration;

use rolecast_membership::{Attached, Event, May, Profile, Record, RoleName};

use crate::net::{Net, Setup, id};

const SECOND: Duration = Duration::from_secs(1);

/// The daemons have the first places, and the processes are dealt out to them in turn.
fn hosts(seed: u64, daemons: usize, each: usize) -> Net {
    let mut net = Net::new(Setup::new(seed, Profile::Lan), daemons * (each + 1));
    for place in 0..daemons * (each + 1) {
        let mut record = Record::new(net.identity(place, 1));
        let daemon = place % daemons;
        record.attached = (place >= daemons).then(|| {
            Box::new(Attached {
                daemon: id(daemon),
                is_dialable: true,
                may: May::ALL,
            })
        });
        net.start_with(place, record, &[if place < daemons { 0 } else { daemon }]);
        net.run(Duration::from_millis(7));
    }
    net.run_until(SECOND * 60, Net::all_know_all)
        .expect("all join");
    net.run(SECOND * 10 + Duration::from_millis(seed * 137));
    net
}

/// What these places send in a minute.
fn sent_at_rest(net: &mut Net, places: [usize; 2]) -> [u64; 2] {
    let before = places.map(|place| net.sent_by(place));
    net.run(SECOND * 60);
    [0, 1].map(|at| net.sent_by(places[at]) - before[at])
}

fn false_alarms(net: &Net, dead: &[usize]) -> usize {
    let is_false = |event: &Event| match event {
        Event::Down(who) => dead.iter().all(|place| id(*place) != who.id),
        event => matches!(event, Event::Renewed(_)),
    };
    net.events
        .iter()
        .filter(|(_, _, event)| is_false(event))
        .count()
}

#[test]
fn at_rest_a_process_only_answers_its_daemon_whose_cost_is_that_of_its_own_processes() {
    for daemons in [1, 2, 10] {
        let [daemon, process] = sent_at_rest(&mut hosts(1, daemons, 8), [0, daemons]);
        // 30 heartbeats, and now and then a daemon asks a random member for others.
        assert!(process <= 33, "{process} with {daemons} daemons");
        // A heartbeat for each process, and its share of the daemons' probes and digests.
        assert!(daemon < 8 * 30 + 170, "{daemon} with {daemons} daemons");
    }
}

#[test]
fn the_end_of_a_process_is_known_everywhere_at_once() {
    let mut net = hosts(1, 10, 4);
    net.crash(10);
    net.call(1, |other, now| other.declare_ended(now, id(10)));
    net.run(SECOND / 2);
    assert!(
        net.view(1).member(id(10)).is_some(),
        "only its daemon knows"
    );
    net.call(0, |daemon, now| daemon.declare_ended(now, id(10)));
    assert!(net.run_until(SECOND / 4, Net::all_know_all).is_some());
}

#[test]
fn a_process_that_hangs_is_declared_down_in_the_time_of_the_profile() {
    for (seed, daemons) in (0..4).flat_map(|seed| [1, 2, 10].map(|daemons| (seed, daemons))) {
        let mut net = hosts(seed, daemons, 4);
        net.crash(daemons);
        let took = net.run_until(SECOND * 10, Net::all_know_all);
        assert!(took.is_some(), "seed {seed}, {daemons} daemons");
        assert_eq!(false_alarms(&net, &[daemons]), 0);
    }
}

#[test]
fn processes_outlive_their_daemon_and_are_then_probed_themselves() {
    for (seed, daemons) in (0..4).flat_map(|seed| [1, 2, 10].map(|daemons| (seed, daemons))) {
        let mut net = hosts(seed, daemons, 4);
        for (place, within) in [(0, 25), (daemons, 15)] {
            net.crash(place);
            let took = net.run_until(SECOND * within, Net::all_know_all);
            assert!(
                took.is_some(),
                "seed {seed}, {daemons} daemons, place {place}"
            );
            net.run(SECOND * 20);
        }
        assert_eq!(false_alarms(&net, &[0, daemons]), 0);

        net.start(0, 2, &[2 * daemons]);
        net.run_until(SECOND * 20, Net::all_know_all)
            .expect("it joins");
        net.run(SECOND * 30);
        let sent = sent_at_rest(&mut net, [2 * daemons, 3 * daemons]);
        assert!(sent.iter().all(|sent| *sent <= 33), "{sent:?}");
    }
}

#[test]
fn a_machine_that_fails_is_declared_down_with_all_its_processes() {
    for (seed, daemons) in (0..4).flat_map(|seed| [2, 10].map(|daemons| (seed, daemons))) {
        let mut net = hosts(seed, daemons, 8);
        let machine = Vec::from_iter((0..9).map(|number| number * daemons));
        machine.iter().for_each(|place| net.crash(*place));
        let took = net.run_until(SECOND * 25, Net::all_know_all);
        assert!(took.is_some(), "seed {seed}, {daemons} daemons");
        assert_eq!(false_alarms(&net, &machine), 0);
    }
}

#[test]
fn loss_alone_gets_no_process_declared_down() {
    for seed in 0..4 {
        let mut net = hosts(seed, 3, 4);
        net.set_loss(20);
        net.run(SECOND * 120);
        assert_eq!(false_alarms(&net, &[]), 0, "seed {seed}");
    }
}

#[test]
fn a_burst_of_news_reaches_the_processes_of_a_large_mesh_in_a_few_batches() {
    let mut net = hosts(1, 4, 40);
    let before = net.sent_by(0);
    for place in 4..164 {
        let role = RoleName::new("news").unwrap();
        net.call(place, |process, now| process.take_up(now, role, 0).unwrap());
        net.run(Duration::from_millis(5));
    }
    assert!(net.run_until(SECOND * 5, Net::all_know_all).is_some());
    let sent = net.sent_by(0) - before;
    assert!(sent < 160 * 40 / 3, "{sent}");
}

#[test]
fn a_daemon_that_has_stalled_sends_its_next_heartbeats_at_once() {
    let mut net = hosts(1, 2, 4);
    net.crash(2);
    net.call(0, |daemon, now| daemon.declare_ended(now, id(2)));
    net.pause(0, SECOND * 3);
    net.run(SECOND * 3 + Duration::from_millis(300));
    assert!(net.view(0).member(id(2)).is_none());
    net.run(SECOND * 3);
    assert!(net.view(4).is_watched());
}

#[test]
fn the_processes_of_a_large_mesh_wait_quietly_while_their_daemons_stall() {
    let mut net = hosts(1, 4, 40);
    net.run(SECOND * 30);
    let sent = |net: &Net| (4..164).map(|place| net.sent_by(place)).sum::<u64>();
    let before = sent(&net);
    (0..4).for_each(|place| net.pause(place, SECOND * 7));
    net.run(SECOND * 7);
    assert_eq!(sent(&net), before);
    net.run(SECOND * 20);
    assert_eq!(false_alarms(&net, &[]), 0);
}

#[test]
fn a_lone_survivor_does_not_take_itself_for_deaf() {
    let mut net = hosts(1, 2, 2);
    [2, 4].into_iter().for_each(|place| net.leave(place));
    net.run(SECOND * 10);
    [1, 3, 5].into_iter().for_each(|place| net.crash(place));
    assert!(net.run_until(SECOND * 15, Net::all_know_all).is_some());
}

/// Three daemons, of which the last has five processes and is cut off. Returns the places that rejoin when the network heals.
fn rejoined_after_a_split(seed: u64) -> Vec<usize> {
    let mut net = Net::new(Setup::new(seed, Profile::Lan), 8);
    for place in 0..8 {
        let mut record = Record::new(net.identity(place, 1));
        record.attached = (place >= 3).then(|| {
            Box::new(Attached {
                daemon: id(2),
                is_dialable: true,
                may: May::ALL,
            })
        });
        net.start_with(place, record, &[if place < 3 { 0 } else { 2 }]);
    }
    net.run(SECOND * 20);
    net.split(|place| u32::from(place >= 2));
    net.run(SECOND * 90);
    assert_eq!([0, 2].map(|at| net.view(at).members().count()), [1, 5]);
    let since = net.now();
    net.heal();
    net.run(SECOND * 60);
    assert!(net.all_know_all(), "seed {seed}");
    let renewed = net.seen(since, |event| matches!(event, Event::Renewed(_)));
    let mut places = Vec::from_iter(renewed.into_iter().map(|(_, place)| place));
    places.sort_unstable();
    places
}

#[test]
fn one_machine_with_many_processes_does_not_outweigh_two_machines() {
    for seed in 0..10 {
        let rejoined = rejoined_after_a_split(seed);
        assert_eq!(rejoined, [2, 3, 4, 5, 6, 7], "seed {seed}");
    }
}

#[test]
fn what_starts_on_the_smaller_side_makes_no_node_of_the_larger_one_rejoin() {
    // A daemon, or its process.
    for (seed, restarted) in (0..16).zip([3, 7].into_iter().cycle()) {
        let mut net = hosts(seed, 4, 1);
        net.run(SECOND * 30);
        net.split(|place| u32::from(place % 4 == 3));
        net.run(SECOND * (1 + seed as u32 / 2 * 4));
        let mut record = Record::new(net.identity(restarted, 1_000));
        record
            .attached
            .clone_from(&net.view(restarted).record().attached);
        net.crash(restarted);
        net.start_with(restarted, record, &[0, 3, 7]);
        net.run(SECOND * 240);
        let since = net.now();
        net.heal();
        net.run(SECOND * 90);
        assert!(net.all_know_all(), "seed {seed}");
        let renewed = net.seen(since, |event| matches!(event, Event::Renewed(_)));
        let is_cut_off = |(_, place): &(_, usize)| place % 4 == 3;
        assert!(renewed.iter().all(is_cut_off), "seed {seed}: {renewed:?}");
    }
}
