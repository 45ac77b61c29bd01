//! The replicated state machine: the clients, the owner and the waiting claims of each unique role, and the position of each ordered channel.

mod owners;

use std::collections::BTreeMap;
use std::ops::Bound;

use rolecast_membership::{NodeId, RoleName};
use serde::{Deserialize, Serialize};

use self::owners::Owners;
use crate::batch::Batch;
use crate::durable::{NUMBER_MAX, Watermarks};
use crate::leases::LeaseLength;
use crate::machine::StateMachine;
use crate::usage::GenerationUsage;

/// The most clients at one time.
pub(crate) const CLIENTS_MAX: usize = 16_384;
/// The most changes in one action, each of which has a bit in the result.
pub const CHANGES_MAX: usize = u64::BITS as usize;
/// The most ordered channels whose positions are remembered.
pub(crate) const CHANNELS_MAX: usize = 16_384;
/// A fence that a process reports is ignored if it is this far above the generation's: a hundred years of milliseconds.
const FENCE_JUMP_MAX: u64 = 1 << 42;
/// No generation starts at a larger position, and a larger reported one is capped.
pub(crate) const POSITION_MAX: u64 = 1 << 60;
/// At up to this many messages per millisecond in a channel, the positions of the next generation are above those of this one.
const POSITIONS_PER_NUMBER: u64 = 1 << 11;

/// One process that claims roles and appends messages.
///
/// The electors assign its id when it registers, so that no two clients ever share one.
/// A process that starts again is another client, and so is one whose lease has run out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Hash)]
pub struct Client {
    /// The lease that the electors have granted it. Clients sort by this field first.
    pub lease: LeaseLength,
    /// The client's serial number, which is larger than that of every earlier client.
    pub ordinal: u64,
    /// Its node.
    pub node: NodeId,
}

/// The smallest number of a generation whose positions all lie at or above this one.
pub(crate) fn number_of_position(position: u64) -> u64 {
    position.div_ceil(POSITIONS_PER_NUMBER)
}

/// The position of the first message of every channel in a generation.
///
/// It is above all positions of earlier generations, unless the electors have lost their directories and had their clocks set back. In that case holders report their positions.
pub(crate) fn first_position(generation: u64) -> u64 {
    generation
        .saturating_mul(POSITIONS_PER_NUMBER)
        .min(POSITION_MAX)
}

/// A command in the electors' log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub enum Command {
    /// Registers a process on this node as a client.
    Register {
        /// Its node.
        node: NodeId,
        /// A random number, drawn by the elector that was asked.
        nonce: u64,
        /// The largest fence that the process has seen, in earlier generations too.
        max_fence: u64,
        /// Its lease.
        lease: LeaseLength,
    },
    /// Raises the last fence to one that another generation may have given.
    RaiseFence(u64),
    /// Raises the next positions of these channels, above those that earlier generations assigned.
    RaisePositions(Vec<(RoleName, u64)>),
    /// Removes a client whose lease has run out.
    Expire(Client),
    /// Starts granting roles, because all leases of earlier generations have run out.
    Open,
    /// Executes a client's action.
    Execute {
        /// The client.
        client: Client,
        /// The client's sequence number for this action, from 1. A client has one action in flight at a time, and may repeat it.
        number: u64,
        /// The action.
        action: Action,
    },
    /// Forgets each of these channels, if its next position is still this one.
    Forget(Vec<(RoleName, u64)>),
}

/// An action of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub enum Action {
    /// Makes up to [`CHANGES_MAX`] changes of the client's claims, in order.
    Change(Vec<ClaimChange>),
    /// Appends messages to the total order of a channel.
    Append {
        /// The channel.
        channel: RoleName,
        /// The messages.
        batch: Batch,
    },
    /// Does nothing. It takes the number of an append, so either the result is that of the append, or the append is never executed.
    Withdraw,
}

/// A change of a client's claim to one role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub enum ClaimChange {
    /// Claims a role, and queues behind its owner if it has one.
    Claim(RoleName),
    /// Releases a role, or withdraws the claim.
    Release(RoleName),
    /// Takes a role over from its owner, with its fence. If that ownership has ended, it claims the role.
    Adopt(RoleName, FormerOwner),
}

/// The ownership that a client [adopts](ClaimChange::Adopt).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub struct FormerOwner {
    /// The owner.
    pub client: Client,
    /// The sequence number of the owner's claim. It rises if the role returns to that client, so a delayed action cannot take the role away again.
    pub claim: u64,
}

impl Action {
    /// The changes of claims that the action makes.
    pub(crate) fn changes(&self) -> &[ClaimChange] {
        match self {
            Action::Change(changes) => changes,
            Action::Append { .. } | Action::Withdraw => &[],
        }
    }

    pub(crate) fn adopts(&self) -> bool {
        let mut changes = self.changes().iter();
        changes.any(|change| matches!(change, ClaimChange::Adopt(..)))
    }

    /// About what the action's names and messages take in memory.
    pub(crate) fn len_bytes(&self) -> usize {
        match self {
            Action::Change(changes) => {
                let names = changes.iter().map(|change| change.role().as_str());
                names.map(|name| 64 + name.len()).sum()
            }
            Action::Append { batch, .. } => batch.len_bytes(),
            Action::Withdraw => 0,
        }
    }
}

impl ClaimChange {
    fn role(&self) -> &RoleName {
        let (ClaimChange::Claim(role) | ClaimChange::Release(role) | ClaimChange::Adopt(role, _)) =
            self;
        role
    }

    /// The role, if the change claims one.
    pub(crate) fn claimed_role(&self) -> Option<&RoleName> {
        (!matches!(self, ClaimChange::Release(_))).then(|| self.role())
    }
}

/// The result of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub enum ActionResult {
    /// The changes are made, and each claim waits or has been granted, unless it is refused.
    Changed {
        /// Bit `n` is set if change `n` is a claim for which there is no room.
        refused: u64,
    },
    /// The client has withdrawn its append.
    Withdrawn,
    /// The messages have their positions.
    Appended {
        /// The position of the first message; the others follow without a gap.
        first: u64,
    },
    /// There are too many channels.
    Full,
    /// The client has expired, or was never registered.
    Unknown,
}

/// The result of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Effect {
    /// The client that was registered, with the nonce of the command.
    pub registered: Option<(u64, Client)>,
    /// The client, the sequence number of its action, and the result.
    pub reply: Option<(Client, u64, ActionResult)>,
    /// The roles that were granted.
    pub grants: Vec<Grant>,
    /// The batch that was ordered.
    pub ordered: Option<Ordered>,
}

impl Effect {
    fn of(reply: Option<(Client, u64, ActionResult)>) -> Self {
        Effect {
            registered: None,
            reply,
            grants: Vec::new(),
            ordered: None,
        }
    }

    fn granting(grants: Vec<Grant>) -> Self {
        Effect {
            grants,
            ..Effect::of(None)
        }
    }
}

/// The grant of a role to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub struct Grant {
    /// The role.
    pub role: RoleName,
    /// Its owner.
    pub client: Client,
    /// The sequence number of the client's claim.
    pub claim: u64,
    /// The fencing token, which is larger than that of every earlier grant, of any role.
    pub fence: u64,
}

/// A batch with its positions in a channel.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Hash)]
pub struct Ordered {
    /// The channel.
    pub channel: RoleName,
    /// The batch's number among those of all channels in this generation, from 0.
    pub number: u64,
    /// The sender.
    pub client: Client,
    /// The position of the first message.
    pub first: u64,
    /// The messages.
    pub batch: Batch,
}

impl Ordered {
    /// The position after the last message.
    pub fn next(&self) -> u64 {
        self.first.saturating_add(u64::from(self.batch.count()))
    }
}

/// The sizes of the tables of a [`State`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Registered clients.
    pub clients: usize,
    /// Claims, granted or waiting.
    pub claims: usize,
    /// Channels with a total order.
    pub channels: usize,
}

/// The state after all committed commands.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// The number of the generation.
    generation: u64,
    /// The number of the last client.
    registered: u64,
    clients: BTreeMap<Client, LastAction>,
    owners: Owners,
    /// The position of the next message of each channel that has one, or had one in an earlier generation.
    channels: BTreeMap<RoleName, u64>,
    /// The next position of every other channel. It is above all positions of the forgotten ones.
    floor: u64,
    /// The number of batches that were ordered, in all channels.
    ordered: u64,
}

/// A client's last action and its result, for deduplication.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct LastAction {
    number: u64,
    result: ActionResult,
}

impl StateMachine for State {
    type Command = Command;
    type Effect = Effect;

    fn bootstrap(number: u64) -> Self {
        State {
            generation: number,
            registered: number,
            clients: BTreeMap::new(),
            owners: Owners::new(number),
            channels: BTreeMap::new(),
            floor: first_position(number),
            ordered: 0,
        }
    }

    fn apply(&mut self, command: &Command) -> Effect {
        match command {
            Command::Register {
                node,
                nonce,
                max_fence,
                lease,
            } => {
                self.raise_fence(*max_fence);
                Effect {
                    registered: self.register(*node, *lease).map(|client| (*nonce, client)),
                    ..Effect::of(None)
                }
            }
            Command::RaiseFence(fence) => {
                self.raise_fence(*fence);
                Effect::of(None)
            }
            Command::RaisePositions(positions) => {
                for (channel, position) in positions {
                    self.raise_position(channel, *position);
                }
                Effect::of(None)
            }
            Command::Forget(channels) => {
                self.forget(channels);
                Effect::of(None)
            }
            Command::Expire(client) => {
                self.clients.remove(client);
                Effect::granting(self.owners.remove(*client))
            }
            Command::Open => Effect::granting(self.owners.open()),
            Command::Execute {
                client,
                number,
                action,
            } => self.execute(*client, *number, action),
        }
    }

    fn bytes(command: &Command) -> usize {
        match command {
            Command::Execute { action, .. } => 64 + action.len_bytes(),
            Command::RaisePositions(positions) | Command::Forget(positions) => positions
                .iter()
                .map(|(channel, _)| 64 + channel.as_str().len())
                .sum(),
            _ => 64,
        }
    }

    fn watermarks(&self) -> Watermarks {
        let position = self.channels.values().copied().fold(self.floor, u64::max);
        let number = number_of_position(position).max(self.registered);
        // Clients sort by their leases first.
        let long = self.clients.keys().rev();
        let long = long.take_while(|client| client.lease.is_long());
        Watermarks {
            number: number.max(self.last_fence()).min(NUMBER_MAX),
            lease: (long.clone().next()).map_or(LeaseLength::DEFAULT, |client| client.lease),
            long_client: long.map(|client| client.ordinal).max().unwrap_or(0),
        }
    }

    fn usage(&self) -> GenerationUsage {
        let has_forgotten = self.floor > first_position(self.generation);
        if has_forgotten {
            GenerationUsage::everything()
        } else {
            GenerationUsage::of(self.channels.keys().map(RoleName::as_str))
        }
    }

    fn is_open(&self) -> bool {
        self.owners.is_open()
    }
}

impl State {
    /// All clients.
    pub fn clients(&self) -> impl Iterator<Item = Client> {
        self.clients.keys().copied()
    }

    /// Whether a client is registered and has not expired.
    pub fn knows(&self, client: Client) -> bool {
        self.clients.contains_key(&client)
    }

    /// The owner of a role.
    pub fn owner(&self, role: &RoleName) -> Option<&Grant> {
        self.owners.owner(role)
    }

    /// The grants of a client.
    pub fn owned_by(&self, client: Client) -> impl Iterator<Item = &Grant> {
        self.owners.owned_by(client)
    }

    /// The number of the generation.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The number of batches that were ordered, in all channels.
    pub fn ordered(&self) -> u64 {
        self.ordered
    }

    /// The position that the next message of a channel gets.
    pub fn next_position(&self, channel: &RoleName) -> u64 {
        let next = self.channels.get(channel).copied();
        next.unwrap_or(self.floor)
    }

    /// The next position of every channel that is not remembered.
    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    pub(crate) fn remembers(&self, channel: &RoleName) -> bool {
        self.channels.contains_key(channel)
    }

    /// The remembered channels, each with its next position.
    pub(crate) fn channels(&self) -> impl Iterator<Item = (&RoleName, u64)> {
        self.channels.iter().map(|(channel, next)| (channel, *next))
    }

    fn forget(&mut self, channels: &[(RoleName, u64)]) {
        for (channel, next) in channels {
            if self.channels.get(channel) == Some(next) {
                self.channels.remove(channel);
                self.floor = self.floor.max(*next);
            }
        }
    }

    /// The channels that a pattern's subscribers receive, each with its next position.
    pub(crate) fn channels_matching(
        &self,
        pattern: &RoleName,
    ) -> impl Iterator<Item = (&RoleName, u64)> {
        let from = Bound::Included(pattern.prefix().unwrap_or_default());
        let channels = self.channels.range::<str, _>((from, Bound::Unbounded));
        let channels = channels.take_while(|(channel, _)| pattern.matches(channel));
        let channels = channels.filter(|(channel, _)| pattern.subscribes_to(channel));
        channels.map(|(channel, next)| (channel, *next))
    }

    /// Raises a channel's next position to one that a holder reports from an earlier generation.
    fn raise_position(&mut self, channel: &RoleName, position: u64) {
        let next = self.next_position(channel).max(position.min(POSITION_MAX));
        if self.channels.len() < CHANNELS_MAX || self.channels.contains_key(channel) {
            self.channels.insert(channel.clone(), next);
        }
    }

    /// The numbers of clients, claims and ordered channels.
    pub fn counts(&self) -> Counts {
        Counts {
            clients: self.clients.len(),
            claims: self.owners.claims(),
            channels: self.channels.len(),
        }
    }

    /// Whether a role has an owner or a waiting claim.
    pub fn is_claimed(&self, role: &RoleName) -> bool {
        self.owners.is_claimed(role)
    }

    /// The owners of the roles for which a client waits.
    pub fn ahead_of(&self, client: Client) -> impl Iterator<Item = &Grant> {
        self.owners.ahead_of(client)
    }

    /// The last fence that was given.
    pub fn last_fence(&self) -> u64 {
        self.owners.last_fence()
    }

    /// Whether a report of this fence would raise the last fence.
    pub(crate) fn is_raised_by(&self, fence: u64) -> bool {
        fence > self.last_fence() && fence < self.generation.saturating_add(FENCE_JUMP_MAX)
    }

    /// The ordinal of the last client.
    pub(crate) fn registered(&self) -> u64 {
        self.registered
    }

    /// The owners of the roles after this one in the order of their names, each with the number of claims that wait.
    pub(crate) fn owners_after(
        &self,
        role: Option<&RoleName>,
    ) -> impl Iterator<Item = (&Grant, usize)> {
        self.owners.after(role)
    }

    fn raise_fence(&mut self, fence: u64) {
        if self.is_raised_by(fence) {
            self.owners.raise_fence(fence);
        }
    }

    fn register(&mut self, node: NodeId, lease: LeaseLength) -> Option<Client> {
        if self.clients.len() >= CLIENTS_MAX {
            return None;
        }
        self.registered = self.registered.saturating_add(1);
        let client = Client {
            lease,
            ordinal: self.registered,
            node,
        };
        let last = LastAction {
            number: 0,
            result: ActionResult::Withdrawn,
        };
        self.clients.insert(client, last);
        Some(client)
    }

    /// Executes a client's action, unless it is a duplicate.
    fn execute(&mut self, client: Client, number: u64, action: &Action) -> Effect {
        let reply = |result| Some((client, number, result));
        let Some(last) = self.clients.get(&client).copied() else {
            return Effect::of(reply(ActionResult::Unknown));
        };
        if number <= last.number {
            // Only the last action is repeated; the client already has the answers to earlier ones.
            return Effect::of(reply(last.result).filter(|_| number == last.number));
        }
        let mut grants = Vec::new();
        let (result, ordered) = match action {
            Action::Change(changes) => {
                let mut refused = 0;
                for (bit, change) in (0..u64::BITS).zip(changes) {
                    let (has_room, grant) = self.change(client, number, change);
                    refused |= u64::from(!has_room) << bit;
                    grants.extend(grant);
                }
                (ActionResult::Changed { refused }, None)
            }
            Action::Withdraw => (ActionResult::Withdrawn, None),
            Action::Append { channel, batch } => {
                let ordered = self.order(client, channel, batch);
                let first = ordered.as_ref().map(|ordered| ordered.first);
                let result =
                    first.map_or(ActionResult::Full, |first| ActionResult::Appended { first });
                (result, ordered)
            }
        };
        self.clients.insert(client, LastAction { number, result });
        Effect {
            reply: reply(result),
            grants,
            ordered,
            registered: None,
        }
    }

    /// Returns whether there was room for a claim, and the grant that follows from the change.
    fn change(
        &mut self,
        client: Client,
        number: u64,
        change: &ClaimChange,
    ) -> (bool, Option<Grant>) {
        match change {
            ClaimChange::Adopt(role, from) if self.owners.may_adopt(client, role, *from) => {
                self.owners.adopt(client, number, role);
                (true, None)
            }
            ClaimChange::Claim(role) | ClaimChange::Adopt(role, _) => {
                self.owners.claim(client, number, role)
            }
            ClaimChange::Release(role) => (true, self.owners.release(client, role)),
        }
    }

    /// Gives messages their positions, unless there are too many channels.
    fn order(&mut self, client: Client, channel: &RoleName, batch: &Batch) -> Option<Ordered> {
        if self.channels.len() >= CHANNELS_MAX && !self.channels.contains_key(channel) {
            return None;
        }
        let ordered = Ordered {
            channel: channel.clone(),
            number: self.ordered,
            client,
            first: self.next_position(channel),
            batch: batch.clone(),
        };
        self.channels.insert(channel.clone(), ordered.next());
        self.ordered = self.ordered.wrapping_add(1);
        Some(ordered)
    }
}

#[cfg(test)]
mod tests {
    use rolecast_membership::Epoch;

    use super::*;
    use crate::batch::BatchBuilder;

    fn name(role: &str) -> RoleName {
        RoleName::new(role).expect("it is a name")
    }

    fn batch(messages: &[&str]) -> Batch {
        let mut builder = BatchBuilder::default();
        for message in messages {
            builder.push(message.as_bytes());
        }
        builder.finish(Epoch(1))
    }

    /// Where the channels of the seventh generation begin.
    const FIRST: u64 = 7 * POSITIONS_PER_NUMBER;

    /// A state with one registered client.
    fn with_client() -> (State, Client) {
        let mut state = State::bootstrap(7);
        let node = NodeId::from_bytes([1; 32]);
        let register = Command::Register {
            node,
            nonce: 3,
            max_fence: 0,
            lease: LeaseLength::DEFAULT,
        };
        let registered = state.apply(&register).registered;
        let (nonce, client) = registered.expect("there is room");
        assert_eq!(nonce, 3);
        (state, client)
    }

    #[test]
    fn a_repeated_action_is_applied_once() {
        let (mut state, client) = with_client();
        let append = |number, messages: &[&'static str]| Command::Execute {
            client,
            number,
            action: Action::Append {
                channel: name("ledger"),
                batch: batch(messages),
            },
        };
        let first = state.apply(&append(1, &["a", "b"]));
        assert_eq!(
            first.reply,
            Some((client, 1, ActionResult::Appended { first: FIRST }))
        );
        let again = state.apply(&append(1, &["a", "b"]));
        assert_eq!(again.reply, first.reply);
        assert_eq!(again.ordered, None);
        let next = state.apply(&append(2, &["c"]));
        let next = next.ordered.expect("it is another one");
        assert_eq!((next.first, next.number), (FIRST + 2, 1));
        assert_eq!(state.next_position(&name("ledger")), FIRST + 3);
    }

    #[test]
    fn fences_and_positions_rise_above_those_of_earlier_generations() {
        let (mut state, _) = with_client();
        let register = |max_fence| Command::Register {
            node: NodeId::from_bytes([2; 32]),
            nonce: 1,
            max_fence,
            lease: LeaseLength::DEFAULT,
        };
        state.apply(&register(1_000));
        state.apply(&register(u64::MAX));
        assert_eq!(state.last_fence(), 1_000);
        for (reported, last) in [(2_000, 2_000), (1_500, 2_000), (u64::MAX, 2_000)] {
            state.apply(&Command::RaiseFence(reported));
            assert_eq!(state.last_fence(), last, "after {reported}");
        }

        let ledger = name("ledger");
        for (reported, next) in [(3, FIRST), (50_000, 50_000), (40_000, 50_000)] {
            state.apply(&Command::RaisePositions(vec![(ledger.clone(), reported)]));
            assert_eq!(state.next_position(&ledger), next, "after {reported}");
        }
        assert_eq!(state.next_position(&name("other")), FIRST);
    }

    #[test]
    fn a_role_goes_to_the_client_that_has_waited_longest() {
        let (mut state, first) = with_client();
        let node = NodeId::from_bytes([2; 32]);
        let register = Command::Register {
            node,
            nonce: 4,
            max_fence: 0,
            lease: LeaseLength::DEFAULT,
        };
        let registered = state.apply(&register).registered;
        let (_, second) = registered.expect("there is room");
        let act = |client, number, action| Command::Execute {
            client,
            number,
            action,
        };
        let claim = || Action::Change(vec![ClaimChange::Claim(name("db"))]);
        let early = state.apply(&act(first, 1, claim()));
        assert_eq!(early.grants, [], "former owners may have their leases yet");
        state.apply(&act(second, 1, claim()));
        let opened = state.apply(&Command::Open).grants;
        assert_eq!((opened[0].client, opened[0].fence), (first, 8));

        let released = state.apply(&act(
            first,
            2,
            Action::Change(vec![ClaimChange::Release(name("db"))]),
        ));
        assert_eq!(released.grants[0].client, second);
        assert_eq!(released.grants[0].fence, 9);
        state.apply(&Command::Expire(second));
        assert_eq!(state.owner(&name("db")), None);
        let late = state.apply(&act(second, 2, claim()));
        assert_eq!(late.reply, Some((second, 2, ActionResult::Unknown)));
    }

    #[test]
    fn changes_are_made_in_order_and_only_the_claims_without_room_are_refused() {
        let (mut state, client) = with_client();
        state.apply(&Command::Open);
        let mut number = 0;
        let mut change = |changes| {
            number += 1;
            let action = Action::Change(changes);
            state.apply(&Command::Execute {
                client,
                number,
                action,
            })
        };
        let claim = |role: &str| ClaimChange::Claim(name(role));
        let all = Vec::from_iter((0..owners::CLAIMS_MAX).map(|role| claim(&role.to_string())));
        for changes in all.chunks(CHANGES_MAX) {
            assert_eq!(change(changes.to_vec()).grants.len(), changes.len());
        }
        let release = ClaimChange::Release(name("7"));
        let effect = change(vec![claim("a"), release, claim("b"), claim("c")]);
        let (_, _, result) = effect.reply.expect("it is answered");
        assert_eq!(result, ActionResult::Changed { refused: 0b1001 });
        assert!(matches!(&effect.grants[..], [grant] if grant.role == name("b")));
    }

    #[test]
    fn an_adopted_role_keeps_its_fence_and_a_delayed_adoption_does_not_move_it() {
        let (mut state, first) = with_client();
        let mut register = |number, lease| {
            let command = Command::Register {
                node: NodeId::from_bytes([number; 32]),
                nonce: 4,
                max_fence: 0,
                lease,
            };
            state.apply(&command).registered.expect("there is room").1
        };
        let second = register(2, LeaseLength::DEFAULT);
        let late = register(3, LeaseLength::DEFAULT);
        let hasty = register(4, LeaseLength::MIN);
        let db = name("db");
        state.apply(&Command::Open);
        let mut act = |client, number, action| {
            state.apply(&Command::Execute {
                client,
                number,
                action,
            });
            let owner = state.owner(&db).expect("the role has an owner");
            (owner.client, owner.fence)
        };
        let adopt = |client, claim| {
            Action::Change(vec![ClaimChange::Adopt(
                name("db"),
                FormerOwner { client, claim },
            )])
        };
        assert_eq!(
            act(
                first,
                1,
                Action::Change(vec![ClaimChange::Claim(name("db"))])
            ),
            (first, 8)
        );
        assert_eq!(act(hasty, 1, adopt(first, 1)), (first, 8));
        assert_eq!(act(second, 1, adopt(first, 1)), (second, 8));
        assert_eq!(
            act(
                first,
                2,
                Action::Change(vec![ClaimChange::Release(name("db"))])
            ),
            (second, 8)
        );
        assert_eq!(act(first, 3, adopt(second, 1)), (first, 8));
        assert_eq!(act(late, 1, adopt(first, 1)), (first, 8));
        assert_eq!(
            act(
                first,
                4,
                Action::Change(vec![ClaimChange::Release(name("db"))])
            ),
            (hasty, 9)
        );
        assert_eq!(state.counts().claims, 2);
    }
}
