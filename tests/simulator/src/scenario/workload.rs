//! What applications ask for, as data.

use std::collections::BTreeMap;
use std::time::Duration;

use rolecast_membership::{May, Place, RoleName, Time};
use rolecast_protocol::{Dissemination, Mode, Order, SlowMembers};
use serde::{Deserialize, Serialize};

use crate::scenario::plan::Slot;

mod draw;
mod patterns;
mod turnover;

pub use draw::{Draft, Style};
pub use patterns::Subscription;
pub use turnover::Turnover;

/// Everything that the applications of a run ask for, in the order of time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// How many roles there are.
    pub roles: u8,
    /// The roles that each node takes up when it starts.
    pub held: Vec<Vec<RoleIndex>>,
    /// What they ask for.
    pub operations: Vec<Operation>,
    /// For each node, after how many microseconds its multicasts evict a holder that keeps the window full; without a value, they wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evict_after_us: Vec<Option<u64>>,
    /// For each node, how many keys its multicasts cycle through. Only the last message of each key is kept for a slow holder; without keys, all are kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_last_keys: Vec<u8>,
    /// For each node, how many earlier messages it asks to have replayed when it takes up a role.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replays: Vec<u32>,
    /// For each node, in which site it is when it starts; no node is in a site, if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<u8>,
    /// For each node, what it registers when it starts, after `held`. If there are such lists, messages have headers. Whole nodes ignore them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<Vec<Subscription>>,
    /// In a workload with subscriptions, the nodes that open their inboxes with `Engine::subscribe`, several for one name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subscribers: Vec<Slot>,
    /// How soon flows end, and how many further names nodes hold. Whole nodes ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turnover: Option<Turnover>,
    /// An attached place, and a role to which its processes have no right. They may not broadcast either.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub barred: Option<(Slot, RoleIndex)>,
}

/// One of the run's roles: those with names, then the one of everyone, and then each of them scoped to each site.
pub type RoleIndex = u8;

/// How many sites there are.
pub const SITES: u8 = 2;

/// One thing that one application asks its node for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Its number, which its payloads carry; no other operation of the workload has it.
    pub id: u32,
    /// When, in microseconds of virtual time.
    pub at_us: u64,
    /// At which place; nothing happens if no process runs there at the time.
    pub node: Slot,
    /// What.
    #[serde(flatten)]
    pub ask: Ask,
}

impl Ask {
    /// The length of its payload, or of each chunk of it.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Ask::Multicast { bytes, .. }
            | Ask::Pattern { bytes, .. }
            | Ask::Large { bytes, .. }
            | Ask::Gather { bytes, .. }
            | Ask::Anycast { bytes, .. }
            | Ask::Unicast { bytes, .. } => *bytes as usize,
            Ask::Requests { .. } => 8,
            Ask::HandBack { .. }
            | Ask::SetReady { .. }
            | Ask::Announce
            | Ask::Cancel
            | Ask::TakeUp { .. }
            | Ask::Drop { .. }
            | Ask::Register(_)
            | Ask::Unregister { .. }
            | Ask::Move { .. } => 0,
        }
    }
}

/// What an application asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "snake_case")]
pub enum Ask {
    /// Send a batch to all holders.
    Multicast {
        /// The role concerned.
        role: RoleIndex,
        /// What is to be promised.
        #[serde(flatten)]
        mode: Mode,
        /// How many messages.
        count: u8,
        /// The length of each payload in bytes.
        bytes: u32,
    },
    /// Send a batch to all holders of all roles that have names.
    Pattern {
        /// What is to be promised.
        #[serde(flatten)]
        mode: Mode,
        /// How many messages.
        count: u8,
        /// The length of each payload in bytes.
        bytes: u32,
    },
    /// Send a large payload to all holders, chunk by chunk.
    Large {
        /// The role concerned.
        role: RoleIndex,
        /// The mode of its announcement; its chunks do not wait for other members.
        #[serde(flatten)]
        mode: Mode,
        /// How many chunks.
        chunks: u8,
        /// The length of each chunk in bytes.
        bytes: u32,
        /// How long after one chunk the next one follows.
        pause_us: u64,
        /// Whether its length is announced.
        announced: bool,
        /// Whether it is sent to its end, and not broken off.
        complete: bool,
    },
    /// Ask all holders.
    Gather {
        /// The role concerned.
        role: RoleIndex,
        /// What is to be promised.
        #[serde(flatten)]
        mode: Mode,
        /// The length of the payload in bytes.
        bytes: u32,
        /// How long the answers may take.
        within_us: u64,
    },
    /// Send to any one holder, or ask it.
    Anycast {
        /// The role concerned.
        role: RoleIndex,
        /// How the holder is chosen.
        choice: Choice,
        /// In which site it is to be, if there is one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        near: Option<u8>,
        /// Whether an answer is awaited.
        request: bool,
        /// The length of the payload in bytes.
        bytes: u32,
        /// How long it may take.
        within_us: u64,
    },
    /// Send to one node, or ask it.
    Unicast {
        /// The place of the node.
        to: Slot,
        /// In which role.
        role: RoleIndex,
        /// Whether an answer is awaited.
        request: bool,
        /// The length of the payload in bytes.
        bytes: u32,
        /// How long it may take.
        within_us: u64,
    },
    /// Make short requests within one turn of the driver, so that they share frames. Whole nodes ignore it.
    Requests {
        /// The role concerned.
        role: RoleIndex,
        /// How each holder is chosen.
        choice: Choice,
        /// How many requests.
        count: u8,
        /// Whether they overtake queued data.
        urgent: bool,
        /// Whether they may also run at another holder while the first one is silent.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        idempotent: bool,
        /// How long each may take.
        within_us: u64,
    },
    /// Drop a role, and hand the unread requests back to their callers. Whole nodes ignore it.
    HandBack {
        /// The role concerned.
        role: RoleIndex,
    },
    /// Say whether the program is ready for calls. Whole nodes ignore it.
    SetReady {
        /// To which role.
        role: RoleIndex,
        /// Whether it is ready.
        ready: bool,
    },
    /// Wait until the members know the node's record. Whole nodes ignore it.
    Announce,
    /// Give up the oldest call that is outstanding.
    Cancel,
    /// Take up a role.
    TakeUp {
        /// The role concerned.
        role: RoleIndex,
    },
    /// Drop a role.
    Drop {
        /// The role concerned.
        role: RoleIndex,
    },
    /// Register a role or a pattern, in a workload with subscriptions.
    Register(Subscription),
    /// Drop a role or a pattern.
    Unregister {
        /// Which.
        name: String,
    },
    /// Say that the node is in this site.
    Move {
        /// The number of the site.
        site: u8,
    },
}

/// How one holder is chosen; `rolecast_protocol::Pick` as data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Choice {
    /// Each in its turn.
    RoundRobin,
    /// The one with the fewest pending requests.
    LeastOutstanding,
    /// Calls with equal keys go to the same holder.
    Sticky(u8),
}

impl Workload {
    /// How many roles there are, with those that are scoped to a site.
    #[must_use]
    pub fn role_count(&self) -> u8 {
        let with_everyone = self.roles.saturating_add(1);
        if self.sites.is_empty() {
            with_everyone
        } else {
            with_everyone.saturating_mul(1 + SITES)
        }
    }

    /// The most flows that any node sends: one for each role and mode, and one for each large payload.
    #[must_use]
    pub fn flows_max(&self) -> usize {
        let mut flows: BTreeMap<Slot, Vec<(RoleIndex, Option<Mode>)>> = BTreeMap::new();
        for operation in &self.operations {
            let sent = flows.entry(operation.node).or_default();
            let (roles, mode) = match operation.ask {
                Ask::Multicast { role, mode, .. } | Ask::Gather { role, mode, .. } => {
                    (role..role + 1, Some(mode))
                }
                Ask::Pattern { mode, .. } => (0..self.roles, Some(mode)),
                Ask::Large { role, .. } => (role..role + 1, None),
                _ => continue,
            };
            for flow in roles.map(|role| (role, mode)) {
                if mode.is_none() || !sent.contains(&flow) {
                    sent.push(flow);
                }
            }
        }
        flows.values().map(Vec::len).max().unwrap_or(0)
    }

    /// Whether any operation is k-safe.
    pub(crate) fn is_ever_safe(&self) -> bool {
        let mut asked = self.operations.iter().map(|operation| &operation.ask);
        asked.any(|ask| match ask {
            Ask::Multicast { mode, .. }
            | Ask::Pattern { mode, .. }
            | Ask::Large { mode, .. }
            | Ask::Gather { mode, .. } => mode.k_safe > 1,
            _ => false,
        })
    }

    /// A role that is not scoped.
    #[must_use]
    pub fn base(&self, role: RoleIndex) -> RoleIndex {
        match role.checked_sub(self.roles + 1) {
            None => role,
            Some(scoped) => scoped / SITES,
        }
    }

    /// What a node's multicasts with this mode do when a holder is slow, and how many keys they carry.
    #[must_use]
    pub fn slow_holders(&self, node: Slot, mode: Mode) -> (SlowMembers, u8) {
        let keys = self.keep_last_keys.get(usize::from(node)).copied();
        let keys = keys.unwrap_or(0);
        let gossip = matches!(mode.dissemination, Dissemination::Gossip { .. });
        if keys > 0 && !gossip && mode.order == Order::Fifo && mode.k_safe <= 1 {
            return (SlowMembers::KeepLast, keys);
        }
        let after_us = self.evict_after_us.get(usize::from(node)).copied();
        let after = after_us.flatten().map(Duration::from_micros);
        let evict = |after| SlowMembers::Evict { after };
        (after.map_or(SlowMembers::WaitUnlessStuck, evict), 0)
    }

    /// How many messages a node asks for that were sent before it takes up a role.
    #[must_use]
    pub fn replay(&self, node: Slot) -> u32 {
        let asked = self.replays.get(usize::from(node)).copied();
        asked.unwrap_or(0)
    }

    /// The site that a node declares when it starts; empty if the run has no sites.
    #[must_use]
    pub fn first_site(&self, node: Slot) -> String {
        let site = self.sites.get(usize::from(node));
        site.map_or_else(String::new, |&site| self.site(site).unwrap_or_default())
    }

    /// The name that a node declares after it moved to this site, if the run has sites.
    #[must_use]
    pub fn site(&self, site: u8) -> Option<String> {
        (!self.sites.is_empty()).then(|| site_name(site))
    }

    /// All roles, in the order of their numbers.
    pub(crate) fn role_names(&self) -> Vec<RoleName> {
        let named =
            (0..self.roles).map(|role| RoleName::new(&format!("r{role}")).expect("a valid name"));
        let whole = named.chain([RoleName::everyone()]).collect();
        with_scoped(whole, !self.sites.is_empty())
    }

    /// The roles that the processes at a place may use.
    pub(crate) fn may(&self, node: Slot) -> May {
        let Some((_, barred)) = self.barred.filter(|(slot, _)| *slot == node) else {
            return May::ALL;
        };
        let roles = (0..self.roles).filter(|role| *role != barred);
        let short_lived = self.turnover.map(|_| "visitor:*".to_owned());
        let names = roles.map(|role| format!("r{role}")).chain(short_lived);
        May::parse(names).expect("the names are valid")
    }

    /// Denies `node` the right to the role `barred`, and removes that node's uses of the role.
    pub(crate) fn barring(mut self, node: Slot, barred: RoleIndex) -> Self {
        let is_allowed = |role| self.base(role) != barred && self.base(role) < self.roles;
        let is_kept = |operation: &&Operation| match operation.ask {
            _ if operation.node != node => true,
            Ask::Multicast { role, .. }
            | Ask::Large { role, .. }
            | Ask::Gather { role, .. }
            | Ask::Anycast { role, .. }
            | Ask::Unicast { role, .. }
            | Ask::TakeUp { role }
            | Ask::Requests { role, .. }
            | Ask::HandBack { role }
            | Ask::SetReady { role, .. }
            | Ask::Drop { role } => is_allowed(role),
            Ask::Pattern { .. } | Ask::Register(_) | Ask::Unregister { .. } => false,
            Ask::Announce | Ask::Cancel | Ask::Move { .. } => true,
        };
        self.operations = self.operations.iter().filter(is_kept).cloned().collect();
        self.held[usize::from(node)].retain(|role| *role != barred);
        self.barred = Some((node, barred));
        self
    }

    /// Makes all senders wait for slow holders, without eviction or keep-last.
    pub(crate) fn without_haste(mut self) -> Self {
        self.evict_after_us.fill(None);
        self.keep_last_keys.fill(0);
        self
    }

    /// Appends a copy of the operations, which starts at `from`.
    pub(crate) fn and_again(mut self, from: Time) -> Self {
        let first_us = self.operations.iter().map(|op| op.at_us).min();
        let after = self.operations.iter().map(|op| op.id + 1).max();
        let (Some(first_us), Some(after)) = (first_us, after) else {
            return self;
        };
        let again = self.operations.clone().into_iter();
        self.operations.extend(again.map(|operation| Operation {
            id: after + operation.id,
            at_us: from.as_micros() + operation.at_us - first_us,
            ..operation
        }));
        self
    }

    /// When the last thing is asked for.
    #[must_use]
    pub fn ends_at(&self) -> Time {
        let last_us = self.operations.iter().map(|op| op.at_us).max();
        Time::from_micros(last_us.unwrap_or(0))
    }
}

/// The first id of the inboxes of scoped roles, which exist only in the reference model.
pub(crate) const SCOPED_FIRST: u64 = 1 << 32;

/// A role scoped to a site.
pub(crate) fn scoped(role: &RoleName, site: u8) -> RoleName {
    let place = Place {
        site: Some(site_name(site)),
        ..Place::default()
    };
    role.narrowed(&place).expect("a short name")
}

/// The name that a node in this site declares.
pub(crate) fn site_name(site: u8) -> String {
    format!("s{site}")
}

/// All roles of a run, in the order of their numbers, followed by the scoped ones if the run has sites.
pub(crate) fn with_scoped(mut roles: Vec<RoleName>, sites: bool) -> Vec<RoleName> {
    let scoped = roles
        .iter()
        .flat_map(|role| (0..SITES).map(|site| scoped(role, site)));
    let scoped: Vec<RoleName> = scoped.filter(|_| sites).collect();
    roles.extend(scoped);
    roles
}
