//! Times the features of the library that the scenario `pubsub` leaves out, and prints TSV.
//!
//! `features [TEXT]` runs the cases whose names contain the text. Each gets three new nodes in this process, which are also electors and keepers.
//! The sizes are drawn anew for each run, so that nothing can be tuned to them. `ratio` compares a case with the first one of its group.

mod calls;
mod multicasts;

use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use library_load::Result;
use rolecast::{MeshSecret, Node};
use tokio::task::JoinSet;

const DURATION: Duration = Duration::from_millis(700);

/// One node that sends, and two that receive.
#[derive(Clone)]
struct Mesh {
    sender: Node,
    receivers: [Node; 2],
    payload: Bytes,
}

/// A case with its name, which returns how many operations it completes in a second.
type Case = (&'static str, fn(Mesh) -> Rate);
type Rate = std::pin::Pin<Box<dyn Future<Output = Result<f64>> + Send>>;

#[tokio::main]
async fn main() -> Result {
    let wanted = std::env::args().nth(1).unwrap_or_default();
    let sizes = [draw(20..200), draw(2_000..50_000), draw(300_000..900_000)];
    println!("case\tbytes\tper_s\tratio");
    for (group, sizes) in [
        (multicasts::CASES, &sizes[..]),
        (calls::ONE_AT_A_TIME, &sizes[..]),
        (calls::CONCURRENT, &sizes[..]),
        (calls::WITHOUT_PAYLOAD, &[0]),
    ] {
        for &bytes in sizes {
            let mut first = None;
            for &(name, case) in group.iter().filter(|(name, _)| name.contains(&wanted)) {
                match measure(case, bytes).await {
                    Ok(rate) => {
                        let ratio = rate / *first.get_or_insert(rate);
                        println!("{name}\t{bytes}\t{rate:.0}\t{ratio:.2}");
                    }
                    Err(error) => println!("{name}\t{bytes}\t\t{error}"),
                }
            }
        }
    }
    Ok(())
}

fn draw(range: Range<usize>) -> usize {
    range.start + RandomState::new().hash_one(()) as usize % range.len()
}

async fn measure(case: fn(Mesh) -> Rate, bytes: usize) -> Result<f64> {
    let folder = std::env::temp_dir().join(format!("rolecast-features-{}", std::process::id()));
    let secret = MeshSecret::generate();
    let mut nodes: Vec<Node> = Vec::new();
    for seat in 1..=3 {
        let builder = Node::builder().secret(&secret).listen("127.0.0.1:0");
        let builder = builder.elector(seat, 3);
        let builder = builder.state_dir(folder.join(format!("state-{seat}")));
        let builder = builder.store(folder.join(format!("store-{seat}")));
        let seeds = Vec::from_iter(nodes.iter().map(Node::addr));
        nodes.push(builder.seeds(seeds).start().await?);
    }
    nodes[0].wait_for("*", 3).await?;
    let rate = tokio::spawn(case(Mesh {
        sender: nodes[0].clone(),
        receivers: [nodes[1].clone(), nodes[2].clone()],
        payload: vec![b'x'; bytes].into(),
    }));
    let rate = tokio::time::timeout(Duration::from_secs(40), rate).await;
    let stop = |node: Node| async move { node.shutdown_within(Duration::ZERO).await };
    JoinSet::from_iter(nodes.into_iter().map(stop))
        .join_all()
        .await;
    std::fs::remove_dir_all(folder)?;
    rate??
}

/// Repeats an operation, which gets its number, in so many tasks; returns how often they have run it in all.
async fn repeat<Done>(
    tasks: u64,
    operation: impl Fn(u64) -> Done + Clone + Send + 'static,
) -> Result<u64>
where
    Done: Future<Output = Result> + Send,
{
    let until = Instant::now() + DURATION;
    let running = JoinSet::from_iter((0..tasks).map(|task| {
        let operation = operation.clone();
        async move {
            let mut count = 0;
            while Instant::now() < until {
                operation(count * tasks + task).await?;
                count += 1;
            }
            Ok(count)
        }
    }));
    running.join_all().await.into_iter().sum()
}
