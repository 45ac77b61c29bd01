//! A silent peer, on a link that may be broken in one direction.

use std::time::Duration;

use rolecast_membership::{Epoch, Time};

use crate::api::config::Limits;
use crate::api::mode::Dissemination;
use crate::api::{FlowId, StreamKind};
use crate::hostile::Linked;
use crate::receiver::FlowIn;
use crate::repair::missing::is_silent;
use crate::wire::strategies::id;
use crate::wire::{Control, FlowKey, encode_control};

/// Of many peers, some have always been silent for a while: if that counted, nothing would be given up in a large mesh.
#[test]
fn a_peer_heard_while_a_message_was_missing_does_not_count_as_silent() {
    let mut peer = Linked::new(Limits::default());
    let origin = FlowKey {
        origin: id(3),
        epoch: Epoch(1),
        flow: FlowId(1),
    };
    let set = peer.set(FlowId(1), Dissemination::Digest);
    let mut flow = FlowIn::new(origin, set.mode, &set.members[0], 1);
    flow.bind(None);
    let died = Time::from_millis(60_000);
    flow.know_upto(died, 2);
    flow.dead_since = Some(died);
    assert!(is_silent(&peer.engine.cx, &flow, id(2)));
    peer.now = died + Limits::default().gap_after;
    peer.hear(
        StreamKind::Control,
        encode_control(&Control::Digest(Vec::new())),
    );
    assert!(!is_silent(&peer.engine.cx, &flow, id(2)));
    peer.handle(
        peer.now + Duration::from_secs(30),
        crate::api::Input::Timeout,
    );
    assert!(!is_silent(&peer.engine.cx, &flow, id(2)));
}
