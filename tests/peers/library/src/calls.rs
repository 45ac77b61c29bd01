//! Operations whose result is awaited, some at a time.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::task::JoinSet;

use crate::{Args, Result, System, go, now_ns, report};

pub(crate) async fn request(system: impl System, args: &Args) -> Result {
    let size = args.number("size") as usize;
    let request = move |_| {
        let system = system.clone();
        async move {
            if system.request(Bytes::from(vec![7; size])).await? != size {
                return Err("the reply is not the request".into());
            }
            Ok(())
        }
    };
    repeat(args, request).await
}

/// Repeats an operation in each of `tasks` tasks, and reports the times. The operation gets the number of its task.
pub async fn repeat<F>(args: &Args, operation: impl Fn(u64) -> F + Clone + Send + 'static) -> Result
where
    F: Future<Output = Result> + Send,
{
    while operation(0).await.is_err() {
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
                operation(task).await?;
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
