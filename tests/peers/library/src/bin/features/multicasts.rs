//! Streams of multicasts to two subscribers. A message counts when both have read it.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use library_load::Result;
use rolecast::{Channel, Dissemination, Order, SlowReceivers};
use tokio::sync::Semaphore;

use crate::{Case, Mesh, Rate, repeat};

pub(crate) const CASES: &[Case] = &[
    ("multicast", |mesh| with_options(mesh, |own| own)),
    ("multicast, k_safe(2)", |mesh| {
        with_options(mesh, |own| own.k_safe(2))
    }),
    ("multicast, causal", |mesh| {
        with_options(mesh, |own| own.order(Order::Causal))
    }),
    ("multicast, unordered", |mesh| {
        with_options(mesh, |own| own.order(Order::Unordered))
    }),
    ("multicast, eager", |mesh| {
        with_options(mesh, |own| own.dissemination(Dissemination::Eager))
    }),
    ("multicast, best effort", |mesh| {
        with_options(mesh, |own| own.dissemination(Dissemination::BestEffort))
    }),
    ("multicast, gossip", |mesh| {
        with_options(mesh, |own| {
            own.dissemination(Dissemination::Gossip { fanout: 3 })
        })
    }),
    ("multicast, evict", |mesh| {
        let after = std::time::Duration::from_secs(5);
        with_options(mesh, |own| {
            own.slow_receivers(SlowReceivers::Evict { after })
        })
    }),
    ("multicast, a header that varies", |mesh| {
        stream(mesh, &["news"], 1, async |mesh, number| {
            let channel = mesh.sender.channel("news");
            channel
                .publish(mesh.payload)
                .header("trace", number.to_string())
                .await?;
            Ok(())
        })
    }),
    ("multicast, typed", |mesh| {
        stream(mesh, &["news"], 1, async |mesh, number| {
            let text = str::from_utf8(&mesh.payload)?.to_owned();
            mesh.sender
                .channel_of("news")
                .publish(&(number, text))
                .await?;
            Ok(())
        })
    }),
    ("multicast, from a reader", |mesh| {
        stream(mesh, &["news"], 1, async |mesh, _| {
            let channel = mesh.sender.channel("news");
            channel.multicast_reader(&mesh.payload[..]).await?;
            Ok(())
        })
    }),
    ("multicast, to a pattern", |mesh| {
        stream(mesh, &["news"], 1, async |mesh, _| {
            mesh.sender
                .channel("new*")
                .pattern()
                .publish(mesh.payload)
                .await?;
            Ok(())
        })
    }),
    ("multicast, a new name each", |mesh| {
        stream(mesh, &["user:*"], 1, async |mesh, number| {
            mesh.sender
                .channel(format!("user:{number}"))
                .publish(mesh.payload)
                .await?;
            Ok(())
        })
    }),
    ("multicast, a new name each, 64 tasks", |mesh| {
        stream(mesh, &["user:*"], 64, async |mesh, number| {
            mesh.sender
                .channel(format!("user:{number}"))
                .publish(mesh.payload)
                .await?;
            Ok(())
        })
    }),
    ("multicast, a new name each, to nobody", |mesh| {
        stream(mesh, &[], 1, async |mesh, number| {
            mesh.sender
                .channel(format!("user:{number}"))
                .publish(mesh.payload)
                .await?;
            Ok(())
        })
    }),
    ("multicast, total order, 256 tasks", |mesh| {
        stream(mesh, &["news"], 256, async |mesh, _| {
            mesh.sender
                .channel("news")
                .total_order()
                .multicast(mesh.payload)
                .await?;
            Ok(())
        })
    }),
];

fn with_options(mesh: Mesh, options: impl FnOnce(Channel) -> Channel) -> Rate {
    let channel = Arc::new(options(mesh.sender.channel("news")));
    let payload = mesh.payload.clone();
    let send = move |_| publish(Arc::clone(&channel), payload.clone());
    Box::pin(measure(mesh, &["news"], 1, send))
}

async fn publish(channel: Arc<Channel>, payload: Bytes) -> Result {
    channel.publish(payload).await?;
    Ok(())
}

fn stream<Done>(
    mesh: Mesh,
    names: &'static [&str],
    tasks: u64,
    send: impl Fn(Mesh, u64) -> Done + Clone + Send + Sync + 'static,
) -> Rate
where
    Done: Future<Output = Result> + Send + 'static,
{
    let own = mesh.clone();
    Box::pin(measure(mesh, names, tasks, move |number| {
        send(own.clone(), number)
    }))
}

async fn measure<Done>(
    mesh: Mesh,
    names: &[&str],
    tasks: u64,
    send: impl Fn(u64) -> Done + Clone + Send + 'static,
) -> Result<f64>
where
    Done: Future<Output = Result> + Send,
{
    let read = Arc::new(Semaphore::new(0));
    for name in names {
        for node in &mesh.receivers {
            let mut messages = node.subscribe(name).await?;
            messages.announced().await?;
            let read = Arc::clone(&read);
            tokio::spawn(async move {
                while let Some(Ok(_)) = messages.next().await {
                    read.add_permits(1);
                }
            });
        }
    }
    let copies = (names.len() * mesh.receivers.len()) as u64;
    // New electors order nothing at first.
    send(u64::MAX).await?;
    read.acquire_many(copies.try_into()?).await?.forget();
    let began = Instant::now();
    let count = repeat(tasks, send).await?;
    read.acquire_many((count * copies).try_into()?)
        .await?
        .forget();
    Ok(count as f64 / began.elapsed().as_secs_f64())
}
