//! The receiving processes, and how the sender talks to them: one JSON value a line, over their standard input and output.
//!
//! A receiver gets the certificate, and says its address, the end of the warm-up and its tally.
//! It ends when its input does, so that it never outlives the sender.

use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use std::{env, io, process, thread};

use quinn::{Connection, Endpoint};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::endpoint::{Identity, SERVER_NAME};
use crate::measures::{Tally, cpu_us};
use crate::{Error, Plan, Scenario, calls, fanout};

/// A receiver as the sender sees it.
pub(crate) struct Receiver {
    pub(crate) connection: Connection,
    lines: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Receiver {
    /// Starts a receiver with the arguments of this process, and connects to it.
    pub(crate) async fn start(identity: &Identity, endpoint: &Endpoint) -> Result<Self, Error> {
        let mut command = Command::new(env::current_exe()?);
        command.args(env::args_os().skip(1)).arg("--receive");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.kill_on_drop(true).spawn()?;
        let input = process.stdin.as_mut().expect("the input is piped");
        let line = format!("{}\n", json!(identity));
        input.write_all(line.as_bytes()).await?;
        let output = process.stdout.take().expect("the output is piped");
        let mut lines = BufReader::new(output).lines();
        let address: SocketAddr = next(&mut lines).await?;
        Ok(Receiver {
            connection: endpoint.connect(address, SERVER_NAME)?.await?,
            lines,
            _process: process,
        })
    }

    /// Waits until the receiver has all of the warm-up.
    pub(crate) async fn await_warm(&mut self) -> Result<(), Error> {
        next(&mut self.lines).await
    }

    /// Waits until the receiver has everything.
    pub(crate) async fn tally(&mut self) -> Result<Tally, Error> {
        next(&mut self.lines).await
    }
}

async fn next<T: DeserializeOwned>(lines: &mut Lines<BufReader<ChildStdout>>) -> Result<T, Error> {
    let line = timeout(SILENCE_MAX, lines.next_line()).await??;
    Ok(serde_json::from_str(&line.ok_or("a receiver has ended")?)?)
}

/// Runs this process as a receiver.
pub(crate) async fn receive(plan: &Plan) -> Result<(), Error> {
    let line = io::stdin().lines().next().ok_or("no sender is there")??;
    let identity: Identity = serde_json::from_str(&line)?;
    thread::spawn(|| {
        io::stdin().lines().next();
        process::exit(0)
    });
    let endpoint = identity.endpoint()?;
    println!("{}", json!(endpoint.local_addr()?));
    let incoming = endpoint.accept().await.ok_or("the endpoint was closed")?;
    let connection = incoming.await?;
    match plan.scenario {
        Scenario::Reqrep => calls::echo(plan, &connection).await,
        Scenario::Fanout | Scenario::Latency => fanout::subscribe(plan, &connection).await,
    }
}

/// Tells the sender that the warm-up has arrived, and begins the measurement.
pub(crate) fn report_warm() -> Tally {
    let tally = Tally::begin();
    println!("{}", json!(()));
    tally
}

/// Gives the sender the tally. It never returns, so that the caller's streams stay open.
pub(crate) async fn report_done(mut tally: Tally) -> Result<(), Error> {
    tally.cpu_us += cpu_us();
    println!("{}", json!(tally));
    std::future::pending().await
}

const SILENCE_MAX: Duration = Duration::from_secs(60);
