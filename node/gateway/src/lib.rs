//! The mesh over HTTP: an API for programs in any language, a live page and metrics.
//!
//! [`Gateway`] serves what `docs/http.md` describes, for one [`rolecast::Node`], with nothing but the library's public interface.
//! A request passes through these modules: `server` (listeners and their limits), `connection`, `guard` and `rights` (authorization), `tenants` (which instance of a daemon's program it acts for), `api` (routing and the read-only resources), then `sending`, `submitting`, `queues` or `kept`.
//! State that outlives a request is kept in `readers` (roles held for event streams), `claims` (unique roles), `requests` (awaiting a reply), `jobs` (taken by workers) and `tickets` (jobs that no request waits for).

mod api;
mod arrivals;
mod backlog;
mod body;
mod budget;
mod claims;
mod clients;
mod connection;
pub mod describe;
mod event_log;
mod guard;
mod headers;
mod hub;
mod ids;
mod jobs;
mod kept;
mod metrics;
mod page;
mod payloads;
mod pollers;
mod problem;
mod programs;
mod public_url;
mod query;
mod queues;
mod readers;
mod recorder;
mod requests;
mod rights;
mod sending;
mod server;
mod socket;
mod spool;
mod submitting;
mod tenant;
mod tenants;
mod tickets;

pub use programs::{AskDaemon, LogRefusal};
pub use public_url::PublicUrl;
pub use recorder::collect_metrics;
pub use rights::Token;
pub use server::{Drain, Gateway, OpenError, Settings};
pub use tenant::{Host, Tenant};
