//! Catch-up: how a keeper fetches committed data from a peer.
//!
//! The keeper asks for the entries after its commit index. If the peer has compacted them, the keeper fetches a snapshot without payloads, and keeps the payloads that it has.
//! Finally it *repairs* its store, by fetching every message that is missing or damaged.
//! What is committed never changes, so any keeper of the group can serve it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use rand::RngExt as _;
use rolecast_membership::NodeId;
use rolecast_quorum::{LogIndex, Terms};

use super::{Keeper, Phase};
use crate::backup;
use crate::peer::{Body, DirectoryState, FetchReply, FetchRequest};
use crate::query::{Reply, Trouble};
use crate::state::pieces::{Piece, Pieces};
use crate::state::slots::MISSING;
use crate::state::{SlotId, State};
use crate::store::{Group, Membership};

/// The approximate size of one reply, and the most pieces in it.
const PART_BYTES: usize = 512 << 10;
const PIECES_MAX: usize = 12;
/// The most copies in a request. Their source reads them in one turn, and its other inputs wait meanwhile.
const COPIES_MAX: usize = 1_024;
/// What a piece costs of a turn's budget.
const PIECE_WORK: usize = 256;
/// The most bytes of copies in a reply. A request asks for `PART_BYTES` and one more message.
const COPIES_BYTES_MAX: usize = 4 << 20;
/// A source is given up when it has sent no report for this many ticks. On a slow link, reports queue behind its replies.
const UNREACHABLE_TICKS: u16 = 16;
/// How long a keeper without room waits before it fetches the state again.
const FULL_TICKS: u8 = 8;
/// A request is first retried after `REPEAT_TICKS`, and abandoned after `GIVE_UP_TICKS`.
const REPEAT_TICKS: u8 = 4;
const GIVE_UP_TICKS: u8 = 40;
/// The most states that are served at a time. Each holds on to the memory of what is removed meanwhile.
const SERVED_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Transfers {
    fetch: Option<Fetch>,
    repair: Repair,
    /// The states that other keepers and backups are fetching.
    served: BTreeMap<Fetcher, Served>,
    requests: u64,
    /// Counts down from the last time that there was no room for what was fetched.
    full_ticks: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fetcher {
    Keeper(NodeId),
    /// A backup, by the id of its transfer.
    Backup(u64),
}

/// A request that awaits its reply.
struct Request {
    source: NodeId,
    number: u64,
    want: FetchRequest,
    silent_ticks: u8,
}

struct Fetch {
    group: Group,
    request: Request,
    /// The pieces so far.
    state: State,
}

/// The progress of fetching missing messages. Each *pass* asks one seat for all of them, in order.
#[derive(Default)]
struct Repair {
    request: Option<Request>,
    /// The seat of the current pass, and the last message that it was asked for.
    pass: Option<(u8, Option<SlotId>)>,
    /// The seats that have had a pass since the number of missing messages last grew.
    tried: BTreeSet<u8>,
    last_source: u8,
    missing: u64,
    pause_ticks: u8,
}

struct Served {
    transfer: u64,
    commit_index: LogIndex,
    pieces: Pieces,
    /// The last reply and its index, in case it was lost.
    last: Option<(u64, FetchReply)>,
    idle_ticks: u8,
}

impl Transfers {
    pub(super) fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    pub(super) fn lacks_room(&self) -> bool {
        self.full_ticks > 0
    }

    pub(super) fn cancel(&mut self) {
        (self.fetch, self.repair) = Default::default();
        self.served.clear();
    }
}

/// Fetching.
impl Keeper {
    pub(super) fn fetch_from(&mut self, source: NodeId, group: Group) {
        if self.store.membership().map(|own| own.group) != Some(group) {
            return self.fetch_state(source, group);
        }
        let want = FetchRequest::EntriesAfter(self.store.marks().commit_index);
        self.continue_fetch(source, group, want, State::default());
    }

    fn fetch_state(&mut self, source: NodeId, group: Group) {
        let transfer = self.rng.random();
        let want = FetchRequest::State { transfer, index: 0 };
        self.continue_fetch(source, group, want, State::default());
    }

    /// Fetches the state instead of entries that do not fit, at most once in `FULL_TICKS`.
    fn fetch_state_for_room(&mut self, source: NodeId, group: Group) {
        if !self.transfers.lacks_room() {
            self.transfers.full_ticks = FULL_TICKS;
            // A second state would need as much memory again.
            if !self.store.is_crowded_out {
                self.fetch_state(source, group);
            }
        }
    }

    fn continue_fetch(&mut self, source: NodeId, group: Group, want: FetchRequest, state: State) {
        let request = self.request(source, group, want);
        self.transfers.fetch = Some(Fetch {
            group,
            request,
            state,
        });
    }

    fn request(&mut self, source: NodeId, group: Group, want: FetchRequest) -> Request {
        self.transfers.requests += 1;
        let request = Request {
            source,
            number: self.transfers.requests,
            want,
            silent_ticks: 0,
        };
        self.send(source, request.body(group));
        request
    }

    pub(super) fn tick_transfers(&mut self) {
        // The keeper counts as a copy of the store only once a checkpoint has all that it can fetch.
        if self.store.has_unsaved_repairs()
            && (self.store.size().missing == 0 || self.is_repair_exhausted())
        {
            self.store.request_checkpoint();
        }
        self.transfers.served.retain(|_, served| {
            served.idle_ticks += 1;
            served.idle_ticks < GIVE_UP_TICKS
        });
        if let Some(mut fetch) = self.transfers.fetch.take()
            && self.tick_request(&mut fetch.request, fetch.group)
        {
            self.transfers.fetch = Some(fetch);
        }
        self.transfers.full_ticks = self.transfers.full_ticks.saturating_sub(1);
        let is_idle = !self.transfers.is_fetching() && !self.transfers.lacks_room();
        if matches!(self.phase, Phase::Behind) && is_idle && !self.has_peer_with_later_members() {
            self.start_voting();
        }
        if let Some(group) = self.store.membership().map(|own| own.group)
            && let Some(mut request) = self.transfers.repair.request.take()
        {
            if self.tick_request(&mut request, group) {
                self.transfers.repair.request = Some(request);
            } else {
                self.transfers.repair.pass = None;
            }
        }
        let repair = &mut self.transfers.repair;
        repair.pause_ticks = repair.pause_ticks.saturating_sub(1);
        if matches!(self.phase, Phase::Voting(_)) {
            self.repair();
        }
    }

    /// Repeats a request when that is due; returns false if its source has gone.
    fn tick_request(&mut self, request: &mut Request, group: Group) -> bool {
        request.silent_ticks += 1;
        if request.silent_ticks < REPEAT_TICKS {
            return true;
        }
        let source = self.peers.get(request.source);
        let is_reachable = source.is_some_and(|peer| peer.silent_ticks < UNREACHABLE_TICKS);
        // The pauses double, because on a slow link each repeat queues another large reply.
        if is_reachable && request.silent_ticks.is_power_of_two() {
            self.send(request.source, request.body(group));
        }
        is_reachable && request.silent_ticks < GIVE_UP_TICKS
    }

    pub(super) fn on_fetched(
        &mut self,
        from: NodeId,
        number: u64,
        part: FetchReply,
    ) -> io::Result<()> {
        if !part.has_only_known_entries() {
            return Ok(());
        }
        let is_awaited = |request: &Request| (request.source, request.number) == (from, number);
        if (self.transfers.repair.request)
            .take_if(|request| is_awaited(request))
            .is_some()
        {
            return self.on_copies(part);
        }
        let Some(fetch) = self
            .transfers
            .fetch
            .take_if(|fetch| is_awaited(&fetch.request))
        else {
            return Ok(());
        };
        let group = fetch.group;
        match (part, &fetch.request.want) {
            // Without room for the entries, the state tells which messages are no longer needed.
            (
                FetchReply::Entries(entries) | FetchReply::Rest { entries, .. },
                FetchRequest::EntriesAfter(_),
            ) if !self.store.learn(&entries)? => {
                self.fetch_state_for_room(from, group);
            }
            (FetchReply::Entries(_), FetchRequest::EntriesAfter(_)) => self.fetch_from(from, group),
            (
                FetchReply::Rest {
                    commit_index,
                    terms,
                    tail,
                    ..
                },
                FetchRequest::EntriesAfter(_),
            ) if self.adopt_log(commit_index, terms, &tail)? => match self.phase {
                Phase::Behind => self.start_voting(),
                _ => self.compare()?,
            },
            (FetchReply::TooOld, FetchRequest::EntriesAfter(_)) => self.fetch_state(from, group),
            (
                FetchReply::Pieces {
                    commit_index,
                    pieces,
                    is_last,
                },
                FetchRequest::State { .. },
            ) => self.on_pieces(fetch, pieces, is_last.then_some(commit_index))?,
            // The next tick tries again.
            _ => {}
        }
        Ok(())
    }

    /// Takes over another keeper's uncommitted entries if its log is better; returns false if the disk is full.
    fn adopt_log(&mut self, after: LogIndex, terms: Terms, tail: &[Bytes]) -> io::Result<bool> {
        let own = self.store.marks();
        let rank = (terms.log_term, after.saturating_add(tail.len() as u64));
        if let Some(known) = own
            .commit_index
            .checked_sub(after)
            .filter(|_| rank > own.rank() && self.is_valid_term(terms.log_term))
        {
            if !self.store.make_room_for(after, tail, 0)? {
                return Ok(false);
            }
            self.store.set_tail(tail.iter().skip(known as usize));
            self.store.terms = Terms {
                term: own.terms.term.max(terms.log_term),
                log_term: terms.log_term,
            };
        }
        Ok(true)
    }

    /// Adds fetched pieces to the state, and installs the state once it is complete. `last` is its commit index, if these are the last pieces.
    fn on_pieces(
        &mut self,
        fetch: Fetch,
        pieces: Vec<Piece>,
        last: Option<LogIndex>,
    ) -> io::Result<()> {
        let Fetch {
            group,
            request,
            mut state,
        } = fetch;
        pieces.into_iter().for_each(|piece| state.add(piece));
        let Some(commit_index) = last else {
            if let FetchRequest::State { transfer, index } = request.want {
                let index = index + 1;
                self.continue_fetch(
                    request.source,
                    group,
                    FetchRequest::State { transfer, index },
                    state,
                );
            }
            return Ok(());
        };
        let own = self.store.membership().filter(|own| own.group == group);
        let is_news = own.is_none() || commit_index > self.store.marks().commit_index;
        self.store.link_local_copies(&mut state);
        if !is_news || commit_index >= 1 << 63 {
            return Ok(());
        }
        if !self.store.make_room_for_state(&state)? {
            self.transfers.full_ticks = FULL_TICKS;
        } else {
            let membership = own.unwrap_or(Membership { group, seat: None });
            self.store.install(state, commit_index, membership)?;
            self.transfers.repair = Repair::default();
            self.transfers.served.clear();
            // The source has gone on committing while its state was fetched.
            self.fetch_from(request.source, group);
        }
        Ok(())
    }
}

/// Repair.
impl Keeper {
    /// Asks for the next missing messages, unless a request is in flight.
    pub(super) fn repair(&mut self) {
        let missing = self.store.size().missing;
        let repair = &mut self.transfers.repair;
        if missing > std::mem::replace(&mut repair.missing, missing) || missing == 0 {
            repair.tried.clear();
        }
        let Some(group) = self.store.membership().map(|own| own.group) else {
            return;
        };
        if missing == 0 || repair.request.is_some() || repair.pause_ticks > 0 {
            return;
        }
        let mut sources = BTreeMap::new();
        for (seat, node) in self.sources() {
            if !sources.contains_key(&seat) || self.peers.node_in(seat) == Some(node) {
                sources.insert(seat, node);
            }
        }
        let repair = &mut self.transfers.repair;
        let seats = sources.keys().copied();
        // The seats take turns, beginning after the last one that was asked.
        let next = seats.min_by_key(|seat| (*seat <= repair.last_source, *seat));
        let Some((source, after)) = repair.pass.take().or(next.map(|seat| (seat, None))) else {
            return;
        };
        let Some(&node) = sources.get(&source) else {
            return;
        };
        repair.last_source = source;
        let ids = missing_after(&self.store.state, after.as_ref());
        match ids.last() {
            Some(last) => {
                repair.pass = Some((source, Some(last.clone())));
                self.transfers.repair.request =
                    Some(self.request(node, group, FetchRequest::Copies(ids)));
            }
            None if repair.tried.insert(source) => {}
            None => repair.pause_ticks = REPEAT_TICKS,
        }
    }

    fn on_copies(&mut self, part: FetchReply) -> io::Result<()> {
        let FetchReply::Copies(copies) = part else {
            self.transfers.repair.pass = None;
            return Ok(());
        };
        for (id, message) in &copies {
            if !self.store.repair(id, message)? {
                let repair = &mut self.transfers.repair;
                repair.pass = None;
                repair.pause_ticks = REPEAT_TICKS;
                self.transfers.full_ticks = FULL_TICKS;
                return Ok(());
            }
        }
        self.repair();
        Ok(())
    }

    /// The keepers to ask for copies, with their seats: the holders, and former members.
    fn sources(&self) -> impl Iterator<Item = (u8, NodeId)> {
        let group = self.store.membership().map(|own| own.group);
        self.peers
            .reachable_with_nodes()
            .filter_map(move |(node, seat, report)| {
                let has_voted =
                    report.directory_state == DirectoryState::Voter && report.members.is_some();
                let is_source = has_voted || self.peers.node_in(seat) == Some(node);
                (is_source && report.group == group && report.is_intact()).then_some((seat, node))
            })
    }

    /// Whether every other seat has been asked for the missing messages without success, or has no store to ask.
    pub(super) fn is_repair_exhausted(&self) -> bool {
        let repair = &self.transfers.repair;
        // No seat was asked for what has gone missing since the last tick.
        let is_tried =
            |seat| repair.tried.contains(&seat) && self.store.size().missing <= repair.missing;
        let is_settled = |seat| is_tried(seat) || self.peers.report_for_seat(seat).is_some();
        self.other_seats().all(is_settled) && self.sources().all(|(seat, _)| is_tried(seat))
    }
}

/// Serving.
impl Keeper {
    pub(super) fn serve_fetch(
        &mut self,
        to: Option<NodeId>,
        nonce: u64,
        want: FetchRequest,
    ) -> FetchReply {
        let is_own = self
            .store
            .membership()
            .is_some_and(|own| own.group.nonce == nonce);
        if !is_own || self.store.damage().is_some() {
            return FetchReply::Nothing;
        }
        match want {
            FetchRequest::EntriesAfter(index) => self.serve_entries(index),
            FetchRequest::State { transfer, index } => self.serve_state(to, transfer, index),
            FetchRequest::Copies(ids) => self.serve_copies(ids),
        }
    }

    pub(super) fn serve_backup(&mut self, want: &[u8]) -> Reply {
        let want = postcard::from_bytes(want);
        let (Ok(want), Some(own)) = (want, self.store.membership()) else {
            return Reply::Refused;
        };
        self.store.hold_entries();
        let mut part = self.serve_fetch(None, own.group.nonce, want);
        // A backup holds only what is committed.
        if let FetchReply::Rest { tail, .. } = &mut part {
            tail.clear();
        }
        let served = backup::Served {
            group: own.group,
            bytes_max: self.config.bytes_max,
            terms: self.store.terms,
            part,
        };
        let bytes = postcard::to_vec(&served).expect("writing to a Vec cannot fail");
        Reply::Backup(bytes.into())
    }

    /// Reads the messages that a peer asks for. The reply omits those that are missing here too.
    fn serve_copies(&mut self, ids: Vec<SlotId>) -> FetchReply {
        let mut copies = Vec::new();
        let mut bytes = 0;
        for id in ids.into_iter().take(COPIES_MAX) {
            let message = match self.store.read(&id) {
                Ok(message) => message,
                Err(Trouble::Unreadable) => continue,
                // After a transient error, this keeper must not seem to lack the message.
                Err(_) => return FetchReply::Nothing,
            };
            bytes += message.as_bytes().len();
            if bytes > COPIES_BYTES_MAX {
                break;
            }
            copies.push((id, message));
        }
        FetchReply::Copies(copies)
    }

    fn serve_entries(&mut self, index: LogIndex) -> FetchReply {
        self.store.hold_entries();
        let marks = self.store.marks();
        match self.store.entries_after(index, PART_BYTES) {
            None => FetchReply::TooOld,
            Some(entries) if index.saturating_add(entries.len() as u64) < marks.commit_index => {
                FetchReply::Entries(entries)
            }
            Some(entries) => FetchReply::Rest {
                entries,
                commit_index: marks.commit_index,
                terms: marks.terms,
                tail: self.store.tail().cloned().collect(),
            },
        }
    }

    fn serve_state(&mut self, to: Option<NodeId>, transfer: u64, index: u64) -> FetchReply {
        self.store.hold_entries();
        let all = &mut self.transfers.served;
        let to = to.map_or(Fetcher::Backup(transfer), Fetcher::Keeper);
        if index == 0
            && all
                .get(&to)
                .is_none_or(|served| served.transfer != transfer)
        {
            let backups = all
                .iter()
                .filter(|(own, _)| matches!(own, Fetcher::Backup(_)));
            let idlest = backups.max_by_key(|(_, served)| served.idle_ticks);
            if let Some((&idlest, _)) = idlest.filter(|_| all.len() >= SERVED_MAX) {
                all.remove(&idlest);
            }
            let served = Served {
                transfer,
                commit_index: self.store.marks().commit_index,
                pieces: self.store.state.clone().into_pieces(false),
                last: None,
                idle_ticks: 0,
            };
            all.insert(to, served);
        }
        let Some(served) = all
            .get_mut(&to)
            .filter(|served| served.transfer == transfer)
        else {
            return FetchReply::Nothing;
        };
        served.idle_ticks = 0;
        // Taking pieces consumes them, so a repeated request gets the last reply again.
        if served.last.as_ref().map_or(0, |(last, _)| last + 1) == index {
            let pieces: Vec<Piece> = served.pieces.by_ref().take(PIECES_MAX).collect();
            self.store.budget.spend(PIECE_WORK * pieces.len());
            let part = FetchReply::Pieces {
                commit_index: served.commit_index,
                is_last: pieces.len() < PIECES_MAX,
                pieces,
            };
            served.last = Some((index, part));
        }
        match &served.last {
            Some((last, part)) if *last == index => part.clone(),
            _ => FetchReply::Nothing,
        }
    }
}

impl Request {
    fn body(&self, group: Group) -> Body {
        Body::Fetch {
            nonce: group.nonce,
            number: self.number,
            want: self.want.clone(),
        }
    }
}

/// The next missing messages, as many as one reply holds.
pub(crate) fn missing_after(state: &State, after: Option<&SlotId>) -> Vec<SlotId> {
    let mut ids = Vec::new();
    let mut bytes = 0;
    for (role, table, slots) in state.tables().filter(|(_, _, slots)| slots.missing() > 0) {
        let first = match after {
            Some(after) if (role, table) < (&after.role, after.table) => continue,
            Some(after) if (role, table) == (&after.role, after.table) => {
                after.position.saturating_add(1)
            }
            _ => 0,
        };
        for (position, slot) in slots
            .from(first)
            .filter(|(_, slot)| slot.address == MISSING)
        {
            let role = role.clone();
            ids.push(SlotId {
                role,
                table,
                position,
            });
            bytes += slot.bytes as usize;
            if bytes >= PART_BYTES || ids.len() == COPIES_MAX {
                return ids;
            }
        }
    }
    ids
}
