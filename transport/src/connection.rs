//! One QUIC connection, and what it is used for.

use std::time::Instant;

use quinn_proto::{ConnectionHandle, Endpoint};

use crate::link::LinkState;
use crate::setup::{Outcome, Setup};
use crate::shared::Shared;
use crate::timers::Timers;

pub(crate) struct Connection {
    pub(crate) quic: quinn_proto::Connection,
    /// The port whose endpoint has the connection.
    pub(crate) port: usize,
    pub(crate) handle: ConnectionHandle,
    pub(crate) state: State,
}

pub(crate) enum State {
    Setup(Box<Setup>),
    Link(Box<LinkState>),
    /// The end has been reported, and QUIC only answers late packets.
    Ended,
}

impl Connection {
    /// Handles QUIC's events and the passing of time, and hands the queued frames to QUIC.
    ///
    /// Returns the slot of the link that this connection has just replaced.
    pub(crate) fn update(
        &mut self,
        slot: usize,
        now: Instant,
        endpoint: &mut Endpoint,
        shared: &mut Shared,
    ) -> Option<usize> {
        let quic = &mut self.quic;
        while let Some(event) = quic.poll_endpoint_events() {
            if let Some(answer) = endpoint.handle_event(self.handle, event) {
                quic.handle_event(answer);
            }
        }
        while let Some(event) = quic.poll() {
            match &mut self.state {
                State::Setup(setup) => setup.on_event(event),
                State::Link(link) => link.on_event(quic, now, event),
                State::Ended => {}
            }
        }
        let mut replaced_slot = None;
        if let State::Setup(setup) = &mut self.state {
            self.state = match setup.advance(quic, slot, now, shared)? {
                Outcome::Link { link, replaced } => {
                    replaced_slot = replaced;
                    State::Link(link)
                }
                Outcome::Ended => State::Ended,
            };
        }
        if let State::Link(link) = &mut self.state {
            link.advance(quic, now);
            if !link.is_open() {
                shared.peers.on_closing(link.link.peer, slot);
            }
        }
        replaced_slot
    }

    /// Whether nothing is left to do.
    pub(crate) fn is_over(&self) -> bool {
        matches!(self.state, State::Ended) && self.quic.is_drained()
    }

    /// When QUIC has to handle a timeout, or [`Connection::update`] is due.
    pub(crate) fn deadline(&mut self, now: Instant, timers: &Timers) -> Option<Instant> {
        let own = match &self.state {
            State::Setup(setup) => Some(setup.deadline()),
            State::Link(link) => link.deadline(),
            State::Ended => None,
        };
        let quic = self.quic.poll_timeout().map(|at| timers.coarsen(now, at));
        own.into_iter().chain(quic).min()
    }
}
