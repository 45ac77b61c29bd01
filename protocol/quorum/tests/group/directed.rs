//! Three electors whose messages and writes the test delivers.

use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, RoleName, Time};
use rolecast_quorum::{
    Action, ActionResult, BatchBuilder, ClaimChange, Client, Delivery, Directory, DirectoryId,
    DurableState, Elector, ElectorConfig, LeaseLength, Output, PeerMessage, Query, QueryId,
    QueryReply, Receiver, Timing, Usage, WaitReason,
};

struct Trio {
    now: Time,
    electors: Vec<Elector>,
    directories: [Option<Directory>; 3],
    writes: [Option<DurableState>; 3],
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
            directories: [None, None, None],
            writes: [None, None, None],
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
        self.directories[usize::from(seat) - 1] = Some(Directory {
            id: DirectoryId::from_random(self.started),
            stored: DurableState::default(),
        });
        self.with_same_directory(seat)
    }

    fn with_same_directory(&mut self, seat: u8) -> Elector {
        let index = usize::from(seat) - 1;
        self.writes[index] = None;
        let directory = self.directories[index].clone();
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
                if !self.is_stalled[index]
                    && let Some(stored) = self.writes[index].take()
                {
                    self.directories[index].as_mut().unwrap().stored = stored;
                    self.electors[index].handle_stored(self.now);
                }
                while let Some(output) = self.electors[index].poll_output() {
                    match output {
                        Output::Send(_, PeerMessage::CatchUpReply(..)) if self.loses_catch_ups => {}
                        Output::Send(seat, message) => {
                            let message = over_the_wire(&message);
                            self.electors[usize::from(seat) - 1].handle_message(self.now, message);
                        }
                        Output::Reply(_, reply) => replies.push(reply),
                        Output::Store(durable) => self.writes[index] = Some(durable),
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
                QueryReply::Executed(
                    ActionResult::Changed { refused: 0 } | ActionResult::Appended { .. }
                )
            ),
            "{reply:?}"
        );
    }

    /// Sends a client's first message, and returns whether it was ordered.
    fn append_to_ledger(&mut self, client: Client) -> bool {
        let mut batch = BatchBuilder::default();
        batch.push(b"kept");
        let channel = name("ledger");
        let batch = batch.finish(Epoch(1));
        let query = Query::Execute {
            client,
            number: 1,
            action: Action::Append { channel, batch },
        };
        matches!(
            self.ask(query),
            QueryReply::Executed(ActionResult::Appended { .. })
        )
    }

    /// Kills all electors, and starts them with what they had stored.
    fn restart(&mut self) {
        self.started += 1;
        self.electors = (1..=3).map(|seat| self.with_same_directory(seat)).collect();
        self.pass(1_000);
    }

    /// A holder of all [`NAMES`] that has not reached an elector yet.
    fn holder(&self) -> Receiver {
        let mut holder = Receiver::new(NodeId::from_bytes([2; 32]), u32::MAX, Timing::NEAR);
        for name in NAMES {
            holder.begin(self.now, RoleName::address(name).unwrap(), 0, self.now);
        }
        holder
    }

    /// Answers a holder's polls once, and returns the names for which it reports a loss.
    fn losses_of(&mut self, holder: &mut Receiver) -> Vec<String> {
        let now = self.now;
        holder.set_seats(now, &[1]);
        for query in Vec::from_iter(std::iter::from_fn(|| holder.poll_query())) {
            let reply = self.ask(query.request.query);
            assert!(matches!(reply, QueryReply::Updates(_)), "{reply:?}");
            holder.handle_reply(now, query.id, Some(reply));
        }
        let losses =
            std::iter::from_fn(|| holder.poll_delivery()).filter_map(|delivery| match delivery {
                Delivery::Missed(name, _) | Delivery::Match(name, _) => Some(name.to_string()),
                Delivery::Begins(..) | Delivery::Messages(..) => None,
            });
        losses.collect()
    }

    fn owned_by(&mut self, client: Client) -> usize {
        match self.ask(Query::Renew(client)) {
            QueryReply::Renewed { owned, .. } => owned.len(),
            reply => panic!("{reply:?}"),
        }
    }
}

const NAMES: [&str; 4] = ["chat", "ledger", "ch*", "led*"];

fn over_the_wire(message: &PeerMessage) -> PeerMessage {
    postcard::from_bytes(&postcard::to_vec(message).unwrap()).unwrap()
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
    trio.act(
        client,
        1,
        Action::Change(vec![ClaimChange::Claim(name("before"))]),
    );
    trio.is_stalled = [true; 3];
    trio.begin(client.ordinal + 1_000_000);
    trio.act(
        client,
        2,
        Action::Change(vec![ClaimChange::Claim(name("beyond"))]),
    );
    for _ in 0..30 {
        assert_eq!(trio.owned_by(client), 1);
    }
    trio.is_stalled = [false, false, true];
    trio.pass(500);
    assert_eq!(trio.owned_by(client), 2);
}

#[test]
fn a_leader_renews_a_lease_only_after_a_follower_has_answered() {
    let mut trio = Trio::new();
    let client = trio.client();
    let leader = usize::from(trio.electors[0].seat().leader().unwrap()) - 1;
    let leader = &mut trio.electors[leader];
    leader.handle_query(trio.now, QueryId(0), Query::Renew(client).into());
    let outputs = Vec::from_iter(std::iter::from_fn(|| leader.poll_output()));
    let is_reply = |output: &Output| matches!(output, Output::Reply(..));
    assert!(!outputs.iter().any(is_reply), "{outputs:?}");
    let replies = trio.pass(1_000);
    assert!(
        matches!(replies[..], [QueryReply::Renewed { .. }]),
        "{replies:?}"
    );
}

#[test]
fn a_newcomer_is_not_ready_before_it_has_the_history_however_long_that_takes() {
    let mut trio = Trio::new();
    let client = trio.client();
    assert!(trio.append_to_ledger(client));
    trio.loses_catch_ups = true;
    trio.electors[2] = trio.with_empty_directory(3);
    trio.pass(10_000);
    assert_eq!(trio.electors[2].wait_reason(), Some(WaitReason::CatchingUp));
    assert!(!trio.electors[2].is_ready() && trio.electors[2].status().members.is_empty());
    trio.loses_catch_ups = false;
    trio.pass(10_000);
    assert!(trio.electors[2].is_ready());
}

#[test]
fn restarts_report_a_loss_only_for_the_roles_that_had_messages() {
    let mut trio = Trio::new();
    let mut holder = trio.holder();
    assert!(trio.losses_of(&mut holder).is_empty());
    let mut late_holder = trio.holder();
    trio.restart();
    assert!(trio.losses_of(&mut holder).is_empty());
    assert!(trio.losses_of(&mut late_holder).is_empty());

    // The holders never hear of the generation that has the message.
    let mut late_holder = trio.holder();
    trio.restart();
    let client = trio.client();
    assert!(trio.append_to_ledger(client));
    trio.restart();
    for holder in [&mut holder, &mut late_holder] {
        let mut losses = trio.losses_of(holder);
        losses.sort_unstable();
        assert_eq!(losses, ["led*", "ledger"]);
    }
    trio.restart();
    assert!(trio.losses_of(&mut holder).is_empty());
}

#[test]
fn a_first_message_waits_until_any_majority_would_report_its_loss() {
    let mut trio = Trio::new();
    let mut holder = trio.holder();
    trio.losses_of(&mut holder);
    let client = trio.client();
    trio.is_stalled = [true, true, false];
    assert!(!trio.append_to_ledger(client));
    trio.is_stalled = [true, false, false];
    assert!(trio.append_to_ledger(client));
    trio.is_stalled = [false; 3];
    trio.with_empty_directory(3);
    trio.restart();
    assert_eq!(trio.losses_of(&mut holder), ["ledger", "led*"]);
}

#[test]
fn a_generation_whose_channels_were_not_stored_may_have_used_every_role() {
    let mut trio = Trio::new();
    let mut holder = trio.holder();
    trio.losses_of(&mut holder);
    for directory in trio.directories.iter_mut().flatten() {
        directory.stored.used = Usage::default();
    }
    trio.restart();
    assert_eq!(trio.losses_of(&mut holder).len(), NAMES.len());
}
