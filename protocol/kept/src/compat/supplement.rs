//! How a reply is encoded, so that the clients of earlier releases can read it.
//!
//! They ignore the bytes after a reply. So what they do not know follows there, as a supplement.

use serde::{Deserialize, Serialize};

use crate::command::Tuning;
use crate::compat::Format;
use crate::query::{
    Affiliation, Annotation, Health, JobCounts, KeeperStatus, Limit, Losses, Reply, RoleStatus,
    Stored,
};

#[derive(Serialize, Deserialize)]
enum Supplement {
    /// The true outcomes of a batch.
    Stored(Vec<Stored>),
    /// Release 0.1.3 lacks the later lists. The second has an item for each consumer of each role, and the third has the `overdue_ms` of each role and its consumers.
    Roles(
        Vec<RoleDetails>,
        #[serde(deserialize_with = "rolecast_queue::or_default")] Vec<(u64, Tuning)>,
        #[serde(deserialize_with = "rolecast_queue::or_default")] Vec<u64>,
    ),
    /// Release 0.1.4 lacks the last field.
    Status(
        Option<Affiliation>,
        Health,
        #[serde(deserialize_with = "rolecast_queue::or_default")] Option<StatusDetails>,
    ),
    Recovery {
        follows_resize: bool,
    },
    /// These follow any other supplement.
    Annotations(Vec<Annotation>),
    /// One for each dead letter of a page.
    Tracebacks(Vec<Option<String>>),
}

#[derive(Serialize, Deserialize)]
struct StatusDetails {
    /// The numbers of the formats in the [`Affiliation`], whose own fields name none beyond format 3.
    format: u8,
    format_max: u8,
    losses: Option<Losses>,
}

#[derive(Serialize, Deserialize)]
struct RoleDetails {
    bytes_max: Option<u64>,
    consumers: Vec<ConsumerDetails>,
}

#[derive(Serialize, Deserialize)]
struct ConsumerDetails {
    expired: u64,
    jobs: JobCounts,
}

impl Reply {
    /// Its bytes on the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let encoded = match self {
            Reply::Stored(outcomes) if outcomes.iter().any(|one| approximate(one) != *one) => {
                let is_refused = |one: &Stored| *one == Stored::Refused(Limit::Bytes);
                let known = if outcomes.iter().all(is_refused) {
                    Reply::Full
                } else {
                    Reply::Stored(outcomes.iter().map(approximate).collect())
                };
                postcard::to_stdvec(&(known, Supplement::Stored(outcomes.clone())))
            }
            Reply::Roles(roles, _) => {
                let details = roles.iter().map(|role| {
                    let consumers = role.consumers.iter().map(|consumer| ConsumerDetails {
                        expired: consumer.expired,
                        jobs: consumer.jobs,
                    });
                    RoleDetails {
                        bytes_max: role.bytes_max,
                        consumers: consumers.collect(),
                    }
                });
                let consumers = roles.iter().flat_map(|role| &role.consumers);
                let further = consumers.map(|own| (own.discarded, own.tuning));
                let overdue = roles.iter().flat_map(|role| {
                    let consumers = role.consumers.iter().map(|own| own.overdue_ms);
                    [role.overdue_ms].into_iter().chain(consumers)
                });
                postcard::to_stdvec(&(
                    self,
                    Supplement::Roles(details.collect(), further.collect(), overdue.collect()),
                ))
            }
            Reply::Status(status) => postcard::to_stdvec(&(self, supplement_of(status))),
            Reply::Annotated(reply, annotations) => postcard::to_extend(
                &Supplement::Annotations(annotations.clone()),
                reply.encode(),
            ),
            Reply::Recovery(recovery) => {
                let follows_resize = recovery.follows_resize;
                postcard::to_stdvec(&(self, Supplement::Recovery { follows_resize }))
            }
            Reply::Dead(page) if page.items.iter().any(|dead| dead.traceback.is_some()) => {
                let tracebacks = page.items.iter().map(|dead| dead.traceback.clone());
                postcard::to_stdvec(&(self, Supplement::Tracebacks(tracebacks.collect())))
            }
            _ => postcard::to_stdvec(self),
        };
        encoded.expect("writing to a Vec cannot fail")
    }

    /// `None` if the bytes are no reply.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Reply> {
        let (mut reply, rest) = postcard::take_from_bytes(bytes).ok()?;
        let (first, rest) = postcard::take_from_bytes(rest).ok().unzip();
        let second = rest.and_then(|rest| postcard::from_bytes(rest).ok());
        let (first, annotations) = match (first, second) {
            (Some(Supplement::Annotations(all)), _) => (None, Some(all)),
            (first, Some(Supplement::Annotations(all))) => (first, Some(all)),
            (first, _) => (first, None),
        };
        match (&mut reply, first) {
            (_, Some(Supplement::Stored(outcomes))) => reply = Reply::Stored(outcomes),
            (Reply::Roles(roles, _), Some(Supplement::Roles(details, further, overdue))) => {
                let mut further = further.into_iter();
                for (role, details) in roles.iter_mut().zip(details) {
                    role.bytes_max = details.bytes_max;
                    for (consumer, details) in role.consumers.iter_mut().zip(details.consumers) {
                        consumer.expired = details.expired;
                        consumer.jobs = details.jobs;
                        (consumer.discarded, consumer.tuning) = further.next().unwrap_or_default();
                    }
                }
                set_overdue(roles, overdue);
            }
            (Reply::Roles(roles, _), _) => set_overdue(roles, Vec::new()),
            (Reply::Status(status), Some(Supplement::Status(affiliation, health, details))) => {
                status.affiliation = affiliation;
                status.health = health;
                if let Some((affiliation, details)) = status.affiliation.as_mut().zip(details) {
                    affiliation.format = Format::up_to(details.format);
                    affiliation.format_max = Format::up_to(details.format_max);
                    status.losses = details.losses;
                }
            }
            (Reply::Recovery(recovery), Some(Supplement::Recovery { follows_resize })) => {
                recovery.follows_resize = follows_resize;
            }
            (Reply::Dead(page), Some(Supplement::Tracebacks(tracebacks))) => {
                for (dead, traceback) in page.items.iter_mut().zip(tracebacks) {
                    dead.traceback = traceback;
                }
            }
            _ => {}
        }
        Some(match annotations {
            Some(all) => Reply::Annotated(Box::new(reply), all),
            None => reply,
        })
    }
}

fn supplement_of(status: &KeeperStatus) -> Supplement {
    let details = status.affiliation.map(|own| StatusDetails {
        format: own.format.number(),
        format_max: own.format_max.number(),
        losses: status.losses,
    });
    let affiliation = status.affiliation.map(|own| Affiliation {
        format: own.format.as_known_to_0_1_4(),
        format_max: own.format_max.as_known_to_0_1_4(),
        ..own
    });
    Supplement::Status(affiliation, status.health, details)
}

/// An earlier release reports only the age of the oldest message, which says nothing if that one may be scheduled.
fn set_overdue(roles: &mut [RoleStatus], reported_ms: Vec<u64>) {
    let mut reported_ms = reported_ms.into_iter();
    let mut next = |oldest_ms: Option<u64>, is_age_enough: bool| {
        let estimate = oldest_ms.filter(|_| is_age_enough);
        reported_ms.next().or(estimate).unwrap_or(0)
    };
    for role in roles {
        let are_all_due = role.consumers.iter().all(|own| own.jobs.scheduled == 0);
        role.overdue_ms = next(role.oldest_ms, are_all_due);
        for consumer in &mut role.consumers {
            consumer.overdue_ms = next(consumer.oldest_ms, consumer.jobs.scheduled == 0);
        }
    }
}

/// The nearest outcome that the earlier clients know.
fn approximate(outcome: &Stored) -> Stored {
    match outcome {
        Stored::Evicting(positions) => Stored::At(positions.clone()),
        // Its text advises a purge.
        Stored::Refused(Limit::Bytes) => Stored::Refused(Limit::Keys),
        known => known.clone(),
    }
}
