//! What one role or one sender can use up, and what it cannot.

use rolecast_kept::{
    BatchBuilder, IDS_MIN, JobOptions, Kind, Limit, Message, Outcome, Properties, Query, Reply,
    Stored,
};
use rolecast_membership::NodeId;

use crate::cluster::{CLIENT, Cluster};
use crate::script::{PLAIN, consumer, replace_query, role, store_query, stored_reply};

const BYTES_MAX: u64 = 1 << 20;
const LARGE: u64 = 64 << 20;
/// The limit of a store of that size.
const IDS_MAX: usize = IDS_MIN as usize;

fn keyed(key: &str, payload: &[u8]) -> Message {
    Message::new(&Properties { key, ..PLAIN }, payload)
}

fn with_id(id: usize) -> Message {
    let id = &id.to_string();
    Message::new(&Properties { id, ..PLAIN }, b"")
}

impl Cluster {
    fn replace(&mut self, name: &str, message: Message) -> Reply {
        self.ask(replace_query(self.now_ms, name, &[message]))
    }
}

#[test]
fn no_node_uses_up_the_batch_numbers_of_another() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let origin = NodeId::from_bytes([9; 32]);
    cluster.client = origin;
    let forged = [Message::new(&Properties { origin, ..PLAIN }, b"forged")];
    cluster.ask(store_query(17, "guests", &forged));
    cluster.client = CLIENT;
    let own = store_query(17, "a", &[Message::new(&PLAIN, b"own")]);
    // The repeat is still recognised, also by the next leader.
    for _ in 0..2 {
        assert_eq!(
            cluster.ask(own.clone()),
            stored_reply(vec![Stored::At(1..2)])
        );
        assert_eq!(cluster.payloads("a"), ["own"]);
        cluster.restart_all();
    }
}

#[test]
fn a_replacement_removes_all_earlier_messages_with_its_key() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    cluster.store_all(
        "a",
        &[keyed("k", b"1"), keyed("other", b"2"), keyed("k", b"3")],
    );
    cluster.churn();
    cluster.restart_all();
    cluster.store_all("a", &[keyed("k", b"4")]);
    cluster.replace("a", keyed("k", b"5"));
    assert_eq!(cluster.payloads("a"), ["2", "5"]);
    let outcome = cluster.ask(Query::Outcome {
        role: role("a"),
        position: 1,
        is_job: false,
        wait_ms: 0,
        stored_ms: None,
    });
    assert_eq!(outcome, Reply::Outcome(Outcome::Purged));
    // Four times what the store holds.
    for round in 0..200 {
        let reply = cluster.replace("a", keyed("k", &[round; 20_000]));
        assert!(matches!(reply, Reply::Stored(_, _)), "{reply:?}");
    }
    assert_eq!(cluster.roles()[0].messages, 2);
}

#[test]
fn a_role_at_its_limit_stops_only_its_own_sends() {
    let mut cluster = Cluster::founded(3, BYTES_MAX, 1);
    let refused = stored_reply(vec![Stored::Refused(Limit::Bytes)]);
    let message = [Message::new(&PLAIN, &[1; 1_000])];
    cluster.ask(Query::Limit(role("a"), Some(2_000)));
    cluster.subscribe(&consumer("a", "b"));
    for _ in 0..2 {
        cluster.store_all("a", &message);
        cluster.store_all("a", &message);
        cluster.churn();
        cluster.restart_all();
        assert_eq!(cluster.try_store("a", &message), refused);
        cluster.finish(&consumer("a", "b"), 2);
    }
    // A value can be replaced at the limit.
    cluster.replace("a", keyed("k", &[1; 3_000]));
    assert_ne!(cluster.replace("a", keyed("k", &[2; 3_000])), refused);
    assert_eq!(cluster.replace("a", keyed("other", b"")), refused);
    cluster.ask(Query::Limit(role("a"), None));
    cluster.store_all("a", &message);
}

#[test]
fn empty_queues_make_room_in_the_table_of_roles() {
    let mut cluster = Cluster::founded(1, LARGE, 1);
    cluster.states = None;
    cluster.subscribe(&consumer("worked", "default"));
    let job = Properties {
        kind: Kind::Job(JobOptions::default()),
        ttl_ms: 1_000,
        ..PLAIN
    };
    for round in 0..3 {
        for part in 0..5 {
            let mut batch = BatchBuilder::default();
            for queue in 0..1_999 {
                let name = role(&format!("q{round}-{part}-{queue}"));
                batch.push(&name, &Message::new(&job, b""));
            }
            let reply = cluster.ask(Query::Store {
                sender: cluster.now_ms,
                number: 1,
                batch: batch.finish(),
                options: rolecast_kept::StoreOptions::default(),
            });
            let is_stored = |one: &Stored| matches!(one, Stored::At(_));
            assert!(matches!(reply, Reply::Stored(all, _) if all.iter().all(is_stored)));
        }
        cluster.run_for(1_500);
    }
    // A consumer that was asked for stays.
    assert_eq!(
        cluster.ask(Query::Forget(consumer("worked", "default"))),
        Reply::Count(1)
    );
}

#[test]
fn a_large_import_evicts_its_own_ids_and_is_told() {
    let mut cluster = Cluster::founded(1, LARGE, 1);
    cluster.states = None;
    cluster.store_all("small", &[with_id(0)]);
    for first in (1..IDS_MAX).step_by(2_000) {
        let messages = Vec::from_iter((first..IDS_MAX.min(first + 2_000)).map(with_id));
        cluster.store_all("import", &messages);
    }
    let last = IDS_MAX as u64;
    assert_eq!(
        cluster.try_store("import", &[with_id(0)]),
        stored_reply(vec![Stored::Evicting(last..last + 1)])
    );
    cluster.restart_all();
    assert_eq!(
        cluster.try_store("small", &[with_id(0), with_id(1)]),
        stored_reply(vec![Stored::Duplicate(1), Stored::At(2..3)])
    );
    let losses = |cluster: &Cluster| cluster.status(0).unwrap().losses;
    assert!(losses(&cluster).evicted_id_age.is_some());

    // The limit follows the store's size.
    cluster.bytes_max = 1 << 30;
    cluster.restart_all();
    cluster.await_that("a higher limit", |cluster| {
        losses(cluster).ids_max > 1_000_000
    });
    let import = Vec::from_iter((IDS_MAX..IDS_MAX + 2_000).map(with_id));
    let first = cluster.store_all("import", &import);
    let repeats = Vec::from_iter((first..first + 2_000).map(Stored::Duplicate));
    assert_eq!(cluster.try_store("import", &import), stored_reply(repeats));
}

#[test]
fn the_ids_of_delayed_messages_leave_room_for_new_ones() {
    let mut cluster = Cluster::founded(1, LARGE, 1);
    cluster.states = None;
    let delayed = |id: usize| {
        let properties = Properties {
            id: &format!("reminder-{id}"),
            delay_ms: 86_400_000,
            ..PLAIN
        };
        Message::new(&properties, b"")
    };
    for first in (0..IDS_MAX).step_by(2_000) {
        cluster.store_all("a", &Vec::from_iter((first..first + 2_000).map(delayed)));
    }
    let orders = Vec::from_iter((0..100).map(with_id));
    cluster.try_store("a", &orders);
    let Reply::Stored(outcomes, _) = cluster.try_store("a", &orders) else {
        panic!("the store has room");
    };
    assert!(
        outcomes
            .iter()
            .all(|one| matches!(one, Stored::Duplicate(_)))
    );
}
