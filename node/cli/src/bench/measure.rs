//! One measurement from its first process to its result.

use std::net::SocketAddr;

use futures_util::future::try_join_all;
use rolecast::MeshSecret;

use crate::bench::fleet::Process;
use crate::bench::plan::{Plan, Scenario, System};
use crate::bench::result::Measured;
use crate::bench::usage::Traffic;
use crate::bench::words::{Access, Job, Order, Part, Tally, Word};
use crate::terminal::failure::Failure;
use crate::terminal::progress::Progress;

/// Starts the processes, lets them work, and ends them.
pub(crate) async fn measure(plan: Plan, progress: &Progress) -> Result<Measured, Failure> {
    if let Scenario::Mesh { secs, .. } = plan.scenario {
        return all_to_all(plan, secs, progress).await;
    }
    progress.note("starting the processes");
    let (daemons, [access, publishers]) = match plan.system {
        System::Rolecast => {
            let access = Access::Secret(MeshSecret::generate().to_string());
            (Vec::new(), [access.clone(), access])
        }
        System::Attached | System::Direct => start_daemons(plan).await?,
    };
    let (mut subscribers, addrs) =
        start_found(plan, Part::Subscriber, plan.subs(), &access).await?;
    let mut publisher = start(plan, Part::Publisher, &publishers, addrs).await?;

    progress.note("warming up");
    let warm = |word| matches!(word, Word::Warm).then_some(());
    publisher.await_word(warm).await?;
    for subscriber in &mut subscribers {
        subscriber.await_word(warm).await?;
        subscriber.order(&Order::Begin).await?;
        let begun = |word| matches!(word, Word::Begun).then_some(());
        subscriber.await_word(begun).await?;
    }

    let traffic = Traffic::so_far().filter(|_| plan.apart.is_none());
    publisher.order(&Order::Begin).await?;
    let sent = published(&mut publisher, &plan, progress).await?;
    let mut received = Vec::new();
    for subscriber in &mut subscribers {
        subscriber.order(&Order::End).await?;
        received.push(*subscriber.await_word(done).await?);
    }
    let traffic = since(traffic);
    let sent = match sent {
        Some(tally) => tally,
        None => {
            publisher.order(&Order::End).await?;
            *publisher.await_word(done).await?
        }
    };
    for process in subscribers.into_iter().chain([publisher]).chain(daemons) {
        process.end().await;
    }
    Ok(Measured::new(plan, &sent, &received).over(traffic))
}

/// Measures requests to a role that a running program holds.
pub(crate) async fn of_role(
    plan: Plan,
    role: String,
    progress: &Progress,
) -> Result<Measured, Failure> {
    let mut publisher = start(plan, Part::Publisher, &Access::Attached(role), Vec::new()).await?;
    progress.note("warming up");
    let warm = |word| matches!(word, Word::Warm).then_some(());
    publisher.await_word(warm).await?;
    publisher.order(&Order::Begin).await?;
    let sent = published(&mut publisher, &plan, progress).await?;
    publisher.end().await;
    Ok(Measured::new(plan, &sent.unwrap_or_default(), &[]))
}

/// Starts a daemon for the subscribers and one for the publisher; returns them, and how processes join behind each.
async fn start_daemons(plan: Plan) -> Result<(Vec<Process>, [Access; 2]), Failure> {
    if plan.apart.is_some() {
        return Err(Failure::usage(
            "daemons are measured on loopback only: leave out --apart",
        ));
    }
    let secret = MeshSecret::generate().to_string();
    let mut daemons = Vec::new();
    let mut addrs = Vec::new();
    let mut accesses = [
        Access::Secret(secret.clone()),
        Access::Secret(secret.clone()),
    ];
    for access in &mut accesses {
        let mut daemon = start(plan, Part::Daemon, access, addrs.clone()).await?;
        let relaying = |word| match word {
            Word::Relaying(addr, id) => Some((addr, id)),
            _ => None,
        };
        let (addr, id) = daemon.await_word(relaying).await?;
        *access = Access::Behind(secret.clone(), addr, id);
        addrs.push(addr);
        daemons.push(daemon);
    }
    Ok((daemons, accesses))
}

/// Measures a mesh in which every node sends to all nodes.
async fn all_to_all(plan: Plan, secs: u64, progress: &Progress) -> Result<Measured, Failure> {
    let access = Access::Secret(MeshSecret::generate().to_string());
    progress.note("starting the processes");
    let (mut peers, _) = start_found(plan, Part::Peer, plan.subs(), &access).await?;

    progress.note("warming up");
    for peer in &mut peers {
        let warm = |word| matches!(word, Word::Warm).then_some(());
        peer.await_word(warm).await?;
    }
    progress.note(&format!("measuring for {secs} s"));
    let traffic = Traffic::so_far();
    for peer in &mut peers {
        peer.order(&Order::Begin).await?;
    }
    let sent = |word| match word {
        Word::Sent(sent) => Some(sent),
        _ => None,
    };
    // All peers are read at once: a peer whose output is not read would block in the end, and the others with it.
    let counts = peers.iter_mut().map(|peer| peer.await_word(sent));
    let count: u64 = try_join_all(counts).await?.into_iter().sum();
    let mut tallies = Vec::new();
    for peer in &mut peers {
        peer.order(&Order::Expect(count)).await?;
        tallies.push(*peer.await_word(done).await?);
    }
    let traffic = since(traffic);
    for peer in peers {
        peer.end().await;
    }
    let began = tallies.iter().map(|tally| tally.began_ns).min();
    let all = Tally {
        began_ns: began.unwrap_or(0),
        ..Tally::default()
    };
    let measured = Measured::new(plan, &all, &tallies).over(traffic);
    Ok(Measured { count, ..measured })
}

/// What the loopback device has carried since then.
fn since(earlier: Option<Traffic>) -> Option<Traffic> {
    Some(Traffic::so_far()?.since(earlier?))
}

/// Starts a process that is the only one of its part, or like all others.
pub(crate) async fn start(
    plan: Plan,
    part: Part,
    access: &Access,
    peers: Vec<SocketAddr>,
) -> Result<Process, Failure> {
    start_numbered(plan, part, 0, access, peers).await
}

async fn start_numbered(
    plan: Plan,
    part: Part,
    number: usize,
    access: &Access,
    peers: Vec<SocketAddr>,
) -> Result<Process, Failure> {
    let access = access.clone();
    Process::start(Job {
        plan,
        part,
        access,
        number,
        peers,
    })
    .await
}

/// Starts the first of so many processes that are found by others, and then the rest, which find the first.
pub(crate) async fn start_found(
    plan: Plan,
    part: Part,
    count: usize,
    access: &Access,
) -> Result<(Vec<Process>, Vec<SocketAddr>), Failure> {
    let (first, addr) = start_one(plan, part, 0, access, Vec::new()).await?;
    let others = (1..count).map(|number| start_one(plan, part, number, access, vec![addr]));
    let others = try_join_all(others).await?;
    Ok(std::iter::once((first, addr)).chain(others).unzip())
}

async fn start_one(
    plan: Plan,
    part: Part,
    number: usize,
    access: &Access,
    peers: Vec<SocketAddr>,
) -> Result<(Process, SocketAddr), Failure> {
    let mut process = start_numbered(plan, part, number, access, peers).await?;
    let listening = |word| match word {
        Word::Listening(addr) => Some(addr),
        _ => None,
    };
    let addr = process.await_word(listening).await?;
    Ok((process, addr))
}

/// Waits until the publisher has sent everything; gives its tally if it has nothing left to do then.
async fn published(
    publisher: &mut Process,
    plan: &Plan,
    progress: &Progress,
) -> Result<Option<Tally>, Failure> {
    let all = match plan.scenario {
        Scenario::Stream { .. } => plan.size as u64,
        _ => plan.count(),
    };
    loop {
        match publisher.word().await? {
            Word::Progress(sent) => progress.part(sent, all),
            Word::Sent(_) => return Ok(None),
            Word::Done(tally) => return Ok(Some(*tally)),
            _ => {}
        }
    }
}

pub(crate) fn done(word: Word) -> Option<Box<Tally>> {
    match word {
        Word::Done(tally) => Some(tally),
        _ => None,
    }
}
