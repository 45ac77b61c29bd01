//! Links between the nodes under test: they take time to come up, lose packets, and break.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt as _;
use rolecast_membership::{Identity, Input, NodeId};

use crate::net::{Arrival, Happening, Link, Net, addr};

impl Net {
    pub(crate) fn process(&self, place: usize) -> Option<u64> {
        self.nodes[place].as_ref().map(|node| node.process)
    }

    /// The link between two places, if both its ends still run.
    pub(crate) fn link(&self, a: usize, b: usize) -> Option<Link> {
        let link = self.links.get(&(a.min(b), a.max(b))).copied()?;
        let processes = [self.process(a.min(b))?, self.process(a.max(b))?];
        (link.processes == processes).then_some(link)
    }

    pub(crate) fn link_up(&mut self, a: usize, b: usize) {
        self.dialling.remove(&(a, b));
        let (Some(process_a), Some(process_b)) = (self.process(a), self.process(b)) else {
            return;
        };
        if self.are_apart(a, b) || self.link(a, b).is_some() {
            return;
        }
        self.linked += 1;
        let link = Link {
            number: self.linked,
            processes: [process_a, process_b],
        };
        let former = self.links.insert((a, b), link);
        for (one, other, end) in [(a, b, 0), (b, a, 1)] {
            // A process that was on the former link learns that it is gone.
            if former.is_some_and(|former| former.processes[end] == link.processes[end]) {
                let peer = self.id_at(other);
                self.input(one, Input::PeerDisconnected(peer));
            }
            if self.nodes[one].is_some() && self.nodes[other].is_some() {
                let identity = self.view(other).record().identity;
                self.input(one, Input::PeerConnected(identity));
            }
        }
    }

    pub(crate) fn link_check(&mut self, a: usize, b: usize, link: Link) {
        let works = self.link(a, b).is_some() && !self.are_apart(a, b);
        if self.links.get(&(a, b)) != Some(&link) || works {
            return;
        }
        self.links.remove(&(a, b));
        for (one, other, process) in [(a, b, link.processes[0]), (b, a, link.processes[1])] {
            if self.process(one) == Some(process) {
                let peer = self.id_at(other);
                self.input(one, Input::PeerDisconnected(peer));
            }
        }
    }

    pub(crate) fn dial(&mut self, from: usize, addr_to: SocketAddr) {
        let Some(to) = (0..self.displaced()).find(|index| addr(*index) == addr_to) else {
            return;
        };
        let pair = (from.min(to), from.max(to));
        if from == to || self.link(from, to).is_some() || !self.dialling.insert(pair) {
            return;
        }
        let handshake = self.setup.latency * 4;
        self.schedule.put_after(
            handshake,
            Happening::LinkUp {
                a: pair.0,
                b: pair.1,
            },
        );
    }

    pub(crate) fn send_datagram(&mut self, from: usize, to: Identity, bytes: Bytes) {
        let Some(place) = self.place_of(from, to.id) else {
            return;
        };
        if self.link(from, place).is_none() {
            return self.dial(from, to.addr);
        }
        if !self.lost(from, place) && !self.drop_datagrams {
            let arrival = Arrival::Datagram {
                from: self.id_at(from),
                bytes,
            };
            let after = self.latency();
            self.arrive(after, place, arrival);
        }
    }

    /// Loss delays a frame, and a cut keeps it from arriving.
    pub(crate) fn send_frame(&mut self, from: usize, to: NodeId, bytes: Bytes) {
        let Some(place) = self.place_of(from, to) else {
            return;
        };
        let Some(link) = self.link(from, place) else {
            return;
        };
        if self.are_apart(from, place) || self.drop_frames {
            return;
        }
        let mut after = self.latency();
        while self.lost(from, place) {
            after += self.setup.latency * 2 + Duration::from_millis(25);
        }
        let last = self.last_frame.entry((from, place)).or_default();
        let at = (self.schedule.now() + after).max(*last);
        *last = at;
        let after = at.since(self.schedule.now());
        self.arrive(
            after,
            place,
            Arrival::Frame {
                from: self.id_at(from),
                link,
                bytes,
            },
        );
    }

    pub(crate) fn arrive(&mut self, after: Duration, to: usize, arrival: Arrival) {
        if let Some(process) = self.nodes[to].as_ref().map(|node| node.process) {
            self.schedule.put_after(
                after,
                Happening::Arrival {
                    to,
                    process,
                    arrival,
                },
            );
        }
    }

    pub(crate) fn lost(&mut self, from: usize, to: usize) -> bool {
        self.are_apart(from, to) || self.rng.random_range(0..100) < self.setup.loss_percent
    }

    /// Between one and two times the least latency.
    pub(crate) fn latency(&mut self) -> Duration {
        let micros = self.setup.latency.as_micros() as u64;
        Duration::from_micros(micros + self.rng.random_range(0..=micros))
    }
}
