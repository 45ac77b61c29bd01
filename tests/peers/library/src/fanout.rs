//! One publisher and its subscribers.
//!
//! Until it is told to begin, the publisher sends greetings, so a subscriber that has one is known to it.
//! Its last message says how many it has sent, and each subscriber waits for that many.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc::unbounded_channel;
use tokio::task::JoinSet;

use crate::{Args, Result, System, go, now_ns, report};

/// Publishes to `names` names in turn from `tasks` tasks, at full speed or every `pause-us`.
pub(crate) async fn publish(system: impl System, args: &Args) -> Result {
    let names = names(args);
    let last = names.last().ok_or("there are no names")?;
    let greet = async {
        loop {
            // A system may refuse a message for which there is no subscriber yet.
            let _ = system.publish_to(last, message(GREETING, 0, 0)).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    println!("ready");
    tokio::select! {
        begun = go() => begun?,
        () = greet => {}
    }
    let began_ns = now_ns();
    let until = Instant::now() + args.duration();
    let mut tasks = JoinSet::new();
    for _ in 0..args.number("tasks") {
        let names = Arc::clone(&names);
        tasks.spawn(publish_until(system.clone(), names, args.clone(), until));
    }
    let count = tasks.join_all().await.into_iter().sum::<Result<u64>>()?;
    system.publish_to(last, message(END, count, 0)).await?;
    report(count, began_ns, Vec::new());
    Ok(())
}

async fn publish_until(
    system: impl System,
    names: Arc<[String]>,
    args: Args,
    until: Instant,
) -> Result<u64> {
    let size = args.number("size") as usize;
    let pause = Duration::from_micros(args.number("pause-us"));
    let publisher = system.publisher(&names[0]).await?;
    let mut count = 0;
    for name in names.iter().cycle() {
        let payload = if pause.is_zero() {
            message(DATA, count, size)
        } else {
            tokio::time::sleep(pause).await;
            message(TIMED, now_ns(), size)
        };
        if names.len() == 1 {
            system.publish(&publisher, payload).await?;
        } else {
            system.publish_to(name, payload).await?;
        }
        count += 1;
        if count.is_multiple_of(64) && Instant::now() >= until {
            break;
        }
    }
    Ok(count)
}

/// Subscribes to each name, or to a pattern for all, and checks that no message is left out.
pub(crate) async fn subscribe(system: impl System, args: &Args) -> Result {
    let names = if args.number("pattern") == 1 {
        Arc::from(["bench/*".to_owned()])
    } else {
        names(args)
    };
    let is_in_order = args.number("names") == 1 && args.number("tasks") == 1;
    let received = Arc::new(AtomicU64::new(0));
    let times_ns = Arc::new(Mutex::new(Vec::new()));
    let (others, mut other) = unbounded_channel();
    for name in names.iter() {
        let received = Arc::clone(&received);
        let times_ns = Arc::clone(&times_ns);
        let others = others.clone();
        let on_message = move |payload: &[u8]| match head_of(payload) {
            (DATA, number) => {
                let expected = received.fetch_add(1, Ordering::Relaxed);
                assert!(!is_in_order || number == expected, "a message is lost");
            }
            (TIMED, sent_ns) => {
                let time_ns = now_ns().saturating_sub(sent_ns);
                times_ns.lock().expect("no task panics").push(time_ns);
                received.fetch_add(1, Ordering::Relaxed);
            }
            head => drop(others.send(head)),
        };
        system.subscribe(name, on_message).await?;
    }
    other.recv().await;
    println!("ready");
    let count = loop {
        if let Some((END, count)) = other.recv().await {
            break count;
        }
    };
    while received.load(Ordering::Relaxed) < count {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let times_ns = times_ns.lock().expect("no task panics").clone();
    report(count, 0, times_ns);
    Ok(())
}

fn names(args: &Args) -> Arc<[String]> {
    let numbers = 0..args.number("names");
    numbers.map(|number| format!("bench/{number}")).collect()
}

/// A payload in an allocation of its own, as a program's encoder would return it.
pub fn message(kind: u8, number: u64, size: usize) -> Bytes {
    let mut payload = vec![kind; size.max(HEAD_BYTES)];
    payload[1..HEAD_BYTES].copy_from_slice(&number.to_le_bytes());
    payload.into()
}

fn head_of(payload: &[u8]) -> (u8, u64) {
    let number = payload[1..].first_chunk().expect("a payload has a head");
    (payload[0], u64::from_le_bytes(*number))
}

/// A payload begins with its kind, and a number whose meaning depends on the kind.
const HEAD_BYTES: usize = 9;
const GREETING: u8 = 1;
/// The number counts the messages of its task.
pub const DATA: u8 = 2;
/// The number is the time of sending.
const TIMED: u8 = 3;
/// The number says how many messages were sent.
const END: u8 = 4;
