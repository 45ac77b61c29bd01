//! Three electors whose mail and writes are carried by hand.

use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_quorum::canary::{Canary, plant};
use rolecast_quorum::{
    Action, Answer, BatchBuilder, Client, Directory, DirectoryId, Done, Elector, Hindrance, Lease,
    Mail, Memory, Output, Query, QueryId, Setup,
};

struct Trio {
    now: Time,
    electors: Vec<Elector>,
    has_write: [bool; 3],
    /// The disks of these electors write nothing.
    is_stalled: [bool; 3],
    loses_recalls: bool,
    started: u64,
    queries: u64,
}

impl Trio {
    fn new() -> Self {
        let mut trio = Trio {
            now: Time::from_millis(1),
            electors: Vec::new(),
            has_write: [false; 3],
            is_stalled: [false; 3],
            loses_recalls: false,
            started: 0,
            queries: 0,
        };
        trio.electors = (1..=3)
            .map(|seat| trio.with_empty_directory(seat))
            .collect();
        trio.pass(5_000);
        assert!(trio.electors.iter().all(Elector::is_ready));
        trio
    }

    fn with_empty_directory(&mut self, seat: u8) -> Elector {
        self.started += 1;
        let directory = Some(Directory {
            id: DirectoryId::from_random(self.started),
            stored: Memory::default(),
        });
        let setup = Setup::new(seat, 3, self.now.as_micros(), self.started);
        Elector::new(self.now, Setup { directory, ..setup })
    }

    /// Lets time pass; returns the answers.
    fn pass(&mut self, ms: u64) -> Vec<Answer> {
        let mut answers = Vec::new();
        for _ in 0..ms / 10 {
            self.now = self.now + Duration::from_millis(10);
            for place in 0..3 {
                self.electors[place].handle_timeout(self.now);
                if !self.is_stalled[place] && std::mem::take(&mut self.has_write[place]) {
                    self.electors[place].handle_stored(self.now);
                }
                while let Some(output) = self.electors[place].poll_output() {
                    match output {
                        Output::Send(_, Mail::AgedRecall(..)) if self.loses_recalls => {}
                        Output::Send(seat, mail) => {
                            self.electors[usize::from(seat) - 1].handle_mail(self.now, mail);
                        }
                        Output::Answer(_, answer) => answers.push(answer),
                        Output::Store(_) => self.has_write[place] = true,
                        Output::Forward(..) | Output::Rival(_) => panic!("{output:?}"),
                    }
                }
            }
        }
        answers
    }

    fn ask(&mut self, query: Query) -> Answer {
        let leader = usize::from(self.electors[0].seat().leader().unwrap()) - 1;
        self.queries += 1;
        self.electors[leader].handle_query(self.now, QueryId(self.queries), query.into());
        self.pass(200).pop().unwrap()
    }

    fn begin(&mut self, heard: u64) -> Answer {
        let (node, lease) = (NodeId::from_bytes([1; 32]), Lease::DEFAULT);
        self.ask(Query::Begin { node, heard, lease })
    }

    fn client(&mut self) -> Client {
        match self.begin(0) {
            Answer::Begun(client) => client,
            answer => panic!("{answer:?}"),
        }
    }

    fn act(&mut self, client: Client, number: u64, action: Action) {
        let answer = self.ask(Query::Do {
            client,
            number,
            action,
        });
        assert!(
            matches!(answer, Answer::Done(Done::Claimed | Done::Appended { .. })),
            "{answer:?}"
        );
    }

    fn owned_by(&mut self, client: Client) -> usize {
        match self.ask(Query::Renew(client)) {
            Answer::Renewed { owned, .. } => owned.len(),
            answer => panic!("{answer:?}"),
        }
    }
}

fn name(role: &str) -> RoleName {
    RoleName::new(role).unwrap()
}

#[test]
fn a_new_directory_is_admitted_only_once_a_majority_has_stored_it() {
    let is_admitted_unstored = || {
        let mut trio = Trio::new();
        trio.is_stalled = [true, true, false];
        trio.electors[2] = trio.with_empty_directory(3);
        trio.pass(3_000);
        let is_admitted = trio.electors[2].seat().group().is_some();
        trio.is_stalled = [false; 3];
        trio.pass(3_000);
        assert!(trio.electors.iter().all(Elector::is_ready));
        is_admitted
    };
    assert!(!is_admitted_unstored());
    plant(Some(Canary::RosterStoredLate));
    assert!(is_admitted_unstored());
    plant(None);
}

#[test]
fn stalled_disks_end_no_lease_and_hold_back_fences_beyond_the_ceiling() {
    let mut trio = Trio::new();
    let client = trio.client();
    trio.act(client, 1, Action::Claim(name("before")));
    trio.is_stalled = [true; 3];
    trio.begin(client.ordinal() + 1_000_000);
    trio.act(client, 2, Action::Claim(name("beyond")));
    for _ in 0..30 {
        assert_eq!(trio.owned_by(client), 1);
    }
    trio.is_stalled = [false, false, true];
    trio.pass(500);
    assert_eq!(trio.owned_by(client), 2);
}

#[test]
fn a_newcomer_is_not_ready_before_it_has_the_history_however_long_that_takes() {
    let mut trio = Trio::new();
    let client = trio.client();
    let mut batch = BatchBuilder::default();
    batch.push(b"kept");
    let (channel, batch) = (name("ledger"), batch.finish(Epoch(1)));
    trio.act(client, 1, Action::Append { channel, batch });
    trio.loses_recalls = true;
    trio.electors[2] = trio.with_empty_directory(3);
    trio.pass(10_000);
    assert_eq!(trio.electors[2].hindrance(), Some(Hindrance::CatchingUp));
    assert!(!trio.electors[2].is_ready() && trio.electors[2].status().members.is_empty());
    trio.loses_recalls = false;
    trio.pass(10_000);
    assert!(trio.electors[2].is_ready());
}
