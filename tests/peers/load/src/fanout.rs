//! One publisher and its subscribers, as in `rolecast bench fanout`. The publisher runs a plain loop, and flushes once at the end.

use async_nats::Subject;
use futures_util::StreamExt as _;

use crate::{Args, Orders, Result, await_server, nats, now_ns, opened, payload, report};

/// Publishes `count` messages to `names` subjects in turn.
pub(crate) async fn publish(args: &Args, orders: &mut Orders) -> Result {
    let client = nats(args).await?;
    let size = args.number("size") as usize;
    let count = args.number("count");
    let subject = |name| Subject::from(format!("bench.{name}"));
    let subjects = Vec::from_iter((0..args.number("names")).map(subject));
    println!("ready");
    orders.recv().await;
    let began_ns = now_ns();
    for (number, subject) in (0..count).zip(subjects.iter().cycle()) {
        let message = payload(size, number, 0);
        client.publish(subject.clone(), message).await?;
    }
    client.flush().await?;
    report(count, began_ns, Vec::new());
    Ok(())
}

/// Takes those messages, and checks that none is left out.
pub(crate) async fn subscribe(args: &Args) -> Result {
    let client = nats(args).await?;
    let size = args.number("size") as usize;
    let count = args.number("count");
    let has_many_names = args.number("names") > 1;
    let subject = if has_many_names { "bench.*" } else { "bench.0" };
    let mut messages = client.subscribe(subject).await?;
    await_server(&client).await?;
    println!("ready");
    let began_ns = now_ns();
    for expected in 0..count {
        let message = messages.next().await.ok_or("the connection was closed")?;
        let (number, _) = opened(&message.payload, size)?;
        if number != expected {
            return Err(format!("message {number} came in the place of {expected}").into());
        }
    }
    report(count, began_ns, Vec::new());
    Ok(())
}
