//! The members of the mesh, and the roles that each holds.
//!
//! [`Membership`] joins two mechanisms.
//! SWIM decides who is alive (Das, Gupta, Motivala: "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol", DSN 2002); the `foca` crate implements it.
//! Beside it every node publishes one versioned [`Record`] that says where it is and which roles it holds; small records spread as broadcasts on SWIM's packets, large ones are fetched by difference, and anti-entropy repairs what a broadcast missed.
//!
//! The crate is pure: it reads no clock, draws no entropy, does no I/O and depends on no hash order.
//! Time and packets come in through [`Membership::handle`], and actions for the driver come out of [`Membership::poll_output`].
//!
//! Two counters share a name.
//! An *incarnation* is one run of a node, numbered by its [`Epoch`].
//! SWIM's *incarnation number* (`foca::Incarnation`) counts within one such run, and rises when the node refutes a suspicion.

mod api;
mod audit;
mod budget;
pub mod canary;
mod dissemination;
#[cfg(test)]
mod fuzz;
mod id;
mod invariant;
mod links;
mod membership;
mod random;
mod record;
mod simulation;
mod swim;
mod time;
mod wire;

pub use api::{Config, Event, Input, Liveness, Member, Output};
pub use audit::Audit;
pub use id::{Epoch, Identity, NodeId, ParseNodeIdError};
pub use links::seeds::SEEDS_MAX;
pub use membership::own::Description;
pub use membership::revocations::REVOCATIONS_MAX;
pub use membership::{MEMBERS_MAX, Membership};
pub use record::credential::{
    Confirmations, CredentialId, CredentialInfo, ParseCredentialIdError, Revocation, Right, Rights,
    SecretId,
};
pub use record::difference::Update;
pub use record::may::{
    BACKLOG_PREFIX, CONSUMER_PREFIX, DISPATCHER_PREFIX, KEEPER_PREFIX, May, START_PREFIX,
    STOP_PREFIX, WORKER_PREFIX,
};
pub use record::patterns::INTERNAL_PREFIX;
pub use record::place::{Place, Placed};
pub use record::vitals::{LossHistory, Vitals};
pub use record::{
    Attached, LABEL_BYTES_MAX, LABELS_MAX, RECORD_BYTES_MAX, ROLE_NAME_BYTES_MAX, ROLES_MAX,
    Readiness, Record, RecordError, Registration, RoleName, RoleNameError, Service,
    UNREACHABLE_MAX,
};
pub use simulation::schedule::{Due, Schedule};
pub use time::{Profile, Time};
