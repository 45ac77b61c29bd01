//! What a keeper does only for the keepers and clients of earlier releases, and for a store in an earlier format.

pub(super) mod workers;

use std::io;

use rolecast_membership::NodeId;

use super::admission::Roster;
use super::leading::{Leader, Proposal};
use super::peers::{Peer, Peers};
use super::{Keeper, QueryId};
use crate::command::{Command, Conditions, ConsumerId, ConsumerSettings, is_same_filter};
use crate::compat::{Capability, Format};
use crate::peer::{Body, Details, FetchReply, Report};
use crate::query::{Participation, Reply};
use crate::state::Hold;
use crate::store::Group;

/// The release of another keeper, according to its node's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The keeper runs this release or a later one.
    Current,
    /// The keeper runs release 0.1.4. It tells its peers apart by their stores and directories, but knows no format beyond 3.
    Previous,
    /// The keeper runs release 0.1.3 or earlier, and accepts any peer that claims a seat as the member in that seat.
    Earlier,
}

/// Keepers of earlier releases.
impl Keeper {
    /// Whether the nodes of earlier releases, which know only seats, should find this keeper in its seat.
    #[must_use]
    pub fn stands_for_its_seat(&self) -> bool {
        if self.rival().is_some_and(|rival| rival.is_present) {
            return false;
        }
        match self.latest_members() {
            Some(_) if self.participation() == Participation::Member => true,
            _ => self.is_seated && !self.is_own_seat_held_by_peer(),
        }
    }

    /// Whether this keeper may work with a peer. A peer that was downgraded would skip the entries that it does not know.
    pub(super) fn is_compatible_with(&self, peer: &Peer, incarnation: u64) -> bool {
        match peer.release {
            Release::Current => true,
            Release::Previous => self.talks_to_previous_release(),
            Release::Earlier => {
                self.talks_to_earlier_releases()
                    && Format::of_incarnation(incarnation).includes(self.store.format())
            }
        }
    }

    /// Sends as much of a report as that release can read.
    pub(super) fn report_to_earlier_release(
        &mut self,
        node: NodeId,
        release: Release,
        report: Box<Report>,
    ) {
        match (release, report.details) {
            (Release::Previous, Some(details)) if self.talks_to_previous_release() => {
                let details = Box::new(details.as_known_to_0_1_4());
                self.send(node, Body::DetailedReport(report, details));
            }
            (Release::Earlier, _) if self.talks_to_earlier_releases() => {
                self.send(node, Body::Report(report));
            }
            _ => {}
        }
    }

    /// Whether the store of this group has a later format than this keeper's setting allows.
    pub(super) fn is_held_back_from(&self, group: Group) -> bool {
        let allowed = self.config.format_max;
        let reports = self.peers.reachable().map(|(_, report)| report);
        let of_group = reports.filter(|report| report.group == Some(group));
        let mut formats = of_group.filter_map(|report| Some(report.details?.format));
        !allowed.has(Capability::Members) || formats.any(|format| !allowed.includes(format))
    }

    fn talks_to_previous_release(&self) -> bool {
        !self.store.format().has(Capability::Records)
    }

    fn talks_to_earlier_releases(&self) -> bool {
        self.is_seated && !self.store.format().has(Capability::Members)
    }
}

impl Details {
    pub(super) fn as_known_to_0_1_4(self) -> Self {
        Details {
            format_max: self.format_max.as_known_to_0_1_4(),
            ..self
        }
    }
}

impl Peer {
    /// Whether the peer understands [`Body::TakeOver`].
    pub(super) fn can_take_over(&self) -> bool {
        let format = self.incarnation.map(Format::of_incarnation);
        format.is_some_and(|format| format.has(Capability::LeadershipTransfer))
    }

    /// The latest format to which the peer lets its store be upgraded.
    fn format_max(&self) -> Option<Format> {
        let details = self.report?.details;
        let by_release = self.incarnation.map(Format::of_incarnation);
        details.map(|details| details.format_max).or(by_release)
    }
}

impl Peers {
    /// The latest format for which the holders of these seats are known to be ready.
    pub(super) fn common_format(&self, seats: impl Iterator<Item = u8>) -> Format {
        let formats = seats.map(|seat| self.holder(seat)?.0.format_max());
        // A seat that does not answer counts as format 1, so that no upgrade leaves it behind.
        Format::common(formats.map(Option::unwrap_or_default))
    }
}

/// Stores in earlier formats.
impl Leader<'_> {
    /// The latest format that all keepers allow, including the leader.
    pub(super) fn common_format(&self) -> Format {
        let others = (1..=self.seats()).filter(|seat| *seat != self.config.seat);
        Format::common([self.peers.common_format(others), self.config.format_max])
    }

    /// Proposes the next format, once all keepers allow it. Format 3 is not proposed here, because it begins with the first reconfiguration.
    pub(super) fn propose_upgrade(&mut self) -> io::Result<()> {
        let command = if self.store.state.members.is_some() {
            Command::LimitIds(self.config.ids_max)
        } else {
            Command::Upgrade
        };
        let target = command.format();
        if !self.store.state.format.includes(target) && self.common_format().includes(target) {
            self.state.is_upgrading = self.propose(&command, &[], Proposal::Upgrade)?;
        }
        Ok(())
    }

    /// Whether a filter that a restore has brought back may have rejected messages that are still held, without the state knowing which.
    pub(super) fn may_hold_untracked_discards(&self) -> bool {
        let state = &self.store.state;
        state.era.hold != Hold::Over && !state.format.has(Capability::DiscardTracking)
    }

    /// Proposes a change of filter, followed by a rewind to the start of the era so that the filter sees all held messages.
    pub(super) fn configure_and_rewind(
        &mut self,
        consumer: &ConsumerId,
        configure: &Command,
        mut proposal: Proposal,
    ) -> io::Result<Option<Reply>> {
        let rewind = Command::Rewind(consumer.clone(), self.store.state.era.first_position);
        if let Some(refusal) = self.change(configure, Proposal::Preliminary)? {
            return Ok(Some(refusal));
        }
        if let Proposal::Configure { is_changed, .. } = &mut proposal {
            *is_changed = true;
        }
        self.change(&rewind, proposal)
    }
}

/// Clients of release 0.1.2.
impl Leader<'_> {
    /// Creates a consumer or changes its settings, for a client that names no start.
    ///
    /// The client may be a worker that cannot wait for its turn. So its filter overrides that of the other workers, which stays in reserve.
    pub(super) fn subscribe_without_start(
        &mut self,
        id: QueryId,
        consumer: ConsumerId,
        settings: ConsumerSettings,
    ) -> io::Result<Option<Reply>> {
        let proposal = self.configuration(id, &consumer, &settings, Reply::Count(1));
        if !self.store.state.format.has(Capability::ConsumerDetails) {
            return self.change(&Command::Subscribe(consumer, settings), proposal);
        }
        let mut reserves_filter = false;
        if let Some((roster, replaced)) = self.replaced_filter(&consumer, &settings) {
            reserves_filter = roster.is_requested(&replaced);
            roster.is_overridden = true;
        }
        let command = Command::Configure {
            consumer,
            settings,
            first_position: 0,
            reserves_filter,
        };
        self.change(&command, proposal)
    }

    /// Ends the override by a client of release 0.1.2, if these settings replace its filter.
    pub(super) fn end_filter_override(
        &mut self,
        consumer: &ConsumerId,
        settings: &ConsumerSettings,
    ) {
        if let Some((roster, _)) = self.replaced_filter(consumer, settings) {
            roster.is_overridden = false;
        }
    }

    /// A consumer's roster and current filter, if these settings have a different filter.
    fn replaced_filter(
        &mut self,
        consumer: &ConsumerId,
        settings: &ConsumerSettings,
    ) -> Option<(&mut Roster, Conditions)> {
        let current = self.current_filter(consumer)?;
        let roster = self.state.rosters.get_mut(consumer)?;
        let is_same = is_same_filter(&current, settings.conditions.as_ref()?);
        (!is_same).then_some((roster, current))
    }
}

/// Leaves out what a backup client of an earlier release cannot read, so that its backup has the format of that release. `trailer` is what follows the client's request.
///
/// Release 0.1.3 skips the entries of format 3, and a restore needs no members.
/// The entries of format 4 would be applied differently, so such a client has to fetch the state again instead.
pub(super) fn retain_readable(part: &mut FetchReply, store: Format, trailer: &[u8]) {
    let client = Format::of_backup_client(trailer);
    match part {
        FetchReply::Pieces { pieces, .. } => {
            pieces.retain(|piece| piece.needs().is_none_or(|needed| client.has(needed)));
        }
        FetchReply::Entries(entries) | FetchReply::Rest { entries, .. }
            if !entries.is_empty()
                && store.has(Capability::Records)
                && !client.has(Capability::Records) =>
        {
            *part = FetchReply::TooOld;
        }
        _ => {}
    }
}
