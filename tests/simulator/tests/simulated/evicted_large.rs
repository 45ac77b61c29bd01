//! Large payloads of a sender that evicts the holders that stop reading them.

use std::future::IntoFuture as _;
use std::time::Duration;

use rolecast::{
    Channel, Inbox, InboxItem, LargeMessage, Limits, Message, Node, PayloadError, SlowReceivers,
};
use rolecast_sim::{Check, Sim};
use rolecast_test_support::effort;

const AFTER: Duration = Duration::from_millis(200);

#[track_caller]
fn check<Ending: Future<Output = ()>>(test: impl Fn(Sim) -> Ending) {
    Check::new().seeds(0..effort(1, 8)).run(test);
}

/// Three nodes with windows of 256 KiB, the inboxes of the last two, and the first one's channel.
async fn films(sim: &Sim) -> (Vec<Node>, Vec<Inbox>, Channel) {
    let limits = Limits {
        flow_window_bytes: 256 << 10,
        ..Limits::default()
    };
    let mut mesh = Vec::new();
    for _ in 0..3 {
        mesh.push(sim.builder().limits(limits.clone()).start().await.unwrap());
    }
    sim.meet(&mesh).await;
    let mut inboxes = Vec::new();
    for node in &mesh[1..] {
        inboxes.push(node.register("films").await.unwrap());
    }
    mesh[0].wait_for("films", 2).await.unwrap();
    let evict = SlowReceivers::Evict { after: AFTER };
    let channel = mesh[0].channel("films").slow_receivers(evict);
    (mesh, inboxes, channel)
}

async fn film(inbox: &mut Inbox) -> LargeMessage {
    match inbox.next().await {
        Some(InboxItem::Large(film)) => film,
        other => panic!("a film is announced: {other:?}"),
    }
}

/// The next message, before which only comes where the inbox begins.
async fn message(inbox: &mut Inbox) -> Message {
    loop {
        match inbox.next().await {
            Some(InboxItem::Message(message)) => return message,
            Some(InboxItem::Started(_)) => {}
            other => panic!("a message was expected, and there is {other:?}"),
        }
    }
}

#[test]
fn a_reader_that_stops_is_evicted_and_readmitted_for_later_messages() {
    check(|sim| async move {
        let (mesh, mut inboxes, channel) = films(&sim).await;
        let sending = channel.multicast(vec![7; 4 << 20]).into_future();
        let mut reads = inboxes.remove(0);
        let mut stops = inboxes.remove(0);
        let reading = async { film(&mut reads).await.into_bytes().await };
        let stopping = async {
            let mut reader = film(&mut stops).await.into_reader();
            let first = reader.chunk().await.expect("it has begun").expect("more");
            assert!(!first.is_empty());
            reader
        };
        let (sent, read, mut reader) = tokio::join!(sending, reading, stopping);
        assert_eq!(read.expect("it was read to its end").len(), 4 << 20);
        let outcome = sent.expect("one reads").acked().await.expect("not closed");
        assert_eq!(outcome.evicted, [mesh[2].id()]);
        assert_eq!((outcome.acknowledged, outcome.lost.len()), (1, 0));

        // The holder that stopped reading learns of its eviction when it reads on, after the chunks that it had received.
        let error = loop {
            match reader.chunk().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("a partial payload must not end as complete"),
                Err(error) => break error,
            }
        };
        assert_eq!(error, PayloadError::Lagged);
        channel
            .multicast("the next one")
            .await
            .expect("two hold it");
        for inbox in [&mut reads, &mut stops] {
            assert_eq!(message(inbox).await.payload(), "the next one");
        }
    });
}

#[test]
fn unread_payloads_keep_no_others_from_beginning() {
    const FILMS: usize = 20;
    check(|sim| async move {
        let (mesh, mut inboxes, channel) = films(&sim).await;
        let mut reads = inboxes.remove(0);
        let mut stops = inboxes.remove(0);
        let reading = tokio::spawn(async move {
            for _ in 0..FILMS {
                let whole = film(&mut reads).await.into_bytes().await;
                assert_eq!(whole.expect("it comes whole").len(), 100 << 10);
            }
            reads
        });
        // Each of them fits into a window, and sixteen may be in flight.
        let mut receipts = Vec::new();
        for _ in 0..FILMS {
            let sent = channel.multicast(vec![7; 100 << 10]).await;
            receipts.push(sent.expect("there is a holder"));
        }
        let _reads = reading.await.expect("no panic");
        let first = receipts[0].acked().await.expect("not closed");
        assert_eq!(first.evicted, [mesh[2].id()]);
        assert_eq!(first.acknowledged, 1);
        let mut had = 0;
        let lagged = loop {
            match stops.next().await.expect("the node is not closed") {
                InboxItem::Large(_) => had += 1,
                InboxItem::Lagged(lagged) => break lagged,
                other => panic!("it is a film, or too late for one: {other:?}"),
            }
        };
        assert_eq!(lagged.first.0, had + 1);
        assert_eq!(lagged.last.0, FILMS as u64);
    });
}
