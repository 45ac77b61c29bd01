//! Roles that are scoped to a node's site, which the reference model treats as separate inboxes.
//!
//! A node holds such a role because of its site, and receives its messages in the inbox of the base role.
//! Outputs from before the node took up a role, dropped one or moved belong to the inboxes that existed then.

use std::collections::BTreeMap;

use rolecast_membership::{Registration, RoleName};
use rolecast_protocol::{Engine, FlowId, Gap, InboxId, Origin};

use super::{Pending, ProcessWitness, own_registration};
use crate::check::Observation;
use crate::scenario::workload::{SCOPED_FIRST, SITES, scoped};

/// The inboxes that exist only in the reference model, by the inbox of the base role and the scoped role.
pub(super) type Scoped = BTreeMap<(InboxId, RoleName), InboxId>;

/// The inboxes of scoped roles.
#[derive(Debug, Default)]
pub(super) struct Inboxes {
    /// The inboxes to which the engine's current outputs belong.
    seen: Scoped,
    /// The inboxes that exist once the engine's outputs are drained.
    present: Scoped,
    /// The registration of each: a node may leave a site before the reference model has heard of its renewal.
    registrations: BTreeMap<InboxId, Registration>,
    last: u64,
    /// Where the node is.
    site: String,
}

impl ProcessWitness {
    /// Remembers the site that the node's record names.
    pub(super) fn record_site(&mut self, engine: &Engine) {
        self.scoped.site.clone_from(&engine.record().site);
    }

    /// The node may have moved, and then holds other scoped roles.
    pub(super) fn on_described(&mut self, engine: &Engine) {
        if self.scoped.site == engine.record().site {
            return;
        }
        self.record_site(engine);
        let held: Vec<(InboxId, RoleName)> = self
            .inboxes
            .iter()
            .map(|(&inbox, role)| (inbox, role.clone()))
            .collect();
        for &(inbox, _) in &held {
            self.close_scoped(inbox);
        }
        for (inbox, role) in held {
            self.open_scoped(engine, inbox, &role, 0);
        }
    }

    /// A node that holds a role also holds it scoped to its site.
    pub(super) fn open_scoped(
        &mut self,
        engine: &Engine,
        inbox: InboxId,
        role: &RoleName,
        replay: u32,
    ) {
        let held = (0..SITES).map(|site| scoped(role, site));
        let mut held = held.filter_map(|role| Some((own_registration(engine, &role)?, role)));
        let Some((registration, role)) = held.next() else {
            return;
        };
        self.scoped.last += 1;
        let own = InboxId(SCOPED_FIRST + self.scoped.last);
        self.scoped.present.insert((inbox, role.clone()), own);
        self.scoped.registrations.insert(own, registration);
        self.report_in_order(Observation::TookUp {
            inbox: own,
            role,
            registration,
        });
        if replay > 0 {
            let inbox = own;
            let messages = replay;
            self.report_in_order(Observation::AsksForPast { inbox, messages });
        }
        self.queue_scoped();
    }

    /// Closes the scoped inboxes of an inbox.
    pub(super) fn close_scoped(&mut self, inbox: InboxId) {
        for own in scoped_inboxes(&self.scoped.present, inbox) {
            self.report_in_order(Observation::Dropped { inbox: own });
        }
        self.scoped.present.retain(|(whole, _), _| *whole != inbox);
        self.queue_scoped();
    }

    /// Makes the present inboxes current, after the outputs that the engine has already produced.
    fn queue_scoped(&mut self) {
        let present = self.scoped.present.clone();
        self.pending
            .push_back((self.outputs_before_command, Pending::Scoped(present)));
        self.flush_pending();
    }

    pub(super) fn apply_scoped(&mut self, present: Scoped) {
        self.scoped.seen = present;
    }

    /// The open inboxes of scoped roles, with their registrations.
    pub(super) fn scoped_registrations(
        &self,
    ) -> impl Iterator<Item = (InboxId, Registration)> + '_ {
        let seen = self.scoped.seen.values();
        seen.filter_map(|own| Some((*own, *self.scoped.registrations.get(own)?)))
    }

    /// The inbox of the reference model in which a flow's messages arrive.
    pub(super) fn model_inbox(&self, inbox: InboxId, origin: Origin, flow: FlowId) -> InboxId {
        let role = self.watch.role_of(origin, flow);
        let own = role.and_then(|role| self.scoped.seen.get(&(inbox, role)));
        own.copied().unwrap_or(inbox)
    }

    /// The inbox in which a gap arrives. A gap about the node's own incarnation is also reported to the scoped inboxes.
    pub(super) fn route_gap(&self, inbox: InboxId, gap: Gap) -> InboxId {
        match gap {
            Gap::Range { origin, flow, .. } => self.model_inbox(inbox, origin, flow),
            Gap::DeclaredDown { .. } => {
                for inbox in scoped_inboxes(&self.scoped.seen, inbox) {
                    self.report(Observation::Gapped { inbox, gap });
                }
                inbox
            }
            _ => unreachable!("the engine delivers no other gap"),
        }
    }
}

/// The scoped inboxes of an inbox.
fn scoped_inboxes(scoped: &Scoped, inbox: InboxId) -> Vec<InboxId> {
    let scoped = scoped.iter();
    let of_inbox = scoped.filter(|((whole, _), _)| *whole == inbox);
    of_inbox.map(|(_, &own)| own).collect()
}
