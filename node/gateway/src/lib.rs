//! The mesh over HTTP: an API for programs in any language, a live page and metrics.
//!
//! [`Gateway`] serves what `docs/http.md` describes, for one [`rolecast::Node`], with nothing but the library's public interface.
//! A request passes these modules: `server` (connections and their limits), `visit` and `guard` (which requests are allowed), `tenants` (for which instance of a daemon's program), `api` (what each resource does).
//! What outlives a request is kept in `readers` (roles held for event streams), `requests` (which wait for a reply) and `jobs` (in the hands of workers).

mod api;
mod backlog;
mod body;
mod connection;
pub mod describe;
mod figures;
mod guard;
mod jobs;
mod page;
mod payloads;
mod problem;
mod programs;
mod query;
mod queues;
mod readers;
mod recorder;
mod requests;
mod room;
mod server;
mod takers;
mod tenants;
pub mod units;
mod visit;

pub use programs::{AskDaemon, LogRefusal};
pub use recorder::collect_metrics;
pub use server::{Drain, Gateway, OpenError, Settings};
pub use tenants::{Host, Tenant};
