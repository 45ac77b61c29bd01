//! Who has taken what was multicast.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all};
use rolecast::internal::{NodeExt as _, ReceiptExt as _, Timeout};
use rolecast::{Node, NodeId, Receipt, RoleName, Unknown};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::mesh::address::Address;
use crate::sending::tally::Tally;
use crate::terminal::duration::show_duration;
use crate::terminal::failure::Failure;
use crate::terminal::interrupt::Interrupt;

/// Awaits the acknowledgements of messages in the order in which they were sent.
pub(crate) struct Acknowledgements {
    node: Node,
    address: Address,
    role: RoleName,
    /// The oldest message that not every receiver has acknowledged.
    awaited: watch::Receiver<Option<Receipt>>,
    receipts: mpsc::Sender<Receipt>,
    tally: Arc<Mutex<Tally>>,
    task: JoinHandle<()>,
}

impl Acknowledgements {
    /// Starts to wait for those who take what `node` sends to the role; must be called inside a tokio runtime.
    pub(crate) fn collect(node: &Node, address: &Address, role: &RoleName) -> Self {
        let (receipts, mut receive) = mpsc::channel::<Receipt>(RECEIPTS_MAX + REPLACED_MAX);
        let tally = Arc::new(Mutex::new(Tally::of(node.id(), role)));
        let kept = Arc::clone(&tally);
        let (oldest, awaited) = watch::channel(None);
        let task = tokio::spawn(async move {
            while let Some(receipt) = receive.recv().await {
                // The command has timeouts of its own.
                let mut acked = pin!(async {
                    loop {
                        match receipt.acked().await {
                            Err(Unknown::TimedOut) => {}
                            result => return result,
                        }
                    }
                });
                let acked = match acked.as_mut().now_or_never() {
                    Some(acked) => acked,
                    None => {
                        oldest.send_replace(Some(receipt.clone()));
                        acked.await
                    }
                };
                let outcome = match acked {
                    Ok(outcome) => outcome,
                    Err(Unknown::Forgotten) => {
                        lock(&kept).add_forgotten();
                        continue;
                    }
                    Err(_) => return,
                };
                lock(&kept).add(&outcome);
            }
        });
        Acknowledgements {
            node: node.clone(),
            address: address.clone(),
            role: role.clone(),
            awaited,
            receipts,
            tally,
            task,
        }
    }

    /// Notes that pattern subscribers are among those who acknowledge.
    pub(crate) fn expect_subscribers(&self) {
        lock(&self.tally).add_subscribers();
    }

    /// Notes that a message without a receiver is no failure.
    pub(crate) fn allow_no_receiver(&self) {
        lock(&self.tally).allow_no_receiver();
    }

    /// The role that it is sent to.
    pub(crate) fn role(&self) -> &RoleName {
        &self.role
    }

    /// Counts a message as sent, and waits for it later.
    pub(crate) async fn expect(&self, receipt: Receipt, patience: Timeout) -> Result<(), Failure> {
        lock(&self.tally).add_sent(&receipt);
        // There is room for more receipts than a window holds messages of usual size.
        let has_room = tokio::select! {
            biased;
            sent = self.receipts.send(receipt) => sent.is_ok(),
            () = expiry(&self.awaited, patience) => false,
        };
        if has_room {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "a holder has acknowledged nothing for {}; does its program still read?",
            show_duration(patience.duration())
        )))
    }

    /// Counts as sent a message that a later one with its key replaces, and awaits its receipt later if there is room: it never holds up the sender.
    pub(crate) fn expect_replaced(&self, receipt: Receipt) {
        lock(&self.tally).add_sent(&receipt);
        // The last one of each key has to find room.
        let has_room = self.receipts.capacity() > RECEIPTS_MAX;
        if !has_room || self.receipts.try_send(receipt).is_err() {
            // If a holder is lost, it is named with messages that were sent before this one or after it.
            lock(&self.tally).add_forgotten();
        }
    }

    /// Waits for what is outstanding, up to `patience`, and only for a moment after an interrupt.
    pub(crate) async fn finish(self, patience: Timeout, mut interrupt: Interrupt) -> Tally {
        drop(self.receipts);
        let mut task = self.task;
        let is_published = lock(&self.tally).is_published();
        tokio::select! {
            biased;
            _ = &mut task => {}
            () = expiry(&self.awaited, patience) => {}
            () = interrupt.grace() => {}
            // Acknowledgements stop when the reader of a role has just left.
            () = unacknowledged_after_arrival(&self.node, &self.awaited), if is_published => {}
        }
        task.abort();
        let mut tally = lock(&self.tally).clone();
        let awaited = self.awaited.borrow().clone();
        if let Some(receipt) = awaited.filter(|_| !tally.is_settled()) {
            let each = receipt
                .each()
                .map(|receipt| unheard(&self.node, &self.address, receipt));
            tally.set_awaited(join_all(each).await.into_iter().flatten().collect());
        }
        tally
    }
}

/// Resolves when the wait for acknowledgements times out.
async fn expiry(awaited: &watch::Receiver<Option<Receipt>>, patience: Timeout) {
    if let Timeout::Total(duration) = patience {
        return sleep(duration).await;
    }
    let mut awaited = awaited.clone();
    loop {
        let oldest = awaited.borrow_and_update().clone();
        if let Some(oldest) = oldest
            && Box::pin(oldest.acked_within(patience)).await == Err(Unknown::TimedOut)
        {
            return;
        }
        if awaited.changed().await.is_err() {
            return;
        }
    }
}

/// Resolves when acknowledgements have stalled for a moment, although the holders' nodes have the data.
async fn unacknowledged_after_arrival(node: &Node, awaited: &watch::Receiver<Option<Receipt>>) {
    loop {
        expiry(awaited, Timeout::Stall(STALLED_AFTER)).await;
        if !node.is_sending().await {
            return;
        }
    }
}

/// The receivers of a message in one role whose outcome is not known.
async fn unheard(node: &Node, address: &Address, receipt: &Receipt) -> BTreeSet<NodeId> {
    let mut outcomes = receipt.outcomes();
    // The driver answers this after it has begun to report each receiver's acknowledgements.
    let members = node.members().await;
    let receivers = members
        .iter()
        .filter(|member| member.id != node.id() && address.receives(member, receipt.role()));
    let mut unheard = BTreeSet::from_iter(receivers.map(|member| member.id));
    // Behind those of its own role, the first receipt of a pattern has the outcomes of the others.
    for _ in 0..unheard.len() {
        match timeout(OUTCOME_WITHIN, outcomes.next()).await {
            Ok(Some((heard, _))) => unheard.remove(&heard),
            Ok(None) => return BTreeSet::new(),
            Err(_) => break,
        };
    }
    unheard
}

fn lock(tally: &Mutex<Tally>) -> std::sync::MutexGuard<'_, Tally> {
    // A tally is well-formed at every point.
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

/// How long this node may take to report an acknowledgement that it has.
const OUTCOME_WITHIN: Duration = Duration::from_millis(100);
/// How long a publisher waits at its end for a further acknowledgement.
const STALLED_AFTER: Duration = Duration::from_secs(1);
/// So many messages may be unacknowledged.
const RECEIPTS_MAX: usize = 65_536;
/// And so many more whose keys have later ones: the library does not remember more of each holder.
const REPLACED_MAX: usize = 65_536;
