//! Nodes that declare a site, and roles that are scoped to a site.
//!
//! A node holds a scoped role because of its site, and receives its messages in the inbox of the base role.
//! The reference model treats each such registration as a separate inbox, which opens when the node enters the site and closes when it leaves.
//! So all promises for a role are checked for scoped roles too.

use rolecast_membership::{Description, RoleName, Time};
use rolecast_protocol::{FlowId, Gap, InboxId, Origin};

use super::World;
use crate::check::{Observation, ProcessId, Violation};
use crate::scenario::workload::{SCOPED_FIRST, SITES, scoped};
use crate::world::process::Process;

impl World<'_> {
    /// A node says that it is in this site.
    pub(super) fn move_to(
        &mut self,
        now: Time,
        process: ProcessId,
        site: u8,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let mut description = Description::of(entry.engine.record());
        let site = self.scenario.workload.site(site);
        let Some(site) = site.filter(|site| description.site != *site) else {
            return Ok(());
        };
        description.site.clone_from(&site);
        let shown = entry.clock.at(now);
        if let Err(why) = entry.engine.describe(shown, description) {
            return self.complain(now, process, format!("a move to {site} gave {why}"));
        }
        entry.forget_destinations();
        let inboxes = entry.seats();
        for &(inbox, _) in &inboxes {
            self.close_scoped(now, process, inbox)?;
        }
        for (inbox, role) in inboxes {
            self.open_scoped(now, process, inbox, &role, 0)?;
        }
        self.carry_out(now, process)
    }

    /// A node that holds a role also holds it scoped to its site.
    pub(super) fn open_scoped(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
        role: &RoleName,
        replay: u32,
    ) -> Result<(), Violation> {
        let entry = &mut self.processes[process.0 as usize];
        let sites = 0..SITES;
        let held = sites.map(|site| scoped(role, site));
        let held = held.filter_map(|role| Some((entry.registration(&role)?, role)));
        let Some((registration, role)) = held.last() else {
            return Ok(());
        };
        entry.app.last_scoped += 1;
        let own = InboxId(SCOPED_FIRST + entry.app.last_scoped);
        entry.app.scoped.insert((inbox, role.clone()), own);
        let took_up = Observation::TookUp {
            inbox: own,
            role,
            registration,
        };
        self.observe(now, process, took_up)?;
        match replay {
            0 => Ok(()),
            messages => {
                let inbox = own;
                let asks = Observation::AsksForPast { inbox, messages };
                self.observe(now, process, asks)
            }
        }
    }

    /// Closes the scoped inboxes of an inbox.
    pub(super) fn close_scoped(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
    ) -> Result<(), Violation> {
        for inbox in self.scoped_of(process, inbox) {
            let app = &mut self.processes[process.0 as usize].app;
            app.scoped.retain(|_, own| *own != inbox);
            self.observe(now, process, Observation::Dropped { inbox })?;
        }
        Ok(())
    }

    pub(super) fn scoped_of(&self, process: ProcessId, inbox: InboxId) -> Vec<InboxId> {
        let scoped = self.processes[process.0 as usize].app.scoped.iter();
        let of_inbox = scoped.filter(|((of, _), _)| *of == inbox);
        of_inbox.map(|(_, &own)| own).collect()
    }

    /// The inbox of the reference model in which a flow's messages arrive.
    pub(super) fn seen_in(
        &self,
        process: ProcessId,
        inbox: InboxId,
        origin: Origin,
        flow: FlowId,
    ) -> InboxId {
        let role = self.role_of(origin, flow);
        let own = role.and_then(|role| {
            let key = (inbox, role.clone());
            self.processes[process.0 as usize].app.scoped.get(&key)
        });
        own.copied().unwrap_or(inbox)
    }

    /// Whether a flow goes to a scoped role.
    pub(super) fn is_scoped(&self, origin: Origin, flow: FlowId) -> bool {
        self.role_of(origin, flow)
            .is_some_and(RoleName::is_narrowed)
    }

    /// To which role a flow goes.
    fn role_of(&self, origin: Origin, flow: FlowId) -> Option<&RoleName> {
        self.sender_of(origin)?.app.role_of(flow)
    }

    /// The process that had this incarnation.
    pub(super) fn sender_of(&self, origin: Origin) -> Option<&Process> {
        let incarnations = self.by_node.get(&origin.node).into_iter().flatten();
        let incarnations = incarnations.map(|incarnation| &self.processes[incarnation.0 as usize]);
        incarnations
            .filter(|p| p.first_epoch <= origin.epoch)
            .last()
    }

    /// Reports a gap about the node's own incarnation to the scoped inboxes of an inbox too.
    pub(super) fn gap_of_scoped(
        &mut self,
        now: Time,
        process: ProcessId,
        inbox: InboxId,
        gap: Gap,
    ) -> Result<(), Violation> {
        for inbox in self.scoped_of(process, inbox) {
            self.observe(now, process, Observation::Gapped { inbox, gap })?;
        }
        Ok(())
    }
}
