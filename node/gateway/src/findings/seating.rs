//! What the metrics take from the rules, so that the alerts and `rolecast doctor` agree about the seats.

use rolecast::{ElectorInfo, KeeperInfo, MemberInfo};

use super::{Survey, claims, seats};
use crate::describe::kept::Keeper;
use crate::describe::mesh::{Elector, Member};

/// The seats of the mesh, and what divides them.
#[derive(Debug)]
pub(crate) struct Seating {
    /// The number of electors' seats, without those that are spare or were removed.
    pub(crate) electors: u8,
    /// The number of keepers' seats, without those that are spare or were removed.
    pub(crate) keepers: u8,
    /// How many different stores the working keepers have.
    pub(crate) stores: usize,
    /// The pairs of seats whose electors have no direct link.
    pub(crate) cut_links: Vec<(u8, u8)>,
}

impl Seating {
    pub(crate) fn new(
        members: &[MemberInfo],
        electors: &[ElectorInfo],
        keepers: &[KeeperInfo],
    ) -> Self {
        let cut = members.iter().filter(|own| !own.unreachable.is_empty());
        let survey = Survey {
            members: cut.map(Member::from).collect(),
            electors: electors.iter().map(|own| Elector::new(own, "")).collect(),
            keepers: keepers.iter().map(Keeper::from).collect(),
            ..Survey::default()
        };
        Seating {
            electors: seats::elector_seats(&survey),
            keepers: seats::keeper_seats(&survey),
            stores: claims::stores(&survey).len(),
            cut_links: seats::cut_links(&survey),
        }
    }
}
