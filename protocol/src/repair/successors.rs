//! Repair among the holders of a large mesh, where a digest to another holder first has to open a route.
//!
//! If every holder sent digests to all others in turn, the crash of one sender would open n² routes.
//! So holder i of the destination set looks after its *successor*, holder i + 1 modulo n, which makes a ring through all holders.
//! One that had to fetch a message also looks after holder 2i, so that the message reaches any holder in 2 log n steps.
//!
//! A successor that has reported all retained messages takes over from there, and gets no more digests.
//! One that is down, or has only the later messages, is replaced by the next member.
//! One that does not catch up is joined by the next member after a while.

use std::time::Duration;

use rolecast_membership::{Epoch, NodeId, Time};

use crate::context::Context;
use crate::flow::dissemination::{self, Audience};
use crate::receiver::FlowIn;
use crate::wire::dest_set::DestMember;

/// What a holder knows of another member of the destination set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    /// It needs nothing from this holder, and cannot take over from it.
    Irrelevant,
    /// It may miss messages, and there is neither a link nor a route to it.
    Unreachable,
    /// It may miss messages.
    Behind,
    /// It has all messages that this holder retains.
    TakesOver,
}

/// The outcome of a walk through the destination set.
#[derive(Debug, Default, PartialEq, Eq)]
struct Walk {
    /// The indices of the members that get a digest.
    targets: Vec<usize>,
    has_passed_unreachable: bool,
}

/// Whether the holders of this flow send digests to their successors only.
///
/// That takes a mode in which every holder retains every message, and none waits for reports from others.
pub(super) fn applies_to(cx: &Context, flow: &FlowIn) -> bool {
    cx.links.has_many_indirect_peers()
        && dissemination::keeps(flow.mode)
        && flow.mode.dissemination.origin_audience() == Audience::All
        && flow.safety.is_none()
}

/// Selects the members that get a digest in this round, each with its first message.
pub(super) fn take(cx: &Context, flow: &mut FlowIn, now: Time) -> Vec<(NodeId, Epoch, u64)> {
    let waited = now.since(*flow.retained.handover.since.get_or_insert(now));
    let widenings = waited.as_millis() / WIDENS_AFTER.as_millis();
    let width = usize::try_from(1 + widenings).map_or(WIDTH_MAX, |width| width.min(WIDTH_MAX));
    let Some(known) = flow.newest_dest_set() else {
        return Vec::new();
    };
    let members = &known.set.members;
    let own = members.partition_point(|member| member.node < cx.me.id);
    let standing_at = |index: usize| standing(cx, flow, &members[index]);
    let starts = starts(own, flow.retained.handover.is_spreading);
    let walk = walk(starts, members.len(), width, standing_at);
    let targets = walk.targets.iter().map(|&index| &members[index]);
    let targets: Vec<_> = targets.map(|to| (to.node, to.epoch, to.start)).collect();
    flow.retained.handover.is_done = targets.is_empty() && !walk.has_passed_unreachable;
    if flow.retained.handover.is_done {
        // Members that return later have not kept this holder waiting.
        flow.retained.handover.since = None;
    }
    targets
}

/// Whether a successor may still be opening its route, so that its silence says nothing.
pub(super) fn may_yet_report(cx: &Context, flow: &FlowIn, node: NodeId, epoch: Epoch) -> bool {
    let is_recent = |since: Time| cx.links.now < since + 2 * cx.limits.gap_after;
    flow.retained.handover.since.is_some_and(is_recent)
        && !flow.others.is_latest_reporter(node, epoch)
}

fn standing(cx: &Context, flow: &FlowIn, member: &DestMember) -> Standing {
    let &DestMember { node, epoch, .. } = member;
    let beyond = flow.sack_ranges();
    let reach = beyond.last().map_or(flow.held(), |span| span.last);
    let is_other = node != cx.me.id && node != flow.key.origin;
    if !is_other || member.start > reach || cx.is_over(node, epoch) {
        return Standing::Irrelevant;
    }
    if flow.peer_has_all(node, epoch, &beyond) {
        let oldest = flow.retained.range(1, reach).next();
        if oldest.is_none_or(|batch| member.start <= batch.first) {
            Standing::TakesOver
        } else {
            Standing::Irrelevant
        }
    } else if cx.links.is_linked(node) {
        Standing::Behind
    } else {
        Standing::Unreachable
    }
}

/// Where member `own` begins to look for its successors.
fn starts(own: usize, is_spreading: bool) -> impl Iterator<Item = usize> {
    std::iter::once(own).chain(is_spreading.then_some(2 * own))
}

/// Walks on from each start, until a member takes over or `width` of them are behind.
fn walk(
    starts: impl Iterator<Item = usize>,
    len: usize,
    width: usize,
    standing: impl Fn(usize) -> Standing,
) -> Walk {
    let mut walk = Walk::default();
    for start in starts {
        let mut behind = 0;
        for index in (start..start + len).map(|index| index % len) {
            match standing(index) {
                Standing::Irrelevant => {}
                Standing::Unreachable => walk.has_passed_unreachable = true,
                Standing::TakesOver => break,
                Standing::Behind => {
                    walk.targets.push(index);
                    behind += 1;
                }
            }
            if behind == width {
                break;
            }
        }
    }
    walk.targets.sort_unstable();
    walk.targets.dedup();
    walk
}

/// A guess: long enough for a busy machine to open a route and answer.
const WIDENS_AFTER: Duration = Duration::from_secs(4);
/// If more successors in a row are behind, the machines are overloaded, and further routes would keep them so.
const WIDTH_MAX: usize = 2;
/// How often successors that do not catch up get another digest.
pub(super) const STUCK_PERIOD: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The rounds until all live members have what member 0 has, and the pairs that exchanged digests.
    fn spread(len: usize, is_down: impl Fn(usize) -> bool) -> (usize, usize) {
        let mut has = BTreeSet::from([0]);
        let mut pairs = BTreeSet::new();
        let mut rounds = 0;
        while (0..len).any(|index| !is_down(index) && !has.contains(&index)) {
            rounds += 1;
            assert!(rounds <= len, "it stops at {} members", has.len());
            for own in has.clone() {
                let standing = |index| {
                    if index == own || is_down(index) {
                        Standing::Irrelevant
                    } else if pairs.contains(&(own, index)) {
                        Standing::TakesOver
                    } else {
                        Standing::Behind
                    }
                };
                for target in walk(starts(own, own != 0), len, 1, standing).targets {
                    pairs.insert((own, target));
                    has.insert(target);
                }
            }
        }
        (rounds, pairs.len())
    }

    #[test]
    fn a_message_reaches_a_thousand_holders_in_few_rounds_over_two_routes_each() {
        let outages: [fn(usize) -> bool; 3] = [
            |_| false,
            |index| index % 3 == 1,
            // Four fifths. Ids are random, so the processes of failed machines are scattered over the set.
            |index| (index * index * 7_919 + index * 31) % 1_009 % 5 != 0,
        ];
        for (is_down, rounds_max) in outages.into_iter().zip([20, 20, 25]) {
            let (rounds, pairs) = spread(1_000, is_down);
            assert!(rounds <= rounds_max, "{rounds}");
            assert!(pairs <= 2_000, "{pairs}");
        }
    }

    #[test]
    fn a_wider_walk_passes_members_that_stay_behind_up_to_one_that_takes_over() {
        let standing = |index| match index {
            0 => Standing::Irrelevant,
            2 => Standing::Unreachable,
            5 => Standing::TakesOver,
            _ => Standing::Behind,
        };
        assert_eq!(walk(starts(0, false), 9, 1, standing).targets, [1]);
        let wide = walk(starts(0, false), 9, 8, standing);
        assert_eq!(wide.targets, [1, 3, 4]);
        assert!(wide.has_passed_unreachable);
    }
}
