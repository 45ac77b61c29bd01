//! Two whole nodes that talk over loopback, used as a program would use them.
//!
//! Both run in one thread, and their clock advances with the turns of the runtime, so that the machine has no say in what shares a packet.

use std::time::Duration;

use bytes::Bytes;
use rolecast::{Inbox, InboxItem, MeshSecret, Node, Subscription};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, JoinSet};

use crate::Failure;

/// What the first node does with the second.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Multicast,
    Request,
    Job,
    /// A multicast that is received through a subscription instead of an inbox.
    SubscribedMulticast,
    SubscribedRequest,
}

impl Operation {
    pub(crate) const ALL: [Operation; 5] = [
        Operation::Multicast,
        Operation::Request,
        Operation::Job,
        Operation::SubscribedMulticast,
        Operation::SubscribedRequest,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Operation::Multicast => "a multicast",
            Operation::Request => "a request",
            Operation::Job => "a job",
            Operation::SubscribedMulticast => "a multicast to a subscription",
            Operation::SubscribedRequest => "a request to a subscription",
        }
    }

    /// So many that starting the nodes adds little to the count.
    pub(crate) fn count(self) -> u32 {
        match self {
            Operation::Multicast | Operation::SubscribedMulticast => TASKS * 8_000,
            Operation::Request | Operation::SubscribedRequest => TASKS * 500,
            Operation::Job => TASKS * 300,
        }
    }

    /// Starts the nodes, and does it [`count`](Self::count) times.
    pub(crate) fn run(self) -> Result<(), Failure> {
        paused_runtime()?.block_on(async {
            let secret = MeshSecret::generate();
            let builder = || Node::builder().secret(&secret).listen("127.0.0.1:0");
            let first = builder().start().await?;
            let second = builder().seeds(first.addr()).start().await?;
            let count = self.count();
            match self {
                Operation::Multicast => {
                    let inbox = second.register(ROLE).await?;
                    multicast(&first, count, tokio::spawn(read_inbox(inbox, count))).await
                }
                Operation::SubscribedMulticast => {
                    let subscription = second.subscribe(ROLE).await?;
                    multicast(
                        &first,
                        count,
                        tokio::spawn(read_subscription(subscription, count)),
                    )
                    .await
                }
                Operation::Request => {
                    tokio::spawn(answer_inbox(second.register(ROLE).await?));
                    request(&first, count).await
                }
                Operation::SubscribedRequest => {
                    tokio::spawn(answer_subscription(second.subscribe(ROLE).await?));
                    request(&first, count).await
                }
                Operation::Job => submit(&first, &second, count).await,
            }
        })
    }
}

/// A runtime of one thread, whose clock advances with its turns.
pub(crate) fn paused_runtime() -> Result<Runtime, Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().start_paused(true).build()?;
    runtime.spawn(async {
        loop {
            tokio::time::advance(TURN).await;
        }
    });
    Ok(runtime)
}

async fn multicast(
    sender: &Node,
    count: u32,
    reading: JoinHandle<Result<(), Failure>>,
) -> Result<(), Failure> {
    let channel = sender.channel(ROLE);
    channel.wait_for_holders(1).await?;
    let sending: JoinHandle<Result<(), Failure>> = tokio::spawn(async move {
        for _ in 0..count {
            channel.multicast(PAYLOAD).await?;
        }
        Ok(())
    });
    sending.await??;
    reading.await?
}

async fn read_inbox(mut inbox: Inbox, count: u32) -> Result<(), Failure> {
    for _ in 0..count {
        let message = inbox.next().await.and_then(InboxItem::into_message);
        message.ok_or("a message was lost")?;
    }
    Ok(())
}

async fn read_subscription(mut subscription: Subscription, count: u32) -> Result<(), Failure> {
    for _ in 0..count {
        subscription.next().await.ok_or("the node is closed")??;
    }
    Ok(())
}

async fn answer_inbox(mut inbox: Inbox) {
    while let Some(InboxItem::Message(message)) = inbox.next().await {
        let payload = message.payload().clone();
        // The caller notices a failure.
        let _ = message.reply(payload).await;
    }
}

async fn answer_subscription(mut subscription: Subscription) {
    while let Some(Ok(message)) = subscription.next().await {
        let payload = message.payload().clone();
        // The caller notices a failure.
        let _ = message.reply(payload).await;
    }
}

async fn request(caller: &Node, count: u32) -> Result<(), Failure> {
    caller.channel(ROLE).wait_for_holders(1).await?;
    let mut tasks: JoinSet<Result<(), Failure>> = JoinSet::new();
    for _ in 0..TASKS {
        let channel = caller.channel(ROLE);
        tasks.spawn(async move {
            for _ in 0..count / TASKS {
                channel.request(PAYLOAD).await?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

async fn submit(client: &Node, worker: &Node, count: u32) -> Result<(), Failure> {
    let mut jobs = worker.worker(ROLE).at_once(TASKS).await?;
    tokio::spawn(async move {
        while let Some(job) = jobs.next().await {
            let payload = job.payload().clone();
            // The client notices a failure.
            let _ = job.done(payload).await;
        }
    });
    // A dispatcher lets no client reuse its slots during its first second.
    client.queue(ROLE).submit(PAYLOAD).await?;
    for _ in 0..100 {
        tokio::time::advance(Duration::from_millis(10)).await;
    }
    let mut tasks: JoinSet<Result<(), Failure>> = JoinSet::new();
    for _ in 0..TASKS {
        let queue = client.queue(ROLE);
        tasks.spawn(async move {
            for _ in 0..count / TASKS {
                queue.submit(PAYLOAD).await?;
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// The time that passes whenever all tasks that were ready have run.
const TURN: Duration = Duration::from_micros(100);
const ROLE: &str = "counted";
const PAYLOAD: Bytes = Bytes::from_static(&[7; 64]);
/// How many requests or jobs are in flight.
const TASKS: u32 = 64;
