//! The two ends of a session agree, and neither waits for something that the other will not send.

use super::Mesh;
use super::findings::{Deadline, Findings};
use crate::world::process::Process;

pub(super) fn compare(mesh: &Mesh<'_>, process: &Process, findings: &mut Findings) {
    let snapshot = mesh.snapshot(process);
    for &(call, holder) in &snapshot.marks {
        let position = (call.0, 0);
        if let Some(holder) = mesh.find(holder.node, holder.epoch)
            && (holder.id == process.id || mesh.are_linked(process, holder))
            && !mesh
                .snapshot(holder)
                .watched
                .contains(&(call, process.origin()))
        {
            findings.expect(WINDOW_OPENS, process, holder, position);
        }
        if snapshot.ended.contains(&holder) {
            findings.expect(WINDOW_OPENS, process, process, position);
        }
    }
    for session in &snapshot.sessions {
        let Some(peer) = mesh.find(session.peer.node, session.peer.epoch) else {
            continue;
        };
        for (index, stream) in (0..).zip(&session.streams) {
            if stream.acked < stream.queued && mesh.are_linked(process, peer) {
                findings.expect(FRAME_ACKED, process, peer, (index, stream.acked));
            }
        }
        if mesh.has_given_up(process, peer) || mesh.has_given_up(peer, process) {
            continue;
        }
        let mut require = |holds: bool, rule| {
            if !holds {
                findings.fail(process, rule, format!("the peer is {}", peer.name));
            }
        };
        let window_bytes = mesh.scenario.limits.flow_window_bytes;
        require(
            session
                .window_bytes
                .is_none_or(|bytes| bytes == window_bytes),
            "a node knows the window of its peer",
        );
        require(
            peer.version_of(process)
                .is_none_or(|version| session.version_arrived <= version),
            "a peer has the version of a record that counts as arrived",
        );
        let other_end = mesh
            .snapshot(peer)
            .sessions
            .iter()
            .find(|other| other.peer == process.origin());
        let Some(other_end) = other_end else { continue };
        for (own, other) in session.streams.iter().zip(&other_end.streams) {
            require(
                own.acked <= other.received,
                "a peer has the frames that count as acknowledged",
            );
            require(
                other.received <= own.handed,
                "a peer counts only frames that were sent",
            );
        }
    }
}

const FRAME_ACKED: Deadline = Deadline {
    rule: "a linked peer acknowledges a frame soon",
    within_s: 8,
};
const WINDOW_OPENS: Deadline = Deadline {
    rule: "a window waits only for requests in the holder's inbox",
    within_s: 8,
};
