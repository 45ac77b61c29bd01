//! The rules for nodes that should not be there: retired keepers, second claims to a seat, and a second store.

use std::collections::{BTreeMap, BTreeSet};

use rolecast::NodeId;

use super::seats::elector_seats;
use super::{Finding, Survey};
use crate::describe::kept::OtherKeeper;

/// The working keepers of each store.
pub(super) fn stores(survey: &Survey) -> BTreeMap<String, Vec<NodeId>> {
    let mut stores: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    for (_, keeper) in all_keepers(survey).filter(|(_, keeper)| keeper.reason.is_none()) {
        if let Some(store) = keeper.store {
            stores.entry(store).or_default().push(keeper.node.0);
        }
    }
    stores
}

pub(super) fn two_stores(survey: &Survey) -> Vec<Finding> {
    let stores = stores(survey);
    if stores.len() < 2 {
        return Vec::new();
    }
    let describe = |(id, nodes): (&String, &Vec<NodeId>)| format!("store {id} at {}", list(nodes));
    let each = Vec::from_iter(stores.iter().map(describe));
    let problem = format!(
        "Two stores have met, so nodes that start cannot use kept messages: {}.",
        each.join("; ")
    );
    let remedy = "Neither is changed, and both deliver their messages. Choose one, and stop the keepers of the other one at a time. Then restart the nodes that have used the other, and its keepers only with empty stores.";
    vec![Finding::critical("two-stores", problem, remedy).at(stores.into_values().flatten())]
}

pub(super) fn seats_claimed_twice(survey: &Survey) -> Vec<Finding> {
    // Two stores claim the same seats, and have a finding with a remedy of its own.
    if !two_stores(survey).is_empty() {
        return Vec::new();
    }
    let mut claims: BTreeMap<u8, BTreeSet<NodeId>> = BTreeMap::new();
    for elector in &survey.electors {
        let nodes = elector.waiting.iter().chain([&elector.node]);
        (claims.entry(elector.seat).or_default()).extend(nodes.map(|node| node.0));
    }
    for (seat, keeper) in all_keepers(survey) {
        let nodes = claims.entry(seat).or_default();
        if keeper.standing == "retired" {
            nodes.remove(&keeper.node.0);
        } else {
            nodes.insert(keeper.node.0);
        }
    }
    let describe = |(seat, nodes): (u8, BTreeSet<NodeId>)| {
        let nodes = Vec::from_iter(nodes);
        let mut keepers = survey.keepers.iter();
        let member = keepers.find(|keeper| keeper.seat == seat && keeper.reason.is_none());
        let has_store = member.map(|keeper| format!(" The store is at {}.", keeper.node.0));
        let problem = format!(
            "Seat {seat} is claimed by {}.{}",
            list(&nodes),
            has_store.unwrap_or_default()
        );
        let remedy = "Stop one of them, or correct its `elector`. The other one takes the seat over, so change one seat at a time.";
        Finding::warning("seat-claimed-twice", problem, remedy)
            .about(&seat)
            .at(nodes)
    };
    let contested = claims.into_iter().filter(|(_, nodes)| nodes.len() > 1);
    contested.map(describe).collect()
}

pub(super) fn retired_keepers(survey: &Survey) -> Vec<Finding> {
    let describe = |(seat, keeper): (u8, OtherKeeper)| {
        let node = keeper.node.0;
        let problem =
            format!("The keeper of seat {seat} at node {node} is retired, and serves nothing.");
        let remedy = if seat > elector_seats(survey) {
            let seats = seats_with(seat);
            format!(
                "Its seat was removed. Stop the node, or add the seat again with `rolecast electors resize {seats}`."
            )
        } else {
            format!(
                "It was replaced. Stop the node, or stop the other keeper of its seat and run `rolecast kept readmit {seat}`."
            )
        };
        Finding::warning("keeper-retired", problem, remedy)
            .about(&seat)
            .at([node])
    };
    let retired = all_keepers(survey).filter(|(_, keeper)| keeper.standing == "retired");
    retired.map(describe).collect()
}

pub(super) fn spare_seats(survey: &Survey) -> Vec<Finding> {
    let seats = elector_seats(survey);
    let is_retired = |node: NodeId| {
        all_keepers(survey).any(|(_, own)| own.node.0 == node && own.standing == "retired")
    };
    let spare = survey.electors.iter();
    let spare = spare.filter(|elector| elector.seat > seats && !is_retired(elector.node.0));
    let findings = spare.map(|elector| {
        let seat = elector.seat;
        let node = elector.node.0;
        let problem =
            format!("Node {node} claims seat {seat}, and the electors' last seat is {seats}.");
        let wanted = seats_with(seat.max(elector.seats));
        let remedy =
            format!("Add the seat with `rolecast electors resize {wanted}`, or stop the node.");
        Finding::warning("spare-seat", problem, remedy)
            .about(&seat)
            .at([node])
    });
    findings.collect()
}

pub(super) fn stale_settings(survey: &Survey) -> Vec<Finding> {
    let seats = elector_seats(survey);
    let describe = |&(seat, stale): &(u8, u8)| {
        let elector = survey.electors.iter().find(|own| own.seat == seat)?;
        let node = elector.node.0;
        let danger = if stale == 1 {
            " If its machine is reinstalled with that setting, it founds a second store."
        } else {
            ""
        };
        let problem = format!(
            "Node {node} was started as elector {seat}/{stale}, and is now {seat}/{seats}.{danger}"
        );
        let remedy = "Correct `elector` in its configuration, and wherever that is generated. This finding ends once the node has been restarted with the correct setting.";
        let finding = Finding::warning("stale-elector-setting", problem, remedy);
        (seat <= seats && stale != seats).then(|| finding.about(&seat).at([node]))
    };
    survey.stale_settings.iter().filter_map(describe).collect()
}

/// The smallest group that has this seat. The number of seats is always odd.
fn seats_with(seat: u8) -> u8 {
    seat | 1
}

/// Every keeper, with the seat that it claims.
fn all_keepers(survey: &Survey) -> impl Iterator<Item = (u8, OtherKeeper)> {
    survey.keepers.iter().flat_map(|keeper| {
        let all = [keeper.as_claimant()]
            .into_iter()
            .chain(keeper.others.clone());
        all.map(|claimant| (keeper.seat, claimant))
    })
}

fn list(nodes: &[NodeId]) -> String {
    Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ")
}
