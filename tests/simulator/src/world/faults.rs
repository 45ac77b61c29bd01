//! What happens when a fault begins and when it is healed.

use std::time::Duration;

use rolecast_membership::Time;
use rolecast_protocol::Refusal;

use super::{Happening, World};
use crate::check::{Observation, ProcessId, Violation};
use crate::report::probe::sometimes;
use crate::scenario::aim::Moment;
use crate::scenario::plan::{Breakage, Edge, FOREVER_US, Manner, Paths, Slot, Span};
use crate::world::network::{Act, EndId, Part, Throat};
use crate::world::process::State;

/// How long a process that was told to leave waits for its messages to be acknowledged.
const DRAIN_MAX: Duration = Duration::from_secs(5);

impl World<'_> {
    pub(super) fn begin_fault(&mut self, now: Time, number: u32) -> Result<(), Violation> {
        let fault = self.faults[number as usize].clone();
        self.note_fault(now, number, true);
        self.state.on_fault(&fault);
        let effect = match &fault.what {
            Breakage::Crash { node, restart } => {
                let running = self.current(*node);
                if let Some(process) = running {
                    self.end_process(now, process)?;
                }
                self.schedule_restart(now, *node, restart.filter(|_| running.is_some()));
                running.is_some()
            }
            Breakage::Leave { node, restart } => {
                let leaves = self.begin_leaving(now, *node)?;
                self.schedule_restart(now, *node, restart.filter(|_| leaves));
                leaves
            }
            Breakage::Join { node } => self.join(now, *node)?,
            Breakage::Pause { node, .. } => self.pause(number, *node),
            Breakage::Drift { node, ppm, .. } => self.drift(now, *node, *ppm)?,
            Breakage::Jump { node, by_us } => self.jump(now, *node, *by_us)?,
            Breakage::Reset { a, b } => self.reset(now, *a, *b),
            Breakage::Cut { spans, .. } => {
                for (span, part) in (0..).zip(spans) {
                    let begin = part.after_us;
                    let end = part.ends_after_us();
                    self.put_change(now, begin, Happening::Cut(number, span));
                    self.put_change(now, end, Happening::Uncut(number, span));
                }
                false
            }
            Breakage::Packets { paths, harm, .. } => {
                self.act_on(number, paths, Act::harm(*harm));
                false
            }
            Breakage::Slow {
                paths,
                extra_us,
                jitter_us,
                ..
            } => {
                let act = Act::Slow {
                    extra_us: *extra_us,
                    jitter_us: *jitter_us,
                };
                self.act_on(number, paths, act);
                false
            }
            Breakage::Narrow {
                paths,
                bytes_per_s,
                queue_bytes,
                ..
            } => {
                let throat = Throat::new(*bytes_per_s, *queue_bytes);
                self.act_on(number, paths, Act::Narrow(throat));
                false
            }
        };
        self.network.effects[number as usize] |= effect;
        if let Some(healed_at) = fault.healed_at()
            && needs_healing(&fault.what)
        {
            self.schedule.put(healed_at, Happening::Heal(number));
        }
        Ok(())
    }

    pub(super) fn heal_fault(&mut self, now: Time, number: u32) -> Result<(), Violation> {
        let fault = self.faults[number as usize].clone();
        self.note_fault(now, number, false);
        match &fault.what {
            Breakage::Pause { .. } => match self.paused.remove(&number) {
                Some(process) => self.resume(now, process),
                None => Ok(()),
            },
            Breakage::Drift { node, ppm, .. } => self.drift(now, *node, -ppm).map(|_| ()),
            Breakage::Packets { paths, .. } | Breakage::Slow { paths, .. } => {
                self.network.rest(self.part(number, 0), &self.edges(paths));
                Ok(())
            }
            Breakage::Narrow { paths, .. } => {
                let edges = self.edges(paths);
                self.network.rest(self.part(number, 0), &edges);
                for (from, to) in edges {
                    for end in self.network.ends_between(from, to) {
                        self.network.widen(&mut self.schedule, end);
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// A part of a cut begins.
    pub(super) fn cut(&mut self, now: Time, number: u32, span: u32) {
        let Breakage::Cut { manner, spans, .. } = &self.faults[number as usize].what.clone() else {
            return;
        };
        let Span { for_us, edges, .. } = &spans[span as usize];
        let until = now + Duration::from_micros(*for_us);
        let what = match *manner {
            Manner::Drop => Act::Cut { jam: false, until },
            Manner::Jam => Act::Cut { jam: true, until },
            Manner::Slow(extra_us) => Act::Slow {
                extra_us,
                jitter_us: 0,
            },
        };
        self.trace
            .line(now, Default::default(), format_args!("CUT {edges:?}"));
        self.network.act(self.part(number, span), edges, what);
        self.listen_between(edges);
    }

    /// A part of a cut is healed.
    pub(super) fn uncut(&mut self, now: Time, number: u32, span: u32) {
        let Breakage::Cut { manner, spans, .. } = &self.faults[number as usize].what.clone() else {
            return;
        };
        let edges = &spans[span as usize].edges;
        self.trace
            .line(now, Default::default(), format_args!("MENDED {edges:?}"));
        self.network.rest(self.part(number, span), edges);
        for end in self.listen_between(edges) {
            let jam = *manner == Manner::Jam;
            self.network.resume(&mut self.schedule, end, jam);
        }
    }

    fn note_fault(&mut self, now: Time, number: u32, begins: bool) {
        let what = &self.faults[number as usize].what;
        let word = if begins { "FAULT" } else { "MENDED" };
        self.trace
            .line(now, Default::default(), format_args!("{word} {what:?}"));
    }

    fn put_change(&mut self, now: Time, after_us: u64, happening: Happening) {
        if after_us != FOREVER_US {
            self.schedule
                .put(now + Duration::from_micros(after_us), happening);
        }
    }

    fn act_on(&mut self, number: u32, paths: &Paths, what: Act) {
        self.network
            .act(self.part(number, 0), &self.edges(paths), what);
    }

    fn part(&self, fault: u32, span: u32) -> Part {
        let id = self.faults[fault as usize].id;
        Part { fault, span, id }
    }

    fn edges(&self, paths: &Paths) -> Vec<Edge> {
        match paths {
            Paths::Of(edges) => edges.clone(),
            Paths::All => {
                let used = || (0..self.scenario.nodes).filter(|&slot| self.scenario.is_used(slot));
                used()
                    .flat_map(|from| used().map(move |to| (from, to)))
                    .filter(|(from, to)| from != to)
                    .collect()
            }
        }
    }

    /// The first process of a place starts, unless there was one already.
    fn join(&mut self, now: Time, node: Slot) -> Result<bool, Violation> {
        let fresh = self.places[usize::from(node)].incarnations == 0;
        if fresh && self.scenario.is_used(node) {
            let sent = self.statistics.messages > 0;
            sometimes!(self.reached, JoinedLate, if sent);
            self.start(now, node)?;
        }
        Ok(fresh)
    }

    fn drift(&mut self, now: Time, node: Slot, ppm: i32) -> Result<bool, Violation> {
        self.places[usize::from(node)].clock.hasten(now, ppm);
        self.clock_changed(now, node)
    }

    /// A clock that goes back shows only when the next process of this place asks what time it is ([`FaultPlan::set_back`](crate::scenario::plan::FaultPlan::set_back)).
    fn jump(&mut self, now: Time, node: Slot, by_us: i64) -> Result<bool, Violation> {
        let place = &mut self.places[usize::from(node)];
        place.wall_us = place.wall_us.saturating_add(by_us);
        match u64::try_from(by_us) {
            Ok(ahead_us) => {
                place.clock.jump(now, Duration::from_micros(ahead_us));
                self.clock_changed(now, node)
            }
            Err(_) => Ok(false),
        }
    }

    fn clock_changed(&mut self, now: Time, node: Slot) -> Result<bool, Violation> {
        let Some(process) = self.current(node) else {
            return Ok(false);
        };
        let clock = self.places[usize::from(node)].clock;
        self.processes[process.0 as usize].clock = clock;
        self.observe(now, process, Observation::ClockSet { clock })?;
        // The engine's deadline falls on another moment of the run's time.
        self.processes[process.0 as usize].wake_at = None;
        self.set_wake(now, process);
        Ok(true)
    }

    /// The process dies without notice.
    pub(super) fn end_process(&mut self, now: Time, process: ProcessId) -> Result<(), Violation> {
        let ends = self.remove_process(process);
        self.trace.note(now, self.name(process), 2, 0, &[]);
        self.trace
            .line(now, self.name(process), format_args!("dies"));
        for end in ends {
            self.network.down(now, end);
            // Only a part of what it had handed to its transport had left.
            self.network.truncate(end.other());
            self.listen(end.other());
        }
        self.observe(now, process, Observation::Crashed)
    }

    /// A process that was told to leave, and has waited for its messages, goes.
    pub(super) fn depart(&mut self, now: Time, process: ProcessId) -> Result<(), Violation> {
        self.tell(now, process, |engine, now| engine.leave(now));
        self.carry_out(now, process)?;
        let drained = self.processes[process.0 as usize].drained;
        sometimes!(self.reached, Drained, if drained);
        sometimes!(self.reached, LeftUndrained, if !drained);
        self.trace
            .note(now, self.name(process), 3, u64::from(drained), &[]);
        self.trace.line(
            now,
            self.name(process),
            format_args!("leaves (drained: {drained})"),
        );
        let ends = self.remove_process(process);
        for end in ends {
            self.close(now, end, false);
            self.network.down(now, end);
        }
        self.observe(now, process, Observation::Left { drained })
    }

    fn begin_leaving(&mut self, now: Time, node: Slot) -> Result<bool, Violation> {
        let Some(process) = self.current(node) else {
            return Ok(false);
        };
        if !self.runs(process) || self.processes[process.0 as usize].leaving {
            return Ok(false);
        }
        self.processes[process.0 as usize].leaving = true;
        self.aim_at(Moment::Leave, process, None);
        self.schedule
            .put(now + DRAIN_MAX, Happening::Depart(process));
        let entry = &mut self.processes[process.0 as usize];
        let shown = entry.clock.at(now);
        entry.engine.stop_taking_calls(shown);
        for to in entry.engine.refuse_waiting_calls(shown) {
            let entry = &mut self.processes[process.0 as usize];
            if !entry.app.never_see(to) {
                let what = format!("{to:?} was refused, which the program had taken");
                self.complain(now, process, what)?;
            }
            let answer = Err(Refusal::NotHolder);
            self.observe(now, process, Observation::Replies { to, answer })?;
        }
        self.tell(now, process, |engine, now| engine.drain(now));
        self.carry_out(now, process)?;
        Ok(true)
    }

    fn schedule_restart(
        &mut self,
        now: Time,
        node: Slot,
        restart: Option<crate::scenario::plan::Restart>,
    ) {
        if let Some(restart) = restart {
            let at = now + Duration::from_micros(restart.after_us);
            self.schedule.put(at, Happening::Restart(node, restart));
        }
    }

    fn pause(&mut self, number: u32, node: Slot) -> bool {
        let Some(process) = self.current(node) else {
            return false;
        };
        self.paused.insert(number, process);
        let entry = &mut self.processes[process.0 as usize];
        entry.state = match entry.state {
            State::Paused(times) => State::Paused(times + 1),
            State::Running | State::Ended => State::Paused(1),
        };
        for end in self.network.ends_of(process) {
            self.listen(end.other());
        }
        true
    }

    fn resume(&mut self, now: Time, process: ProcessId) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        match entry.state {
            State::Paused(1) => entry.state = State::Running,
            State::Paused(times) => entry.state = State::Paused(times - 1),
            State::Running | State::Ended => return Ok(()),
        }
        if entry.state != State::Running {
            return Ok(());
        }
        let backlog = std::mem::take(&mut entry.backlog);
        self.observe(now, process, Observation::Resumed)?;
        for end in self.network.ends_of(process) {
            self.listen(end.other());
        }
        for happening in backlog {
            if self.runs(process) {
                self.dispatch(now, happening)?;
            }
        }
        Ok(())
    }

    fn reset(&mut self, now: Time, a: Slot, b: Slot) -> bool {
        let (Some(a), Some(b)) = (self.current(a), self.current(b)) else {
            return false;
        };
        let Some(end) = self.network.between(a, b) else {
            return false;
        };
        for end in [end, end.other()] {
            self.network.truncate(end);
            self.network.end_mut(end).closing = true;
        }
        for end in [end, end.other()] {
            let at = self.network.last_due(end).max(now);
            self.schedule.put(at, Happening::Down { end });
        }
        true
    }

    /// Takes the process from its place and gives its ends.
    fn remove_process(&mut self, process: ProcessId) -> Vec<EndId> {
        let entry = &mut self.processes[process.0 as usize];
        entry.state = State::Ended;
        entry.backlog.clear();
        let addr = entry.addr;
        let slot = entry.name.slot;
        let place = &mut self.places[usize::from(slot)];
        // A later process with this key starts with a higher epoch than any that this one had.
        place.last_epoch = place.last_epoch.max(entry.engine.identity().epoch);
        place.current = None;
        self.by_addr.remove(&addr);
        self.network.ends_of(process)
    }

    fn listen_between(&mut self, pairs: &[(Slot, Slot)]) -> Vec<EndId> {
        let mut all = Vec::new();
        for &(from, to) in pairs {
            let ends = self.network.ends_between(from, to);
            ends.iter().for_each(|&end| self.listen(end));
            all.extend(ends);
        }
        all
    }

    fn current(&self, node: Slot) -> Option<ProcessId> {
        self.places[usize::from(node)].current
    }
}

/// Whether something has to be done when the fault is over; the parts of a cut are healed one by one.
fn needs_healing(what: &Breakage) -> bool {
    matches!(
        what,
        Breakage::Pause { .. }
            | Breakage::Drift { .. }
            | Breakage::Packets { .. }
            | Breakage::Slow { .. }
            | Breakage::Narrow { .. }
    )
}
