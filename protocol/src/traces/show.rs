//! The outputs of engines, as the lines of a golden.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use rolecast_membership::{Event as MembershipEvent, NodeId};

use crate::api::{
    Delivery, Event, Gap, InboxId, Input, LagReason, Lagged, LinkId, ReplyTo, Started, StreamKind,
};
use crate::link::stream::StreamName;
use crate::traces::net::{Happening, Net};
use crate::wire::dest_set::{DestMember, DestSet};
use crate::wire::digest::{Claim, FlowDigest, GoneReason, Pull, Span};
use crate::wire::packed::PackedContent;
use crate::wire::relay::{RelayHead, Relayed};
use crate::wire::{Control, DataHead, decode_control, decode_data};

impl Net {
    pub(crate) fn show_delivery(&mut self, node: u8, inbox: InboxId, delivery: Delivery) {
        let (line, ticket) = match delivery {
            Delivery::Messages {
                origin,
                first,
                batch,
                ticket,
                ..
            } => {
                let mut texts = Vec::new();
                for message in batch.into_messages() {
                    let text = String::from_utf8_lossy(&message.payload).into_owned();
                    if let Some(call) = message.call {
                        self.asked
                            .insert(format!("{node}:{text}"), ReplyTo { origin, call });
                    }
                    texts.push(text);
                }
                let from = name(origin.node);
                let texts = texts.join(" ");
                (
                    format!("{node} gets {from}@{} #{}: {texts}", origin.epoch, first.0),
                    Some(ticket),
                )
            }
            Delivery::Call {
                from,
                payload,
                ticket,
                wants_reply,
                ..
            } => {
                let text = String::from_utf8_lossy(&payload).into_owned();
                let kind = if wants_reply { "request" } else { "one-way" };
                let sender = name(from.origin.node);
                self.asked.insert(format!("{node}:{text}"), from);
                (
                    format!("{node} gets a {kind} from {sender}: {text}"),
                    Some(ticket),
                )
            }
            Delivery::Large {
                origin,
                seq,
                length,
                ticket,
                ..
            } => {
                let from = name(origin.node);
                let length =
                    length.map_or_else(|| "unknown length".into(), |l| format!("{l} bytes"));
                let place = format!("{from}@{} #{}", origin.epoch, seq.0);
                (
                    format!("{node} gets {place}: a large payload of {length}"),
                    Some(ticket),
                )
            }
            Delivery::Chunk { chunk, ticket, .. } => {
                let text = String::from_utf8_lossy(&chunk).into_owned();
                (format!("{node} gets a chunk: {text}"), Some(ticket))
            }
            notice => (notice_text(node, notice), None),
        };
        self.lines += &line;
        self.lines.push('\n');
        let Some(ticket) = ticket else { return };
        match self.stopped.get_mut(&(node, inbox)) {
            Some(waiting) => waiting.push(ticket),
            None => self.schedule.put_after(
                Duration::ZERO,
                Happening::Input(node, Input::Consumed { ticket }),
            ),
        }
    }

    pub(crate) fn show_event(&mut self, node: u8, event: &Event) {
        let line = match event {
            Event::FlowsClosed(flows) => {
                let ids = Vec::from_iter(flows.iter().map(|flow| flow.0));
                format!("{node} closes the flows {ids:?}")
            }
            Event::BarrierEnded { is_complete } => {
                format!("{node} has ended its barrier, complete: {is_complete}")
            }
            Event::Announced(_) => format!("{node} is known as it is"),
            Event::Membership(event) => match **event {
                MembershipEvent::Superseded(by) => {
                    format!("{node} is superseded by {}@{}", name(by.id), by.epoch)
                }
                MembershipEvent::Renewed(me) => format!("{node} goes on as @{}", me.epoch),
                _ => return,
            },
            Event::Holders(_) => return,
            Event::Answered {
                node: from, answer, ..
            } => {
                let from = from.map(|from| name(from).to_string());
                let answer = format!("{answer:?}");
                format!(
                    "{node} has an answer of {}: {answer}",
                    from.unwrap_or_default()
                )
            }
            Event::Settled { .. }
            | Event::Overtaken { .. }
            | Event::Stable { .. }
            | Event::Unstable { .. }
            | Event::Lost { .. }
            | Event::Evicted { .. }
            | Event::Lags { .. }
            | Event::Superseded { .. }
            | Event::Skipped { .. }
            | Event::Readmitted { .. } => progress_text(node, event),
            Event::LargeRefused { node: by, .. } => {
                format!("{node} hears that {} refuses a large payload", name(*by))
            }
            Event::LargeSetAside { .. } => format!("{node} sets a large payload aside"),
            Event::Silent(peer) => format!("{node} finds {} silent", name(*peer)),
            Event::LargeOver { .. } => format!("{node} is done with a large payload"),
            Event::Writable(_) => format!("{node} may send again"),
            Event::Cancelled(_) => format!("{node} hears that the answer is not wanted"),
            Event::ReadersAwaited => format!("{node} is asked whether it reads"),
            Event::Stalled(_) => format!("{node} goes on without an inbox"),
            Event::PassedOver { .. } => format!("{node} was passed over"),
            Event::Answerable(to) => format!("{node} may answer {} again", name(*to)),
            Event::Prolonged { call, .. } => format!("{node} prolongs call {}", call.0),
            Event::Drained => format!("{node} has drained"),
            Event::SmallPayloads { peer, bytes_max } => {
                format!("{node} hears that {} takes {bytes_max} bytes", name(*peer))
            }
            Event::Forbidden { right, role, .. } => {
                format!("{node} refuses a peer the right to {right} {role}")
            }
            Event::Violation { what, .. } => format!("{node} sees {what}"),
        };
        self.lines += &line;
        self.lines.push('\n');
    }

    pub(crate) fn show_frame(&mut self, link: LinkId, stream_kind: StreamKind, bytes: &Bytes) {
        let (to, far) = self.links[&link];
        let from = self.links[&far].0;
        let what = match StreamName::of(stream_kind).zip(decode_data(bytes)) {
            Some((stream, (DataHead::Packed(packed), body))) => {
                let is_repeated = matches!(packed.content, PackedContent::Repeated(_));
                let suffix = if is_repeated { " (repeated)" } else { "" };
                let unpacked = self.packing.unpack(link, stream, packed, body);
                let (head, body) = unpacked.expect("the engines are honest");
                Self::relay_text(&head, &body).map(|text| text + suffix)
            }
            Some((stream, (DataHead::Trim { kept }, _))) => {
                self.packing.on_trimmed(link, stream, kept);
                None
            }
            _ => Self::frame_text(stream_kind, bytes),
        };
        if let Some(what) = what {
            writeln!(self.lines, "  {from} -> {to} {what}").expect("a string");
        }
    }

    fn frame_text(stream_kind: StreamKind, bytes: &Bytes) -> Option<String> {
        let what = match stream_kind {
            StreamKind::Control => match decode_control(bytes) {
                Some(Control::Membership(_) | Control::Express(_)) | None => {
                    return None;
                }
                Some(Control::Hello(hello)) => {
                    let known = hello
                        .known
                        .map(|(epoch, received)| format!(" has {} of @{epoch}", streams(received)));
                    format!("hello @{}{}", hello.epoch, known.unwrap_or_default())
                }
                Some(Control::Acks(acks)) => {
                    let mut text = format!("acks {}", streams(acks.received));
                    for ack in &acks.flows {
                        write!(text, " #{}", ack.upto).expect("a string");
                    }
                    text
                }
                Some(Control::Digest(digests)) => {
                    let flows: Vec<String> = digests.iter().map(digest_text).collect();
                    format!("digest {}", flows.join(" "))
                }
                Some(Control::Pull(pull)) => format!("pull of {}", pull_text(&pull)),
                Some(Control::Stopping { epoch, .. }) => format!("stopping @{epoch}"),
                Some(Control::Replying { call, .. }) => format!("replying to {call}"),
                Some(Control::Round(round)) => format!("round {}", round.id),
                Some(Control::Window { bytes, .. }) => format!("window of {bytes}"),
                Some(Control::RoundAck { id }) => format!("has round {id}"),
                Some(Control::Waiting(_)) => "does it read?".to_owned(),
                Some(Control::Reading(answer)) => format!("its readers: {:?}", answer.readers),
                Some(Control::Skips(skips)) => format!("skipped {:?}", skips.spans),
                Some(Control::Idle { from, to }) => format!("may rest @{from} @{to}"),
                Some(Control::Gone(gone)) => format!(
                    "gone are {}, {}",
                    pull_text(&gone.pull),
                    match gone.why {
                        GoneReason::NotKept => "not kept",
                        GoneReason::NotAddressed => "not addressed",
                        GoneReason::LeftOut => "left out",
                    }
                ),
            },
            StreamKind::Data | StreamKind::Bulk => match decode_data(bytes) {
                Some((DataHead::Relay(head), body)) => return Self::relay_text(&head, &body),
                Some((head, _)) => Self::data_text(&head),
                None => "rubbish".to_owned(),
            },
        };
        Some(what)
    }

    fn relay_text(head: &RelayHead, body: &Bytes) -> Option<String> {
        let hops: Vec<String> = head
            .hops
            .iter()
            .map(|&node| name(node).to_string())
            .collect();
        let inner = match &head.what {
            Relayed::Datagram => return None,
            Relayed::Failed(failed) => match failed.unreachable {
                Some(beyond) => format!("no route on to {}", name(beyond)),
                None => "something is missing".to_owned(),
            },
            Relayed::Frame(_) if body.is_empty() => "a keep-alive".to_owned(),
            Relayed::Frame(frame) => Self::frame_text(frame.stream_kind, body)?,
        };
        Some(format!("relays {}: {inner}", hops.join(".")))
    }

    fn data_text(head: &DataHead) -> String {
        match head {
            DataHead::Relay(_) | DataHead::Packed(_) => {
                unreachable!("what is relayed is told with its body")
            }
            DataHead::Trim { .. } => unreachable!("it is not told"),
            DataHead::Closed(_) => "closed flows".to_owned(),
            DataHead::Changes { .. } => "changes".to_owned(),
            DataHead::Calls { role, .. } => {
                format!("calls {role}")
            }
            DataHead::PartialAnswer { answer, .. } => format!("partial answer {answer:?}"),
            DataHead::Copy { role, first, .. } => format!("copy of {role} from {first}"),
            DataHead::CopiesDropped { role } => format!("dropped copies of {role}"),
            DataHead::PassedOver { .. } => "passed over".to_owned(),
            DataHead::Answers(answer) => format!("answers {answer:?}"),
            DataHead::Watch { .. } => "watch".to_owned(),
            DataHead::Barrier { .. } => "barrier".to_owned(),
            DataHead::AckRequest { upto, .. } => format!("asks for acks up to {upto}"),
            DataHead::BarrierReached { .. } => "barrier reached".to_owned(),
            DataHead::Blank => "blank".to_owned(),
            DataHead::Resume {
                from, to, first, ..
            } => format!("resume @{from} @{to} at {first}"),
            DataHead::DestSet(DestSet {
                version,
                members,
                evicted,
                sources,
                ..
            }) => {
                let members = members.iter().map(member_text);
                let evicted = evicted.iter().map(|e| {
                    let lags = e
                        .lags
                        .map(|upto| format!(" of #{upto}"))
                        .unwrap_or_default();
                    format!("{}@{} not after #{}{lags}", name(e.node), e.epoch, e.upto)
                });
                let members: Vec<String> = members.chain(evicted).collect();
                let sources = (0..).zip(sources);
                let sources: String = sources
                    .map(|(n, key): (u32, _)| format!(" {n}={}", name(key.origin)))
                    .collect();
                format!("dest-set v{version} {}{sources}", members.join(" "))
            }
            DataHead::Batch {
                key,
                version,
                first,
                count,
                deps,
                ..
            } => {
                let last = first + u64::from(*count) - 1;
                let deps = deps.iter();
                let deps: String = deps
                    .map(|dep| format!(" after {}:#{}", dep.source, dep.upto))
                    .collect();
                format!(
                    "batch of {} v{version} #{first}..{last}{deps}",
                    name(key.origin)
                )
            }
            DataHead::Skipped { count, flows } => {
                let flows: Vec<String> = flows
                    .iter()
                    .map(|(key, upto)| format!("{} #{upto}", name(key.origin)))
                    .collect();
                format!("skipped {count}: {}", flows.join(" "))
            }
            DataHead::Call { role, .. } => format!("call {role}"),
            DataHead::Answer { answer, .. } => format!("answer {answer:?}"),
            DataHead::Cancel { .. } => "cancel".to_owned(),
            DataHead::Rejoin { .. } => "rejoin".to_owned(),
            DataHead::LeftOut { upto, .. } => format!("left out up to #{upto}"),
            DataHead::GivenUp { key, first, upto } => {
                format!("given up {} #{first}..{upto}", name(key.origin))
            }
            DataHead::Finished { refused: true, .. } => "refuses a large payload".to_owned(),
            DataHead::Finished { .. } => "has all of a large payload".to_owned(),
        }
    }
}

/// The line for a delivery that has no payload and no ticket.
fn notice_text(node: u8, delivery: Delivery) -> String {
    match delivery {
        Delivery::LargeEnd { end, .. } => {
            format!("{node} sees a large payload end: {end:?}")
        }
        Delivery::Unannounced { .. } => {
            format!("{node} will not hear of a large payload")
        }
        Delivery::Gap(Gap::Range {
            origin,
            first,
            last,
            ..
        }) => {
            let from = name(origin.node);
            format!(
                "{node} misses {from}@{} #{}..{}",
                origin.epoch, first.0, last.0
            )
        }
        Delivery::Started(Started {
            origin,
            first,
            replayed,
            ..
        }) => {
            let from = name(origin.node);
            let past = match replayed {
                0 => String::new(),
                replayed => format!(", {replayed} of them of the past"),
            };
            format!(
                "{node} gets {from}@{} from #{} on{past}",
                origin.epoch, first.0
            )
        }
        Delivery::Lagged(Lagged {
            origin,
            first,
            last,
            reason,
            ..
        }) => {
            let from = name(origin.node);
            let by = match reason {
                LagReason::Evicted => "",
                LagReason::Superseded => ", superseded",
            };
            format!(
                "{node} lags behind {from}@{} by #{}..{}{by}",
                origin.epoch, first.0, last.0
            )
        }
        Delivery::Gap(Gap::PassedOver { .. } | Gap::Evicted { .. }) => {
            unreachable!("these are events")
        }
        Delivery::Gap(Gap::DeclaredDown { .. }) => format!("{node} was declared down"),
        _ => unreachable!("`show_delivery` shows those with a ticket"),
    }
}

/// The line for an event about the progress of a flow or of its members.
fn progress_text(node: u8, event: &Event) -> String {
    match event {
        Event::Overtaken { upto, .. } => format!("{node} overtakes up to #{}", upto.0),
        Event::Settled { upto, .. } => format!("{node} is settled up to #{}", upto.0),
        Event::Stable { upto, .. } => format!("{node} has stable up to #{}", upto.0),
        Event::Unstable { first, upto, .. } => {
            format!("{node} gives up #{}..{}", first.0, upto.0)
        }
        Event::Lost {
            node: lost,
            after,
            upto,
            ..
        } => {
            let lost = name(*lost);
            format!("{node} lost {lost} after #{} of #{}", after.0, upto.0)
        }
        Event::Evicted {
            node: evicted,
            after,
            upto,
            ..
        } => {
            let evicted = name(*evicted);
            format!("{node} evicts {evicted} after #{} of #{}", after.0, upto.0)
        }
        Event::Lags {
            node: slow,
            after,
            upto,
            ..
        } => {
            let slow = name(*slow);
            format!(
                "{node} leaves {slow} behind after #{} of #{}",
                after.0, upto.0
            )
        }
        Event::Superseded {
            node: slow,
            first,
            last,
            ..
        } => {
            let slow = name(*slow);
            format!("{node} leaves #{}..{} out for {slow}", first.0, last.0)
        }
        Event::Skipped {
            node: by,
            first,
            last,
            ..
        } => format!(
            "{node} hears that {} skipped #{}..{}",
            name(*by),
            first.0,
            last.0
        ),
        Event::Readmitted {
            node: back, start, ..
        } => format!("{node} takes {} back from #{} on", name(*back), start.0),
        _ => unreachable!("`show_event` shows the other events"),
    }
}

/// How many frames of data were received, and of bulk, if there were any.
fn streams([data, bulk]: [u64; 2]) -> String {
    match bulk {
        0 => data.to_string(),
        bulk => format!("{data}+{bulk}"),
    }
}

/// The node's key, by which it is known whatever place it runs at.
fn name(id: NodeId) -> u8 {
    id.as_bytes()[0]
}

/// A member with its epoch, the first message addressed to it, and its undelivered ranges.
fn member_text(member: &DestMember) -> String {
    let DestMember {
        node, epoch, start, ..
    } = member;
    let replayed = match member.replayed {
        0 => String::new(),
        replayed => format!("+{replayed}"),
    };
    let undelivered = member.undelivered.iter();
    let undelivered: String = undelivered
        .map(|undelivered| {
            format!(
                "(undelivered {}..{} of @{})",
                undelivered.first, undelivered.last, undelivered.epoch
            )
        })
        .collect();
    format!("{}@{epoch}:{start}{replayed}{undelivered}", name(*node))
}

fn digest_text(digest: &FlowDigest) -> String {
    let FlowDigest {
        key,
        version,
        upto,
        aged,
        sack_ranges: beyond,
        stability,
        claim,
        forwarded_claims: heard,
    } = digest;
    let beyond = beyond.iter().map(|span| {
        let Span { first, last } = span;
        format!(" and #{first}..{last}")
    });
    let beyond: String = beyond.collect();
    let claim = claim.map(claim_text);
    let heard = heard.iter().map(|heard| {
        let node = name(heard.node);
        let held = heard.held;
        format!(" ({node}: #{held}{})", claim_text(heard.claim))
    });
    let claim: String = claim.into_iter().chain(heard).collect();
    format!(
        "{} v{version} #{upto} aged #{aged}{beyond} stability #{stability}{claim}",
        name(key.origin)
    )
}

fn claim_text(Claim { from, safe, known }: Claim) -> String {
    let known = known.map(|Span { first, last }| format!(" and #{first}..{last}"));
    format!(" safe #{from}..{safe}{}", known.unwrap_or_default())
}

fn pull_text(pull: &Pull) -> String {
    let Pull {
        key,
        first,
        last,
        lacks_set,
    } = pull;
    let too = if *lacks_set {
        " and the destination set"
    } else {
        ""
    };
    format!("{} #{first}..{last}{too}", name(key.origin))
}
