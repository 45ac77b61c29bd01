//! The processes of a benchmark, as their coordinator sees them.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::try_join_all;
use rolecast::NodeId;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::bench::words::{Job, Order, Tally, Word};
use crate::terminal::failure::Failure;

/// One process; it is killed when this is dropped.
pub(crate) struct Process {
    child: Child,
    orders: ChildStdin,
    words: Lines<BufReader<ChildStdout>>,
}

/// Starts so many processes with the same job: the first, and then all others, which have the first as a seed.
pub(crate) async fn start_all(
    job: Job,
    count: usize,
) -> Result<(Vec<Process>, Vec<SocketAddr>), Failure> {
    let start = async |number, peers| {
        let job = Job {
            number,
            peers,
            ..job.clone()
        };
        let (process, addr, _) = Process::start(job).await?;
        Ok::<_, Failure>((process, addr))
    };
    let (first, addr) = start(0, job.peers.clone()).await?;
    let seeds = [&job.peers[..], &[addr]].concat();
    let others = try_join_all((1..count).map(|number| start(number, seeds.clone()))).await?;
    Ok(std::iter::once((first, addr)).chain(others).unzip())
}

impl Process {
    /// Starts a process of this very program, gives it its job, and returns once it listens, with its address and id.
    ///
    /// The job goes over its standard input, so that the secret in it is not to be seen in the list of processes.
    pub(crate) async fn start(job: Job) -> Result<(Self, SocketAddr, NodeId), Failure> {
        let program = std::env::current_exe()
            .map_err(|error| Failure::failed(format!("this program cannot be found: {error}")))?;
        let mut child = Command::new(program)
            .args(["bench", "part"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Failure::failed(format!("a process cannot be started: {error}")))?;
        let orders = child.stdin.take().expect("the child's stdin is piped");
        let words =
            BufReader::new(child.stdout.take().expect("the child's stdout is piped")).lines();
        let mut process = Process {
            child,
            orders,
            words,
        };
        process.order(&Order::Job(Box::new(job))).await?;
        let listening = |word| match word {
            Word::Listening(addr, id) => Some((addr, id)),
            _ => None,
        };
        let (addr, id) = process.await_word(listening).await?;
        Ok((process, addr, id))
    }

    /// Gives an order.
    pub(crate) async fn order(&mut self, order: &Order) -> Result<(), Failure> {
        let mut line = serde_json::to_vec(order).expect("an `Order` is plain JSON data");
        line.push(b'\n');
        let given = self.orders.write_all(&line).await;
        given.map_err(|error| Failure::failed(format!("a process has ended too early: {error}")))
    }

    /// Waits for the next word.
    async fn word(&mut self) -> Result<Word, Failure> {
        let line = timeout(SILENCE_MAX, self.words.next_line())
            .await
            .map_err(|_| {
                Failure::failed(format!(
                    "nothing has moved for {} seconds",
                    SILENCE_MAX.as_secs()
                ))
            })?;
        let line = line
            .map_err(|error| Failure::failed(format!("a process cannot be heard: {error}")))?
            .ok_or_else(|| Failure::failed("a process ended in the middle of the measurement"))?;
        let word = serde_json::from_str(&line)
            .map_err(|error| Failure::failed(format!("a process said {line:?}: {error}")))?;
        match word {
            Word::Failed(why) => Err(Failure::failed(why)),
            word => Ok(word),
        }
    }

    /// Waits for a word that `pick` picks, and ignores others.
    pub(crate) async fn await_word<T>(
        &mut self,
        pick: impl Fn(Word) -> Option<T>,
    ) -> Result<T, Failure> {
        loop {
            if let Some(picked) = pick(self.word().await?) {
                return Ok(picked);
            }
        }
    }

    /// Waits until the process is through.
    pub(crate) async fn tally(&mut self) -> Result<Tally, Failure> {
        let done = |word| match word {
            Word::Done(tally) => Some(*tally),
            _ => None,
        };
        self.await_word(done).await
    }

    /// Ends the process and waits until it is gone.
    pub(crate) async fn end(self) {
        let Process {
            mut child, orders, ..
        } = self;
        drop(orders);
        if timeout(END_WITHIN, child.wait()).await.is_err() {
            // It has had its chance; what is left of it is reaped by the runtime.
            let _ = child.kill().await;
        }
    }
}

/// How long a process may say nothing while it is waited for.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a process may take to end once its input has ended.
const END_WITHIN: Duration = Duration::from_secs(2);
