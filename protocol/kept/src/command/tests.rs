//! Freezes the encoding of entries, with every type that they contain.

use std::time::Duration;

use super::*;
use crate::state::members::DirectoryId;

/// An entry of each kind but `Recur`, which the recorded stores have, with a different value in each field.
fn commands() -> Vec<Command> {
    let role = || RoleName::new("r").unwrap();
    let id = || ConsumerId {
        role: role(),
        name: "c".to_owned(),
    };
    let conditions = || vec![("k".to_owned(), "v".to_owned())];
    let settings = || ConsumerSettings {
        conditions: Some(conditions()),
        attempts: Some(1),
        back_off: Some(BackOff::doubling(
            Duration::from_secs(2)..Duration::from_secs(3),
        )),
        is_in_order: Some(false),
    };
    let node: NodeId = "07".repeat(32).parse().unwrap();
    let attempt = AttemptId {
        position: 1,
        number: 2,
        begun_ms: 3,
    };
    let holder = Holder {
        node,
        margin_ms: Some(4),
        deadline_ms: Some(5),
    };
    let tuning = Tuning {
        lease_ms: Some(2),
        results_ms: Some(3),
        is_paused: Some(true),
    };
    let ends = [
        Next::Done { result_bytes: 9 },
        Next::Retry { pause_ms: 9 },
        Next::Dead {
            reason: "d".to_owned(),
        },
        Next::Returned,
        Next::Failed {
            pause_ms: 9,
            reason: "f".to_owned(),
            is_suspect: true,
        },
        Next::Requeued,
        Next::Discarded,
    ];
    let sender = 2;
    let number = 3;
    vec![
        Command::Store { sender, number },
        Command::Subscribe(id(), settings()),
        Command::Begin(id(), vec![4]),
        Command::Settle(id(), ends.map(|next| Settled { position: 8, next }).into()),
        Command::Expire,
        Command::Purge(role(), vec![1..2, 3..4]),
        Command::GiveUp(role(), vec![4]),
        Command::Revive {
            role: role(),
            consumer: Some("c".to_owned()),
            positions: 2..3,
        },
        Command::Forget(id()),
        Command::Upgrade,
        Command::Replace { sender, number },
        Command::Configure {
            consumer: id(),
            settings: settings(),
            first_position: 4,
            reserves_filter: true,
        },
        Command::Reserve(id(), conditions()),
        Command::Rewind(id(), 4),
        Command::Limit(role(), Some(4)),
        Command::Renew {
            nonce: 2,
            wall_ms: 3,
        },
        Command::EndHold,
        Command::Reschedule {
            sender,
            number,
            replaces: false,
            running: vec![4],
        },
        Command::Assign(id(), vec![(4, node)]),
        Command::Reconfigure(Members::after(None, &[DirectoryId(8), DirectoryId(9)])),
        Command::Open(id(), [6; 16], vec![4]),
        Command::Grant(id(), vec![(attempt, holder)]),
        Command::Close(id(), vec![(attempt, Next::Requeued)]),
        Command::Tune(id(), tuning),
        Command::RetryNow(id()),
        Command::PurgeFinished(role(), vec![1..2, 3..4]),
        Command::LimitIds(4),
        Command::StoreFreeingIds {
            sender,
            number,
            replaces: false,
            running: Some(vec![4]),
        },
        Command::RaiseFormat {
            format: Format::V5,
            ids_max: 6,
        },
        Command::NoteFetched(vec![(role(), vec![1..2, 3..4])]),
        Command::Evict {
            amount: Amount {
                records: 2,
                bytes: 3,
            },
            takes_unfetched: true,
        },
    ]
}

/// Stores have entries in this encoding, so `entries.txt` only ever gets further lines.
#[test]
fn entries_keep_their_encoding() {
    let stamp = Stamp {
        leader: 1,
        now_ms: 2,
        wall_ms: 3,
    };
    let lines = commands().into_iter().map(|command| {
        let entry = encode(stamp, &command, b"body");
        assert_eq!(decode(&entry), Some((stamp, command, &b"body"[..])));
        format!("{entry:x}\n")
    });
    assert_eq!(
        String::from_iter(lines),
        include_str!("../../testdata/entries.txt")
    );
}
