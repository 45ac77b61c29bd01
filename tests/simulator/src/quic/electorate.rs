//! Programs that want to own one role and keep copies of one ledger, on nodes of which the first ones are electors.
//!
//! At no true moment do two of them own the role, whatever their clocks show; and all copies have the same messages at the same positions.
//! Unless a single elector has no state directory, positions only rise, and a copy begins no later than what was sent after it had registered.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rolecast::simulation::Disk;
use rolecast::{InboxItem, Node, NodeBuilder, Owner, Ownership};
use rolecast_membership::{Profile, Time};
use rolecast_sim::internal::{Process, Purpose, Stream};

use super::run::operator::directory;
use super::watch::Watch;
use crate::check::{Broken, ProcessId};
use crate::scenario::plan::{Breakage, Slot};
use crate::scenario::{Level, Scenario};

/// How many electors a mesh of three nodes or more has.
pub(super) const ELECTORS: Slot = 3;
const ROLE: &str = "master";
const LEDGER: &str = "ledger";
/// How often the ownership of the role is checked.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// A program sends something to the ledger, and pauses for so long.
const SEND_EVERY: Duration = Duration::from_millis(200);
/// When nothing is broken, a copy has a message so soon after its sender was told of its position.
const ARRIVES_WITHIN: Duration = Duration::from_secs(2);

/// The scenario as it is run: one in eight with electors has round trips of 300 ms.
pub(super) fn spread(scenario: &Scenario) -> Cow<'_, Scenario> {
    let is_far = Stream::new(scenario.seed, Purpose::Operator, 2).index(8) == 0;
    if scenario.level != Level::Electors || !is_far {
        return Cow::Borrowed(scenario);
    }
    let mut far = scenario.clone();
    far.profile = Profile::Wan;
    far.network.latency_us = (150_000, 150_000);
    far.network.jitter_us = far.network.jitter_us.min(5_000);
    far.bound_us = far.bound_us.max(120_000_000);
    Cow::Owned(far)
}

/// What is known of all programs; cheap to clone.
#[derive(Clone)]
pub(crate) struct Electorate(Arc<Inner>);

struct Inner {
    watch: Watch,
    electors: Slot,
    /// Where the electors have their state directories. A single elector may have none.
    disk: Option<Disk>,
    /// Whether a clock jumps ahead, which makes a message look older than it is.
    has_jumps: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    processes: BTreeMap<ProcessId, Process>,
    /// The last process at each place.
    seats: BTreeMap<Slot, ProcessId>,
    owners: BTreeMap<ProcessId, Owner>,
    /// The last owner, and its fence.
    last: Option<(ProcessId, u64)>,
    /// The message at each position of the ledger, as it was first reported.
    ledger: BTreeMap<u64, String>,
    places: BTreeMap<String, u64>,
    /// The next position of each copy, once it has one.
    copies: BTreeMap<ProcessId, Option<u64>>,
    /// The positions that a copy has passed without a report, as it does after a generation without messages.
    jumps: Vec<Range<u64>>,
    /// The positions of which senders were told, and when.
    promised: Vec<(Time, u64)>,
    /// The positions in `promised`, each with the time at which its message was sent.
    sent: Vec<(Time, u64)>,
    /// When each copy had registered, and the first position of which it was told.
    begun: Vec<(Time, u64)>,
    /// The places whose nodes are told of another seat than their own.
    misplaced: BTreeMap<Slot, (u8, u8)>,
}

impl Electorate {
    pub(crate) fn new(watch: &Watch, scenario: &Scenario) -> Self {
        let has_directories = scenario.nodes >= ELECTORS
            || Stream::new(scenario.seed, Purpose::Operator, 0).index(3) > 0;
        let mut faults = scenario.plan.faults.iter();
        let has_jumps = faults.any(|fault| matches!(fault.what, Breakage::Jump { by_us: 1.., .. }));
        let electorate = Electorate(Arc::new(Inner {
            watch: watch.clone(),
            electors: if scenario.nodes < ELECTORS {
                1
            } else {
                ELECTORS
            },
            disk: has_directories.then(Disk::default),
            has_jumps,
            state: Mutex::default(),
        }));
        let this = electorate.clone();
        tokio::spawn(async move {
            loop {
                if let Err((process, what)) = this.look_at_owners() {
                    return this.complain(process, Broken::Owners { what });
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        });
        electorate
    }

    /// Describes the node at a place.
    pub(crate) fn seat(&self, slot: Slot, builder: NodeBuilder) -> NodeBuilder {
        let electors = u8::try_from(self.0.electors).expect("there are three");
        let own = u8::try_from(slot + 1).ok().filter(|seat| *seat <= electors);
        let misplaced = self.state().misplaced.get(&slot).copied();
        let Some((seat, seats)) = misplaced.or(own.map(|seat| (seat, electors))) else {
            return builder;
        };
        match self.0.disk.clone() {
            Some(disk) => builder
                .elector(seat, seats)
                .state_dir(directory(slot))
                .disk(disk),
            None => builder.elector(seat, seats),
        }
    }

    fn has_directories(&self) -> bool {
        self.0.disk.is_some()
    }

    /// The disk with the electors' state directories.
    pub(super) fn disk(&self) -> Disk {
        self.0.disk.clone().unwrap_or_default()
    }

    /// Has the next node at a place started with this seat and number of seats, or with its own again.
    pub(super) fn misplace(&self, slot: Slot, seat: Option<(u8, u8)>) {
        let mut state = self.state();
        state.misplaced.remove(&slot);
        state.misplaced.extend(seat.map(|seat| (slot, seat)));
    }

    /// Starts the programs on a node.
    pub(crate) fn start(&self, id: ProcessId, slot: Slot, node: &Node, process: &Process) {
        let mut state = self.state();
        state.seats.insert(slot, id);
        state.processes.insert(id, process.clone());
        state.copies.insert(id, None);
        drop(state);
        process.spawn(self.clone().own(id, node.clone()));
        process.spawn(self.clone().copy(id, node.clone()));
        process.spawn(self.clone().send(id, node.clone()));
    }

    /// As [`lacks_work`](Self::lacks_work), but nothing is asked of a mesh in which an elector is gone for good: it may never have founded a group.
    pub(crate) fn lacks(&self, since: Time) -> Option<&'static str> {
        let state = self.state();
        let mut seats = (0..self.0.electors).map(|slot| state.seats.get(&slot));
        let is_whole = seats.all(|id| id.is_some_and(|id| state.is_alive(*id)));
        drop(state);
        self.lacks_work(since).filter(|_| is_whole)
    }

    /// What is still missing: the role has no owner, or a copy lacks a message that was sent after `since`.
    pub(super) fn lacks_work(&self, since: Time) -> Option<&'static str> {
        let state = self.state();
        let is_alive = |id: &ProcessId| state.is_alive(*id);
        let owners = state.owners.iter();
        let mut owners = owners.filter(|(id, owner)| is_alive(id) && owner.is_owner());
        let now = self.0.watch.now();
        let promised = state.promised.iter();
        let promised = promised.filter(|(at, _)| *at >= since && now.since(*at) >= ARRIVES_WITHIN);
        let Some(promised) = promised.map(|(_, position)| *position).max() else {
            return Some("nothing is put in order any more");
        };
        let mut copies = state.copies.iter().filter(|(id, _)| is_alive(id));
        if owners.next().is_none() {
            return Some("the role has no owner");
        }
        let is_behind = |next: Option<u64>| next.is_none_or(|next| next <= promised);
        copies
            .any(|(_, next)| is_behind(*next))
            .then_some("a copy lacks something that was put in order")
    }

    /// The place of the program that owns the role.
    pub(super) fn owner(&self) -> Option<Slot> {
        let state = self.state();
        let owns = |id| state.is_alive(id) && state.owners.get(&id).is_some_and(Owner::is_owner);
        state
            .seats
            .iter()
            .find_map(|(slot, id)| owns(*id).then_some(*slot))
    }

    async fn own(self, id: ProcessId, node: Node) {
        // The node may close before there are electors.
        let Ok(mut role) = node.register_unique(ROLE).await else {
            return;
        };
        while let Some(event) = role.next().await {
            if let Ownership::Owner(owner) = event {
                self.state().owners.insert(id, owner);
            }
        }
    }

    async fn copy(self, id: ProcessId, node: Node) {
        let Ok(mut inbox) = node.register(LEDGER).await else {
            return;
        };
        let mut registered = Some(self.0.watch.now());
        while let Some(item) = inbox.next().await {
            let first = match &item {
                InboxItem::Message(message) => message.position(),
                InboxItem::Missed(positions) => Some(positions.start),
                _ => None,
            };
            if let Some(first) = first
                && let Some(registered) = registered.take()
            {
                self.state().begun.push((registered, first));
                self.check_beginnings(id);
            }
            let result = match item {
                InboxItem::Message(message) => {
                    let text = String::from_utf8_lossy(message.payload()).into_owned();
                    let position = message.position();
                    let position = position.expect("everything is sent in order");
                    self.state().receive(id, position, text)
                }
                InboxItem::Missed(positions) => {
                    self.state().copies.insert(id, Some(positions.end));
                    Ok(())
                }
                _ => Ok(()),
            };
            if let Err(what) = result {
                return self.complain(id, Broken::Order { what });
            }
        }
    }

    async fn send(self, id: ProcessId, node: Node) {
        let ledger = node.channel(LEDGER).total_order();
        for number in 0_u64.. {
            let text = format!("{number} of {id:?}");
            let sent_at = self.0.watch.now();
            let before = self.state().promised.iter().map(|(_, at)| *at).max();
            let sent = ledger
                .multicast(text.clone())
                .timeout(Duration::from_secs(2));
            if let Ok(receipt) = sent.await {
                let now = self.0.watch.now();
                let mut state = self.state();
                state.promised.push((now, receipt.position()));
                state.sent.push((sent_at, receipt.position()));
                let mut placed = state.place(receipt.position(), text);
                drop(state);
                if self.has_directories() && before >= Some(receipt.position()) {
                    placed = Err(format!(
                        "position {} comes after {before:?}",
                        receipt.position()
                    ));
                }
                self.check_beginnings(id);
                if let Err(what) = placed {
                    return self.complain(id, Broken::Order { what });
                }
            }
            tokio::time::sleep(SEND_EVERY).await;
        }
    }

    /// Complains if the newest copy or the newest message shows that a copy began too late.
    fn check_beginnings(&self, id: ProcessId) {
        let state = self.state();
        let newest_copy = state.begun.last().into_iter();
        let pairs = newest_copy.flat_map(|copy| state.sent.iter().map(move |sent| (copy, sent)));
        let mut pairs = pairs.chain(
            state
                .begun
                .iter()
                .flat_map(|copy| state.sent.last().map(|sent| (copy, sent))),
        );
        let skipped = pairs
            .find(|((registered, first), (sent, position))| sent > registered && position < first);
        if let Some(((_, first), (_, position))) = skipped
            && self.has_directories()
            && !self.0.has_jumps
        {
            let what = format!(
                "a copy began at {first}, although {position} was sent after it had registered"
            );
            self.complain(id, Broken::Order { what });
        }
    }

    /// Whether one program at most owns the role, with a fence that rises from owner to owner.
    fn look_at_owners(&self) -> Result<(), (ProcessId, String)> {
        let mut state = self.state();
        let owners = state.owners.iter();
        let owners = owners.filter(|(id, owner)| state.is_alive(**id) && owner.is_owner());
        let owners: Vec<_> = owners.map(|(id, owner)| (*id, owner.fence())).collect();
        let Some(first) = owners.first().copied() else {
            return Ok(());
        };
        if owners.len() > 1 {
            return Err((first.0, format!("{owners:?} own {ROLE}")));
        }
        let last = state.last.replace(first);
        match last {
            Some(last) if last != first && last.1 >= first.1 => {
                Err((first.0, format!("{first:?} owns {ROLE} after {last:?}")))
            }
            _ => Ok(()),
        }
    }

    fn complain(&self, process: ProcessId, broken: Broken) {
        self.0.watch.complain(process, broken);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn is_alive(&self, id: ProcessId) -> bool {
        let process = self.processes.get(&id);
        process.is_some_and(|process| !process.is_dead())
    }

    /// A copy gets the message at a position.
    fn receive(&mut self, id: ProcessId, position: u64, text: String) -> Result<(), String> {
        let next = self.copies.insert(id, Some(position + 1)).flatten();
        let next = next.unwrap_or(position);
        if next < position {
            self.jumps.push(next..position);
        }
        if next > position || self.ledger.range(next..position).next().is_some() {
            return Err(format!(
                "{id:?} is at {next:?}, and gets what is at {position}"
            ));
        }
        self.place(position, text)
    }

    /// Records the message that a copy or a sender reports at a position.
    fn place(&mut self, position: u64, text: String) -> Result<(), String> {
        if let Some(jump) = self.jumps.iter().find(|jump| jump.contains(&position)) {
            return Err(format!(
                "{text:?} is in {jump:?}, which a copy has passed in silence"
            ));
        }
        let known = self.ledger.entry(position).or_insert_with(|| text.clone());
        if *known != text {
            return Err(format!("{known:?} and {text:?} are both at {position}"));
        }
        let place = *self.places.entry(text).or_insert(position);
        if place == position {
            Ok(())
        } else {
            Err(format!("{known:?} is at {place} and at {position}"))
        }
    }
}
