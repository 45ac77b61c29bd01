//! All holders of a role multicast at once, while one is killed and another one is stopped: the survivors agree on what was said, and in which order.

use std::collections::BTreeMap;
use std::time::Instant;

use nix::sys::signal::Signal;
use rolecast::{Dissemination, Order};
use rolecast_test_support::PATIENCE;
use rolecast_test_support::effort;
use rolecast_tests::talk::{Incarnation, Mode, Task};

use crate::logs::{Log, Promised, violations};
use crate::mesh::Mesh;
use crate::talkers::{Talker, agree_on_incarnations};

const TALKERS: usize = 5;
const ROUNDS: u64 = 20;
/// The words that each survivor says in a round: enough to be sending when the faults happen, and few enough that no sender waits for the stopped process.
const WORDS: u64 = 200;
/// The next fault happens after this many words of the victim.
const WORDS_BETWEEN: u64 = 20;
/// In one of this many rounds, the stopped process is declared down.
const LONG_STOP_EVERY: u64 = 10;

#[test]
fn survivors_agree_while_one_is_killed_and_one_is_stopped() {
    let mesh = Mesh::new();
    let mut talkers = vec![Talker::start(&mesh, "talker-0", [])];
    for number in 1..TALKERS {
        let name = format!("talker-{number}");
        let talker = Talker::start(&mesh, &name, talkers.iter().take(1));
        talkers.push(talker);
    }
    let mut former: Option<Round> = None;
    let mut compared = 0;
    let rounds = effort(ROUNDS / 2, ROUNDS);
    for number in 0..rounds {
        let incarnations = agree_on_incarnations(&mut talkers);
        if let Some(former) = former.take() {
            compared += u64::from(former.finish(&mut talkers));
        }
        let mut round = Round::new(number, incarnations);
        round.play(&mut talkers);
        round.come_to_terms(&mut talkers);
        let victim = round.victim;
        former = Some(round);
        if number + 1 < rounds {
            let (before, rest) = talkers.split_at_mut(victim);
            let (victim, after) = rest.split_first_mut().expect("it is one of them");
            let others: Vec<&Talker> = before.iter().chain(after.iter()).collect();
            victim.start_again(&mesh, &others);
        }
    }
    let last = former.expect("there are rounds");
    let dead = talkers[last.victim].incarnation().node;
    for index in last.survivors() {
        talkers[index].wait_until(|reports| reports.down.contains(&dead));
    }
    compared += u64::from(last.finish(&mut talkers));
    assert!(
        compared > rounds / 2,
        "only in {compared} of {rounds} rounds were there two who were not taken for dead"
    );
}

/// One round: the part of each process, and what the victim has heard.
struct Round {
    number: u64,
    mode: Mode,
    victim: usize,
    stopped: usize,
    /// Whether the stopped process stays stopped until it is declared down.
    long_stop: bool,
    incarnations: Vec<Incarnation>,
    victims: Option<(Incarnation, Log)>,
}

impl Round {
    fn new(number: u64, incarnations: Vec<Incarnation>) -> Self {
        let at = usize::try_from(number).expect("there are few");
        let victim = at % TALKERS;
        // Every pair has its turn.
        let apart = 1 + at / TALKERS % (TALKERS - 1);
        Round {
            number,
            mode: MODES[at % MODES.len()],
            victim,
            stopped: (victim + apart) % TALKERS,
            long_stop: number % LONG_STOP_EVERY == LONG_STOP_EVERY - 1,
            incarnations,
            victims: None,
        }
    }

    /// The survivors.
    fn survivors(&self) -> impl Iterator<Item = usize> + use<> {
        let victim = self.victim;
        (0..TALKERS).filter(move |index| *index != victim)
    }

    /// Has all processes talk, stops one, kills one, and resumes the stopped one when the others have done what they can.
    fn play(&mut self, talkers: &mut [Talker]) {
        let Round {
            number,
            mode,
            victim,
            stopped,
            ..
        } = *self;
        for (index, talker) in talkers.iter_mut().enumerate() {
            // Only declarations of failure from here on count.
            talker.reports().down.clear();
            talker.order(&Task::Say {
                round: number,
                mode,
                count: (index != victim).then_some(WORDS),
            });
        }
        let others: Vec<usize> = self.survivors().filter(|index| *index != stopped).collect();
        let dying = talkers[victim].incarnation();
        let witness = others[usize::try_from(number).expect("there are few") % others.len()];
        let hear_of_victim = |talkers: &mut [Talker]| {
            let upto = talkers[witness].reports().upto(number, dying) + WORDS_BETWEEN;
            talkers[witness].wait_until(|reports| {
                reports.upto(number, dying) >= upto || reports.is_interrupted(number)
            });
        };
        hear_of_victim(talkers);
        talkers[stopped].signal(Signal::SIGSTOP);
        hear_of_victim(talkers);
        talkers[victim].kill();
        let heard = talkers[victim].reports().logs.remove(&number);
        let log = Log {
            killed: true,
            ..heard.unwrap_or_default()
        };
        self.victims = Some((dying, log));
        // The stopped process holds up no sender.
        let speakers: Vec<Incarnation> = others
            .iter()
            .map(|index| talkers[*index].incarnation())
            .collect();
        for index in &others {
            talkers[*index].wait_until(|reports| {
                let done = |incarnation: &Incarnation| reports.upto(number, *incarnation) == WORDS;
                speakers.iter().all(done) || reports.is_interrupted(number)
            });
        }
        if self.long_stop {
            let still = talkers[stopped].incarnation().node;
            for index in &others {
                talkers[*index].wait_until(|reports| reports.down.contains(&still));
            }
        }
        talkers[stopped].signal(Signal::SIGCONT);
        if self.long_stop {
            talkers[stopped].wait_until(|reports| reports.is_interrupted(number));
        }
    }

    /// Waits until each survivor has said everything, and has heard all that the other survivors have.
    fn come_to_terms(&self, talkers: &mut [Talker]) {
        let number = self.number;
        for index in self.survivors() {
            talkers[index].wait_until(|reports| reports.said == Some(number));
        }
        let deadline = Instant::now() + PATIENCE;
        while let Some((index, incarnation, upto)) = self.find_lack(talkers) {
            let mode = self.mode;
            assert!(
                Instant::now() < deadline,
                "round {number}, {mode:?}: {} does not hear {} up to {upto}",
                talkers[index].incarnation().node,
                incarnation.node
            );
            talkers[index].wait_a_moment();
        }
    }

    /// Finds a survivor that has heard less of an incarnation than another survivor, and was not told of a loss.
    fn find_lack(&self, talkers: &mut [Talker]) -> Option<(usize, Incarnation, u64)> {
        let due = self.due(talkers);
        self.survivors().find_map(|index| {
            let reports = talkers[index].reports();
            let lacks = |(incarnation, upto): &(Incarnation, u64)| {
                let done = reports.is_done_with(self.number, *incarnation, *upto);
                !done && !reports.is_interrupted(self.number)
            };
            let (incarnation, upto) = due.clone().into_iter().find(lacks)?;
            Some((index, incarnation, upto))
        })
    }

    /// How far any survivor heard each incarnation, and how much the survivors said.
    fn due(&self, talkers: &mut [Talker]) -> BTreeMap<Incarnation, u64> {
        let mut due = BTreeMap::new();
        for index in self.survivors() {
            let incarnation = talkers[index].incarnation();
            let reports = talkers[index].reports();
            if reports.is_interrupted(self.number) {
                continue;
            }
            let log = reports.logs.get(&self.number);
            let heard = log.into_iter().flat_map(|log| log.upto());
            for (from, upto) in heard.chain([(incarnation, WORDS)]) {
                let due = due.entry(from).or_default();
                *due = upto.max(*due);
            }
        }
        due
    }

    /// Compares the logs once no more words of the victim arrive; returns whether all guarantees applied to at least two processes.
    fn finish(mut self, talkers: &mut [Talker]) -> bool {
        let number = self.number;
        for index in self.survivors() {
            talkers[index].wait_until(|reports| {
                let settled = reports.settled.as_ref();
                settled.is_some_and(|(round, _)| *round == number)
            });
        }
        self.come_to_terms(talkers);
        let (dead, log) = self.victims.take().expect("it was played");
        let dying = dead.node;
        let mut logs = BTreeMap::from([(dead, log)]);
        for index in self.survivors() {
            let node = talkers[index].incarnation().node;
            let reports = talkers[index].reports();
            let incarnation = self
                .incarnations
                .iter()
                .find(|incarnation| incarnation.node == node);
            let log = reports.logs.remove(&number).unwrap_or_default();
            logs.insert(
                *incarnation.expect("it was there when the round began"),
                log,
            );
        }
        let said = self.incarnations.iter().map(|incarnation| {
            let count = (incarnation.node != dying).then_some(WORDS);
            (*incarnation, count)
        });
        let promised = Promised {
            said: said.collect(),
            causal: self.mode.order == Order::Causal,
            uniform: self.mode.k_safe > 1,
        };
        let found = violations(&promised, &logs);
        let mode = self.mode;
        assert!(found.is_empty(), "round {number}, {mode:?}: {found:#?}");
        let words: Vec<String> = logs.values().map(show).collect();
        println!("round {number}, {mode:?}: {} words", words.join(", "));
        logs.values().filter(|log| log.counts()).count() >= 2
    }
}

fn show(log: &Log) -> String {
    let words = log.heard.len();
    match (log.killed, log.interrupted) {
        (true, _) => format!("{words} (killed)"),
        (_, Some(_)) => format!("{words} (declared down)"),
        _ => words.to_string(),
    }
}

/// The modes that the rounds cycle through.
const MODES: [Mode; 6] = [
    mode(Dissemination::Digest, Order::Fifo, 1),
    mode(Dissemination::Digest, Order::Causal, 1),
    mode(Dissemination::Eager, Order::Fifo, 1),
    mode(Dissemination::Gossip { fanout: 2 }, Order::Fifo, 1),
    mode(Dissemination::Digest, Order::Fifo, 2),
    mode(Dissemination::Eager, Order::Causal, 1),
];

const fn mode(dissemination: Dissemination, order: Order, k_safe: u8) -> Mode {
    Mode {
        dissemination,
        order,
        k_safe,
    }
}
