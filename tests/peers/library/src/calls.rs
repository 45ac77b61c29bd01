//! Operations whose result is awaited, some at a time.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;

use crate::{Args, Result, System, go, now_ns, report};

/// Something that a task does again and again.
pub trait Operation: Clone + Send + Sync + 'static {
    /// Does it once, in the task with this number.
    fn run(&self, task: u64) -> impl Future<Output = Result> + Send;
}

#[derive(Clone)]
struct Echo<S> {
    system: S,
    size: usize,
}

impl<S: System> Operation for Echo<S> {
    async fn run(&self, _: u64) -> Result {
        if self.system.request(Bytes::from(vec![7; self.size])).await? != self.size {
            return Err("the reply is not the request".into());
        }
        Ok(())
    }
}

pub(crate) async fn request(system: impl System, args: &Args) -> Result {
    let size = args.number("size") as usize;
    repeat(args, Echo { system, size }).await
}

/// Repeats an operation in each of `tasks` tasks, and reports the times.
pub async fn repeat(args: &Args, operation: impl Operation) -> Result {
    while operation.run(0).await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("ready");
    go().await?;
    let began_ns = now_ns();
    let until = Instant::now() + args.duration();
    let mut tasks = JoinSet::new();
    for task in 0..args.number("tasks") {
        let operation = operation.clone();
        tasks.spawn(async move {
            let mut times_ns = Vec::new();
            let mut now = Instant::now();
            while now < until {
                operation.run(task).await?;
                let began = std::mem::replace(&mut now, Instant::now());
                times_ns.push((now - began).as_nanos() as u64);
            }
            Result::Ok(times_ns)
        });
    }
    let times_ns: Result<Vec<_>> = tasks.join_all().await.into_iter().collect();
    let times_ns = times_ns?.concat();
    report(times_ns.len() as u64, began_ns, times_ns);
    Ok(())
}
