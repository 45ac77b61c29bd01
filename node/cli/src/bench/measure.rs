//! One measurement from its first process to its result.

use std::net::SocketAddr;

use futures_util::future::try_join_all;
use rolecast::MeshSecret;

use crate::bench::fleet::{Process, start_all};
use crate::bench::plan::{Plan, Scenario, System};
use crate::bench::result::Measured;
use crate::bench::scratch::Scratch;
use crate::bench::usage::Traffic;
use crate::bench::words::{Access, Job, Order, Part, Tally, Word};
use crate::terminal::failure::Failure;
use crate::terminal::progress::Progress;

/// Starts the processes, lets them work, and ends them.
pub(crate) async fn measure(plan: Plan, progress: &Progress) -> Result<Measured, Failure> {
    progress.note("starting the processes");
    let (daemons, [of_subs, of_senders]) = match plan.system {
        System::Rolecast => {
            let access = Access::generate();
            (Vec::new(), [access.clone(), access])
        }
        System::Attached | System::Direct => start_daemons(&plan).await?,
    };
    let subscriber = |peers| job(&plan, Part::Subscriber(plan), of_subs, peers);
    let sender = |part, peers| job(&plan, part, of_senders, peers);
    let scratch;
    let (senders, subs) = if let Scenario::Order { senders, .. } = plan.scenario {
        scratch = Scratch::create(&std::env::temp_dir(), "name another place in TMPDIR")?;
        let part = Part::OrderedSender(plan, scratch.path().to_owned());
        // The subscribers wait for the electors, which are among the senders.
        let (senders, addrs) = start_all(sender(part, Vec::new()), senders).await?;
        (senders, start_all(subscriber(addrs), plan.subs).await?.0)
    } else {
        let (subs, addrs) = start_all(subscriber(Vec::new()), plan.subs).await?;
        let sender = sender(Part::Sender(plan), addrs);
        (start_all(sender, 1).await?.0, subs)
    };
    let measured = conduct(plan, senders, subs, progress).await?;
    for daemon in daemons {
        daemon.end().await;
    }
    Ok(measured)
}

/// Measures requests to a role that a running program holds.
pub(crate) async fn of_role(
    plan: Plan,
    role: String,
    progress: &Progress,
) -> Result<Measured, Failure> {
    let sender = job(
        &plan,
        Part::Sender(plan),
        Access::Attached(role),
        Vec::new(),
    );
    let (senders, _) = start_all(sender, 1).await?;
    let measured = conduct(plan, senders, Vec::new(), progress).await?;
    // The program need not be on this machine.
    Ok(measured.over(None))
}

/// Takes the processes through the warm-up and the measurement, and ends them.
async fn conduct(
    plan: Plan,
    mut senders: Vec<Process>,
    mut subs: Vec<Process>,
    progress: &Progress,
) -> Result<Measured, Failure> {
    progress.note("warming up");
    for process in senders.iter_mut().chain(&mut subs) {
        let warm = |word| matches!(word, Word::Warm).then_some(());
        process.await_word(warm).await?;
    }
    for sub in &mut subs {
        sub.order(&Order::Begin).await?;
        let begun = |word| matches!(word, Word::Begun).then_some(());
        sub.await_word(begun).await?;
    }

    let traffic = Traffic::so_far();
    for sender in &mut senders {
        sender.order(&Order::Begin).await?;
    }
    let sent = |word| match word {
        Word::Progress { done, all } => {
            progress.part(done, all);
            None
        }
        Word::Sent(count) => Some(count),
        _ => None,
    };
    // All senders are read at once: a sender whose output is not read would block in the end, and the others with it.
    let counts = senders.iter_mut().map(|sender| sender.await_word(sent));
    let count = try_join_all(counts).await?.into_iter().sum();
    let received = tallies(&mut subs, count).await?;
    let traffic = traffic.and_then(|before| Some(Traffic::so_far()?.since(before)));
    let sent = tallies(&mut senders, count).await?;
    for process in subs.into_iter().chain(senders) {
        process.end().await;
    }
    Ok(Measured::new(plan, count, &sent, &received).over(traffic))
}

/// Tells the processes that `count` messages were sent, and collects what they have measured.
async fn tallies(processes: &mut [Process], count: u64) -> Result<Vec<Tally>, Failure> {
    let mut tallies = Vec::new();
    for process in processes {
        process.order(&Order::End(count)).await?;
        tallies.push(process.tally().await?);
    }
    Ok(tallies)
}

/// Starts a daemon for the subscribers and one for the sender; returns them, and how processes join behind each.
async fn start_daemons(plan: &Plan) -> Result<(Vec<Process>, [Access; 2]), Failure> {
    let secret = MeshSecret::generate().to_string();
    let start = |peers| {
        Process::start(job(
            plan,
            Part::Daemon,
            Access::Secret(secret.clone()),
            peers,
        ))
    };
    let (first, first_addr, first_id) = start(Vec::new()).await?;
    let (second, second_addr, second_id) = start(vec![first_addr]).await?;
    let accesses = [
        Access::Behind(secret.clone(), first_addr, first_id),
        Access::Behind(secret, second_addr, second_id),
    ];
    Ok((vec![first, second], accesses))
}

fn job(plan: &Plan, part: Part, access: Access, peers: Vec<SocketAddr>) -> Job {
    Job {
        part,
        access,
        threads: plan.threads,
        number: 0,
        peers,
    }
}
