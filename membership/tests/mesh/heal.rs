//! Partitions heal.

use std::time::Duration;

use rolecast_membership::{Event, Profile, RoleName};
use rolecast_test_support::effort;

use crate::net::{Net, Setup, addr};

const SECOND: Duration = Duration::from_secs(1);

/// How long a split of `time` takes to heal, and how many renewals it costs: the worst over `seeds`.
fn heal(
    profile: Profile,
    places: usize,
    part_of: impl Fn(usize) -> u32 + Copy,
    time: Duration,
    loss_percent: u32,
) -> (Duration, usize) {
    let mut worst = (Duration::ZERO, 0);
    for seed in 0..10 {
        let mut net = Net::joined(Setup::new(seed, profile), places);
        net.set_loss(loss_percent);
        net.split(part_of);
        net.run(time);
        for index in 0..places {
            let side = (0..places)
                .filter(|other| part_of(*other) == part_of(index))
                .count();
            assert_eq!(
                net.view(index).members().count(),
                side - 1,
                "seed {seed}: it is split"
            );
        }
        let since = net.now();
        net.heal();
        let took = net.run_until(SECOND * 120, |net| net.all_know_all());
        let took = took.unwrap_or_else(|| panic!("seed {seed}: a split of {places} never heals"));
        net.run(SECOND * 20);
        assert!(net.all_know_all(), "seed {seed}: and stays healed");
        let renewals = net
            .seen(since, |event| matches!(event, Event::Renewed(_)))
            .len();
        worst = (worst.0.max(took), worst.1.max(renewals));
    }
    println!(
        "{profile:?}, {places} nodes split for {time:?}, loss {loss_percent} %: healed after at most {:?} with at most {} renewals",
        worst.0, worst.1
    );
    worst
}

#[test]
fn two_nodes_meet_again() {
    for (time, loss) in [(15, 0), (15, 25), (120, 0)] {
        let (took, renewals) = heal(Profile::Lan, 2, |index| index as u32, SECOND * time, loss);
        assert!(took < SECOND * 15 && renewals == 1);
    }
    let (took, _) = heal(Profile::Local, 2, |index| index as u32, SECOND * 10, 0);
    assert!(took < SECOND * 15);
}

#[test]
fn two_halves_meet_again() {
    let half = |index: usize| (index % 2) as u32;
    for (time, loss) in [(30, 0), (40, 10), (120, 0)] {
        let (took, renewals) = heal(Profile::Lan, 10, half, SECOND * time, loss);
        assert!(took < SECOND * 20, "{took:?}");
        assert!(renewals <= 5, "one half keeps its epochs: {renewals}");
    }
    let (took, _) = heal(Profile::Local, 10, half, SECOND * 10, 0);
    assert!(took < SECOND * 15);
}

#[test]
fn the_smaller_side_comes_back_in_other_incarnations() {
    let part = |index: usize| u32::from(index < 3);
    let (took, renewals) = heal(Profile::Lan, 20, part, SECOND * 90, 0);
    assert!(took < SECOND * 15 && renewals == 3, "{took:?}, {renewals}");
    let (took, renewals) = heal(
        Profile::Lan,
        20,
        |index| u32::from(index == 4),
        // A node that is alone is likely to be at fault itself, and gives the others time.
        SECOND * 240,
        0,
    );
    assert!(took < SECOND * 15 && renewals == 1, "{took:?}, {renewals}");
}

#[test]
fn a_node_that_returns_after_it_has_given_up_some_members_takes_none_of_them_down() {
    let mut staged = 0;
    for seed in 0..40 {
        let mut net = Net::joined(Setup::new(seed, Profile::Lan), 3);
        // The lowest id wins a tie.
        let cut_off = seed as usize % 3;
        net.split(|index| u32::from(index == cut_off));
        let knows = |net: &Net, index| net.view(index).members().count();
        net.run_until(SECOND * 120, |net| knows(net, cut_off) < 2);
        if [0, 1, 2].map(|index| knows(&net, index)) != [1; 3] {
            continue;
        }
        staged += 1;
        let since = net.now();
        net.heal();
        if seed >= 20 {
            // It meets the member that it has given up before the one that it still lists.
            let listed = net.view(cut_off).members().next().unwrap();
            let listed = net.place_of(cut_off, listed.record.identity.id);
            net.dead_link = Some((cut_off, listed.unwrap()));
            net.run_until(SECOND * 10, |net| {
                let is_renewal = |event: &Event| matches!(event, Event::Renewed(_));
                !net.seen(since, is_renewal).is_empty()
            });
            net.dead_link = None;
        }
        net.run(SECOND * 30);
        assert!(net.all_know_all(), "seed {seed}");
        let renewed = net.seen(since, |event| matches!(event, Event::Renewed(_)));
        assert!(
            renewed.iter().all(|(_, index)| *index == cut_off),
            "seed {seed}: {renewed:?}"
        );
    }
    assert!(staged >= 10, "{staged}");
}

/// A split of most of a day heals without any seed, and a longer one with a seed; all nodes learn the changes made meanwhile, and dead nodes stay dead.
#[test]
fn a_split_may_last_for_days() {
    let splits = [(20, &[][..]), (30, &[0, 1][..])];
    for (hours, seeds) in splits.into_iter().take(effort(1, 2)) {
        let mut net = Net::joined(Setup::new(hours, Profile::Lan), 6);
        for index in 0..6 {
            let seeds = seeds.iter().map(|seed| addr(*seed)).collect();
            net.call(index, |node, now| node.set_seeds(now, seeds));
        }
        let worker = RoleName::new("worker").expect("it is a name");
        for index in [1, 3] {
            let taken = net.call(index, |node, now| node.take_up(now, worker.clone(), 0));
            taken.expect("there is room");
        }
        net.run(SECOND * 5);
        net.split(|index| (index % 2) as u32);
        net.run(SECOND * 3_600);
        net.call(1, |node, now| node.drop_role(now, &worker));
        net.crash(3);
        net.run(SECOND * 3_600 * hours as u32);
        net.heal();
        let all = |net: &Net| {
            [0, 1, 2, 4, 5]
                .iter()
                .all(|&index| net.view(index).members().count() == 4)
        };
        let took = net.run_until(SECOND * 60, all);
        let took = took.unwrap_or_else(|| panic!("a split of {hours} hours never heals"));
        net.run(SECOND * 30);
        assert!(all(&net), "and it stays healed");
        for index in [0, 2, 4, 5] {
            let mut roles = net
                .view(index)
                .members()
                .flat_map(|member| member.record.roles.keys());
            assert_eq!(roles.next(), None, "the role has no holder any more");
        }
        println!("a split of {hours} hours healed after {took:?}");
        assert!(took < SECOND * 20, "{took:?}");
    }
}

/// A node that was dead before a split is not probed after it, so that the next crash is detected as quickly as ever.
#[test]
fn a_split_that_heals_does_not_raise_the_dead() {
    for crashed in [0, 1] {
        let mut net = Net::joined(Setup::new(1, Profile::Lan), 30);
        for index in 2..30 {
            net.crash(index);
            net.run(SECOND);
        }
        net.run_until(SECOND * 600, |net| net.all_know_all())
            .expect("they are found out");
        net.run(SECOND * 60);
        net.split(|index| index as u32);
        net.run(SECOND * 300);
        net.heal();
        net.run_until(SECOND * 60, |net| net.all_know_all())
            .expect("the two meet again");
        net.run(SECOND * 10);
        net.crash(crashed);
        let took = net.run_until(SECOND * 600, |net| net.all_know_all());
        println!("the crash of {crashed} was known after {took:?}");
        assert!(took < Some(SECOND * 10) && took.is_some());
    }
}

/// Two meshes that never met, each with a seed in the other, become one.
#[test]
fn two_meshes_become_one() {
    let mut net = Net::new(Setup::new(4, Profile::Lan), 8);
    net.split(|index| (index % 2) as u32);
    for index in 0..8 {
        net.start(index, 1, &[0, 1]);
    }
    net.run(SECOND * 60);
    assert_eq!(net.view(0).members().count(), 3);
    net.heal();
    let took = net
        .run_until(SECOND * 20, |net| net.all_know_all())
        .expect("they meet");
    println!("two meshes of four became one after {took:?}");
    assert_eq!(
        net.seen(Default::default(), |event| matches!(
            event,
            Event::Renewed(_)
        )),
        []
    );
}

#[test]
fn equal_seeds_give_equal_traces() {
    let trace = |seed| {
        let setup = Setup {
            loss_percent: 5,
            ..Setup::new(seed, Profile::Local)
        };
        let mut net = Net::joined(setup, 10);
        net.split(|index| u32::from(index < 4));
        net.run(SECOND * 8);
        net.heal();
        net.crash(9);
        net.run(SECOND * 20);
        net.leave(8);
        net.run(SECOND * 5);
        (net.trace(), net.events.len())
    };
    let first = trace(1);
    assert_eq!(trace(1), first);
    assert_ne!(trace(2).0, first.0);
    println!("trace {:016x} over {} events", first.0, first.1);
}
