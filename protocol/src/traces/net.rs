//! A few engines, joined by links that can be cut.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{
    Due, Epoch, Event as MembershipEvent, Identity, NodeId, Profile, Record, Schedule, Time,
};

use crate::api::config::{Config, Limits};
use crate::api::{Event, FlowId, InboxId, Input, LinkId, Output, ReplyTo, StreamKind, Ticket};
use crate::engine::Engine;
use crate::link::packing::Packing;

/// A few engines, joined by links with one millisecond of latency.
#[derive(Default)]
pub(crate) struct Net {
    pub(crate) schedule: Schedule<Happening>,
    /// By the place where they run, which is the last number of their address.
    pub(crate) engines: BTreeMap<u8, Engine>,
    /// Which key the engine at a place has: usually the one with the place's number.
    keys: BTreeMap<u8, u8>,
    /// The far end of each link.
    pub(crate) links: BTreeMap<LinkId, (u8, LinkId)>,
    last_link: u64,
    /// Follows the tables of all links, to show packed frames.
    pub(crate) packing: Packing,
    /// Pairs that cannot reach each other.
    pub(crate) cut: BTreeSet<(u8, u8)>,
    /// Pairs between which packets vanish, so that a dial takes as long to fail as the transport waits for an answer.
    pub(crate) silent: BTreeSet<(u8, u8)>,
    /// Nodes that nothing reaches and from which nothing comes, though their links are up.
    pub(crate) mute: BTreeSet<u8>,
    /// How long each bulk frame takes that one node sends another, one after the other.
    pub(crate) slow: BTreeMap<(u8, u8), Duration>,
    /// The latency of data or control frames from one node to another, where it differs from the default.
    pub(crate) late: BTreeMap<(u8, u8, StreamKind), Duration>,
    /// Until when each slow link is busy with bulk frames.
    busy: BTreeMap<(u8, u8), Time>,
    /// Inboxes whose application takes nothing.
    pub(crate) stopped: BTreeMap<(u8, InboxId), Vec<Ticket>>,
    pub(crate) inboxes: BTreeMap<(u8, String), InboxId>,
    pub(crate) asked: BTreeMap<String, ReplyTo>,
    pub(crate) window_bytes: usize,
    pub(crate) links_max: usize,
    pub(crate) session_bytes: usize,
    pub(crate) replay_bytes: usize,
    pub(crate) large_bytes: u64,
    /// How often each node dialled each other one.
    pub(crate) dials: BTreeMap<(u8, u8), usize>,
    /// The large payload that each node began last.
    pub(crate) larges: BTreeMap<u8, FlowId>,
    pub(crate) lines: String,
}

/// A scheduled event.
pub(crate) enum Happening {
    Input(u8, Input),
    Connect(u8, u8),
    Frame(LinkId, StreamKind, Bytes),
}

impl Net {
    /// An empty network, with generous limits for the engines that are started.
    pub(crate) fn new() -> Self {
        Net {
            window_bytes: 4 << 20,
            links_max: usize::MAX,
            session_bytes: 64 << 20,
            replay_bytes: 0,
            large_bytes: 1 << 20,
            ..Net::default()
        }
    }

    pub(crate) fn start(&mut self, node: u8, epoch: u64, key: u8) {
        let identity = Identity {
            id: node_id(key),
            epoch: Epoch(epoch),
            addr: addr(node),
        };
        let limits = Limits {
            flow_window_bytes: self.window_bytes,
            session_bytes_max: self.session_bytes,
            replay_bytes: self.replay_bytes,
            large_bytes_max: self.large_bytes,
            links_max: self.links_max,
            link_idle: Duration::from_millis(100),
            ..Limits::default()
        };
        let config = Config {
            record: Record::new(identity),
            seeds: vec![addr(1)],
            profile: Profile::Local,
            limits,
            flows_before: 0,
            small_mesh_max: crate::api::config::SMALL_MESH_MAX,
            #[cfg(feature = "canaries")]
            canary: None,
        };
        self.keys.insert(node, key);
        self.engines.insert(
            node,
            Engine::new(config, u64::from(node), self.schedule.now()),
        );
        self.drain(node);
    }

    /// Crashes a node, which also ends its links.
    pub(crate) fn crash(&mut self, node: u8) {
        self.engines.remove(&node);
        self.schedule.set_timeout(node.into(), None);
        self.break_links(|a, b| a == node || b == node);
    }

    /// Runs for the given time.
    pub(crate) fn run(&mut self, duration: Duration) {
        let end = self.schedule.now() + duration;
        while let Some(due) = self.schedule.take_until(end) {
            match due {
                Due::Event(happening) => self.happen(happening),
                Due::Timeout(node) => self.input(node as u8, Input::Timeout),
            }
        }
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Input(node, input) => self.input(node, input),
            Happening::Connect(a, b) => self.connect(a, b),
            Happening::Frame(link, stream_kind, bytes) => {
                // The link may have broken while the frame was in flight.
                let Some(&(to, far)) = self.links.get(&link) else {
                    return;
                };
                self.show_frame(link, stream_kind, &bytes);
                self.input(
                    to,
                    Input::Frame {
                        link: far,
                        stream_kind,
                        bytes,
                    },
                );
            }
        }
    }

    fn input(&mut self, node: u8, input: Input) {
        if let Some(engine) = self.engines.get_mut(&node) {
            engine.handle(self.schedule.now(), input);
            self.drain(node);
        }
    }

    fn connect(&mut self, a: u8, b: u8) {
        let addr_a = addr(a);
        if a == b || self.is_cut(a, b) || !self.engines.contains_key(&b) {
            self.input(a, Input::DialFailed { addr: addr(b) });
            return;
        }
        if self
            .links
            .values()
            .any(|&(to, far)| to == b && self.links[&far].0 == a)
        {
            return;
        }
        // There is one link for each pair of keys: the one that comes later takes the place of the other.
        let keys = self.keys.clone();
        self.break_links(|x, y| x == a && keys[&y] == keys[&b] || x == b && keys[&y] == keys[&a]);
        let near = LinkId(self.last_link + 1);
        let far = LinkId(self.last_link + 2);
        self.last_link += 2;
        self.links.insert(near, (b, far));
        self.links.insert(far, (a, near));
        self.input(
            a,
            Input::LinkUp {
                link: near,
                peer: node_id(self.keys[&b]),
                addr: addr(b),
            },
        );
        self.input(
            b,
            Input::LinkUp {
                link: far,
                peer: node_id(self.keys[&a]),
                addr: addr_a,
            },
        );
    }

    /// The latency of a frame that a node sends.
    fn takes(&mut self, node: u8, link: LinkId, stream_kind: StreamKind) -> Duration {
        let to = self.links.get(&link).map(|&(to, _)| to);
        if let Some(late) = to.and_then(|to| self.late.get(&(node, to, stream_kind))) {
            return *late;
        }
        let slow = to.filter(|_| stream_kind == StreamKind::Bulk);
        let Some((route, each)) = slow.and_then(|to| {
            let route = (node, to);
            Some((route, *self.slow.get(&route)?))
        }) else {
            return LATENCY;
        };
        let busy = self.busy.entry(route).or_insert(self.schedule.now());
        *busy = self.schedule.now().max(*busy) + each;
        busy.since(self.schedule.now())
    }

    fn is_mute(&self, a: u8, b: u8) -> bool {
        [a, b].iter().any(|node| self.mute.contains(node))
    }

    fn is_cut(&self, a: u8, b: u8) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub(crate) fn break_links(&mut self, broken: impl Fn(u8, u8) -> bool) {
        let links: Vec<(LinkId, u8, LinkId)> = self
            .links
            .iter()
            .map(|(&near, &(to, far))| (near, to, far))
            .collect();
        for (near, to, far) in links {
            let Some(&(from, _)) = self.links.get(&far) else {
                continue;
            };
            if broken(from, to) {
                self.links.remove(&near);
                self.links.remove(&far);
                self.input(from, Input::LinkDown { link: near });
                self.input(to, Input::LinkDown { link: far });
            }
        }
    }

    pub(crate) fn drain(&mut self, node: u8) {
        while let Some(output) = self
            .engines
            .get_mut(&node)
            .and_then(|engine| engine.poll_output())
        {
            match output {
                Output::Dial { addr, .. } | Output::Knock { addr } => {
                    let SocketAddr::V4(v4) = addr else {
                        continue;
                    };
                    let to = v4.ip().octets()[3];
                    *self.dials.entry((node, to)).or_default() += 1;
                    if self.silent.contains(&(node.min(to), node.max(to))) {
                        self.schedule
                            .put_after(SILENCE, Happening::Input(node, Input::DialFailed { addr }));
                    } else {
                        self.schedule
                            .put_after(LATENCY, Happening::Connect(node, to));
                    }
                }
                Output::Close { link, reason } => {
                    writeln!(self.lines, "{node} closes a link: {reason:?}").expect("a string");
                    if let Some((to, far)) = self.links.remove(&link) {
                        self.links.remove(&far);
                        self.input(to, Input::LinkDown { link: far });
                    }
                }
                Output::Datagram { link, bytes } => {
                    if let Some(&(to, far)) = self.links.get(&link)
                        && !self.is_mute(node, to)
                    {
                        self.schedule.put_after(
                            LATENCY,
                            Happening::Input(to, Input::Datagram { link: far, bytes }),
                        );
                    }
                }
                Output::Frame {
                    link,
                    stream_kind,
                    head,
                    body,
                } => {
                    let bytes: Bytes = [&head[..], &body[..]].concat().into();
                    if stream_kind != StreamKind::Control {
                        let written = Input::Written {
                            link,
                            stream_kind,
                            bytes: bytes.len(),
                        };
                        self.schedule
                            .put_after(Duration::ZERO, Happening::Input(node, written));
                    }
                    let to = self.links.get(&link).map(|&(to, _)| to);
                    if !to.is_some_and(|to| self.is_mute(node, to)) {
                        let after = self.takes(node, link, stream_kind);
                        self.schedule
                            .put_after(after, Happening::Frame(link, stream_kind, bytes));
                    }
                }
                Output::Deliver { inbox, delivery } => self.show_delivery(node, inbox, delivery),
                Output::DeliverMatch {
                    inbox, delivery, ..
                } => self.show_delivery(node, inbox, *delivery),
                Output::Event(event) => {
                    self.show_event(node, &event);
                    if matches!(event, Event::Membership(event) if matches!(*event, MembershipEvent::Superseded(_)))
                    {
                        // The driver stops a node that another one with the same key has superseded.
                        self.crash(node);
                    }
                }
            }
        }
        let timeout = self
            .engines
            .get_mut(&node)
            .and_then(|engine| engine.poll_timeout());
        self.schedule.set_timeout(node.into(), timeout);
    }
}

fn node_id(node: u8) -> NodeId {
    NodeId::from_bytes([node; 32])
}

fn addr(node: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node], 7400))
}

/// How long the transport waits for an answer to a dial.
const SILENCE: Duration = Duration::from_secs(5);
/// The default latency.
pub(crate) const LATENCY: Duration = Duration::from_millis(1);
