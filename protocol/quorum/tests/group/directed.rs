//! Three electors whose messages and writes the test delivers.

use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_quorum::{
    Action, ActionResult, BatchBuilder, Client, Directory, DirectoryId, DurableState, Elector,
    ElectorConfig, LeaseLength, Output, PeerMessage, Query, QueryId, QueryReply, WaitReason,
};

struct Trio {
    now: Time,
    electors: Vec<Elector>,
    has_write: [bool; 3],
    /// The disks of these electors write nothing.
    is_stalled: [bool; 3],
    loses_catch_ups: bool,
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
            loses_catch_ups: false,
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
            stored: DurableState::default(),
        });
        let config = ElectorConfig::new(seat, 3, self.now.as_micros(), self.started);
        Elector::new(
            self.now,
            ElectorConfig {
                directory,
                ..config
            },
        )
    }

    /// Lets time pass; returns the answers.
    fn pass(&mut self, ms: u64) -> Vec<QueryReply> {
        let mut replies = Vec::new();
        for _ in 0..ms / 10 {
            self.now = self.now + Duration::from_millis(10);
            for index in 0..3 {
                self.electors[index].handle_timeout(self.now);
                if !self.is_stalled[index] && std::mem::take(&mut self.has_write[index]) {
                    self.electors[index].handle_stored(self.now);
                }
                while let Some(output) = self.electors[index].poll_output() {
                    match output {
                        Output::Send(_, PeerMessage::CatchUpWithAges(..))
                            if self.loses_catch_ups => {}
                        Output::Send(seat, message) => {
                            self.electors[usize::from(seat) - 1].handle_message(self.now, message);
                        }
                        Output::Reply(_, reply) => replies.push(reply),
                        Output::Store(_) => self.has_write[index] = true,
                        Output::Forward(..) | Output::Rival(_) => panic!("{output:?}"),
                    }
                }
            }
        }
        replies
    }

    fn ask(&mut self, query: Query) -> QueryReply {
        let leader = usize::from(self.electors[0].seat().leader().unwrap()) - 1;
        self.queries += 1;
        self.electors[leader].handle_query(self.now, QueryId(self.queries), query.into());
        self.pass(200).pop().unwrap()
    }

    fn begin(&mut self, max_fence: u64) -> QueryReply {
        let node = NodeId::from_bytes([1; 32]);
        let lease = LeaseLength::DEFAULT;
        self.ask(Query::Register {
            node,
            max_fence,
            lease,
        })
    }

    fn client(&mut self) -> Client {
        match self.begin(0) {
            QueryReply::Registered(client) => client,
            reply => panic!("{reply:?}"),
        }
    }

    fn act(&mut self, client: Client, number: u64, action: Action) {
        let reply = self.ask(Query::Execute {
            client,
            number,
            action,
        });
        assert!(
            matches!(
                reply,
                QueryReply::Executed(ActionResult::Claimed | ActionResult::Appended { .. })
            ),
            "{reply:?}"
        );
    }

    fn owned_by(&mut self, client: Client) -> usize {
        match self.ask(Query::Renew(client)) {
            QueryReply::Renewed { owned, .. } => owned.len(),
            reply => panic!("{reply:?}"),
        }
    }
}

fn name(role: &str) -> RoleName {
    RoleName::new(role).unwrap()
}

#[test]
fn a_new_directory_is_admitted_only_once_a_majority_has_stored_it() {
    let mut trio = Trio::new();
    trio.is_stalled = [true, true, false];
    trio.electors[2] = trio.with_empty_directory(3);
    trio.pass(3_000);
    assert!(trio.electors[2].seat().group().is_none());
    trio.is_stalled = [false; 3];
    trio.pass(3_000);
    assert!(trio.electors.iter().all(Elector::is_ready));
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
    let channel = name("ledger");
    let batch = batch.finish(Epoch(1));
    trio.act(client, 1, Action::Append { channel, batch });
    trio.loses_catch_ups = true;
    trio.electors[2] = trio.with_empty_directory(3);
    trio.pass(10_000);
    assert_eq!(trio.electors[2].wait_reason(), Some(WaitReason::CatchingUp));
    assert!(!trio.electors[2].is_ready() && trio.electors[2].status().members.is_empty());
    trio.loses_catch_ups = false;
    trio.pass(10_000);
    assert!(trio.electors[2].is_ready());
}
