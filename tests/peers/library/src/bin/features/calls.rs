//! Operations whose result the caller awaits.

use std::time::{Duration, Instant};

use library_load::Result;
use rolecast::Node;

use crate::{Case, Mesh, Rate, repeat};

pub(crate) const ONE_AT_A_TIME: &[Case] = &[
    ("request", |mesh| calls(mesh, 1, request)),
    ("request, sticky", |mesh| calls(mesh, 1, sticky)),
    ("request to all", |mesh| calls(mesh, 1, request_all)),
    ("anycast", |mesh| calls(mesh, 1, anycast)),
    ("receipt, acked", |mesh| calls(mesh, 1, acked)),
    ("receipt, stable", |mesh| calls(mesh, 1, stable)),
    ("receipt, stable with k_safe(2)", |mesh| {
        calls(mesh, 1, k_safe)
    }),
    ("receipt, each outcome", |mesh| calls(mesh, 1, outcomes)),
    ("total order", |mesh| calls(mesh, 1, total_order)),
    ("job", |mesh| calls(mesh, 1, job)),
    ("kept message", |mesh| calls(mesh, 1, kept)),
];

pub(crate) const CONCURRENT: &[Case] = &[
    ("request, 64 tasks", |mesh| calls(mesh, 64, request)),
    ("request, sticky, 64 tasks", |mesh| calls(mesh, 64, sticky)),
    ("request to all, 64 tasks", |mesh| {
        calls(mesh, 64, request_all)
    }),
    ("anycast, 64 tasks", |mesh| calls(mesh, 64, anycast)),
    ("receipt, acked, 64 tasks", |mesh| calls(mesh, 64, acked)),
    ("job, 64 tasks", |mesh| calls(mesh, 64, job)),
    ("kept message, 64 tasks", |mesh| calls(mesh, 64, kept)),
];

pub(crate) const WITHOUT_PAYLOAD: &[Case] = &[
    ("request, empty", |mesh| calls(mesh, 1, request)),
    ("lock and release", |mesh| {
        calls(mesh, 1, async |mesh, number| {
            Ok(mesh
                .sender
                .lock(format!("lock:{number}"))
                .await?
                .release()
                .await?)
        })
    }),
    ("lock and release, contended by 8 tasks", |mesh| {
        calls(mesh, 8, async |mesh, number| {
            let node = &mesh.receivers[number as usize % 2];
            Ok(node.lock("lock").await?.release().await?)
        })
    }),
    ("subscribe and drop", |mesh| {
        calls(mesh, 1, async |mesh, number| {
            drop(mesh.sender.subscribe(format!("user:{number}")).await?);
            Ok(())
        })
    }),
    ("subscribe, announce and drop", |mesh| {
        calls(mesh, 1, async |mesh, number| {
            let subscription = mesh.sender.subscribe(format!("user:{number}")).await?;
            Ok(subscription.announced().await?)
        })
    }),
    ("list the holders", |mesh| {
        calls(mesh, 1, async |mesh, _| {
            mesh.sender.channel("echo").holders().await?;
            Ok(())
        })
    }),
    ("list the members", |mesh| {
        calls(mesh, 1, async |mesh, _| {
            mesh.sender.members().await;
            Ok(())
        })
    }),
];

async fn request(mesh: Mesh, _: u64) -> Result {
    mesh.sender.channel("echo").request(mesh.payload).await?;
    Ok(())
}

async fn sticky(mesh: Mesh, number: u64) -> Result {
    let request = mesh.sender.channel("echo").request(mesh.payload);
    request.sticky(number.to_string()).await?;
    Ok(())
}

async fn request_all(mesh: Mesh, _: u64) -> Result {
    let mut answers = mesh
        .sender
        .channel("echo")
        .request_all(mesh.payload)
        .await?;
    while let Some(answer) = answers.next().await {
        answer.result?;
    }
    Ok(())
}

async fn anycast(mesh: Mesh, _: u64) -> Result {
    mesh.sender.channel("echo").anycast(mesh.payload).await?;
    Ok(())
}

async fn acked(mesh: Mesh, _: u64) -> Result {
    mesh.sender
        .channel("echo")
        .multicast(mesh.payload)
        .await?
        .acked()
        .await?;
    Ok(())
}

async fn stable(mesh: Mesh, _: u64) -> Result {
    mesh.sender
        .channel("echo")
        .multicast(mesh.payload)
        .await?
        .stable()
        .await?;
    Ok(())
}

async fn k_safe(mesh: Mesh, _: u64) -> Result {
    let channel = mesh.sender.channel("echo").k_safe(2);
    channel.multicast(mesh.payload).await?.stable().await?;
    Ok(())
}

async fn outcomes(mesh: Mesh, _: u64) -> Result {
    let receipt = mesh.sender.channel("echo").multicast(mesh.payload).await?;
    let mut outcomes = receipt.outcomes();
    while outcomes.next().await.is_some() {}
    Ok(())
}

async fn total_order(mesh: Mesh, _: u64) -> Result {
    mesh.sender
        .channel("echo")
        .total_order()
        .multicast(mesh.payload)
        .await?;
    Ok(())
}

async fn job(mesh: Mesh, _: u64) -> Result {
    mesh.sender.queue("jobs").submit(mesh.payload).await?;
    Ok(())
}

async fn kept(mesh: Mesh, _: u64) -> Result {
    let orders = mesh.sender.channel("orders").keep(Duration::from_secs(60));
    orders.multicast(mesh.payload).await?;
    Ok(())
}

fn calls<Done>(
    mesh: Mesh,
    tasks: u64,
    call: impl Fn(Mesh, u64) -> Done + Clone + Send + Sync + 'static,
) -> Rate
where
    Done: Future<Output = Result> + Send + 'static,
{
    Box::pin(async move {
        for node in &mesh.receivers {
            serve(node).await?;
        }
        // The first call waits for the electors, the keepers or the dispatcher.
        call(mesh.clone(), u64::MAX).await?;
        let began = Instant::now();
        let count = repeat(tasks, move |number| call(mesh.clone(), number)).await?;
        Ok(count as f64 / began.elapsed().as_secs_f64())
    })
}

/// Answers requests and jobs with an empty payload.
async fn serve(node: &Node) -> Result {
    let mut requests = node.subscribe("echo").await?;
    requests.announced().await?;
    tokio::spawn(async move {
        while let Some(Ok(request)) = requests.next().await {
            // A multicast takes no reply.
            let _ = request.reply("").await;
        }
    });
    let mut jobs = node.worker("jobs").at_once(32).await?;
    tokio::spawn(async move {
        while let Some(job) = jobs.next().await {
            // The submitter reports a job that has failed.
            let _ = job.done("").await;
        }
    });
    Ok(())
}
