//! The mesh over HTTP: an API for programs in any language, a live page and metrics.
//!
//! [`Gateway`] serves what `docs/reference/http.md` describes, for one [`rolecast::Node`], with nothing but the library's public interface.
//! A request passes through `server` (listeners and connections), `auth` and `api` (the resources).
//! State that outlives a request is kept in `streams` and `jobs`. ARCHITECTURE.md has the layers.

mod api;
mod auth;
mod daemon;
pub mod describe;
pub mod findings;
mod frames;
mod history;
mod http;
mod jobs;
mod metrics;
mod server;
mod streams;

pub use auth::origins::Origin;
pub use auth::tokens::{Token, TokenList};
pub use daemon::programs::{AskDaemon, LogRefusal};
pub use daemon::sockets::ClientSocket;
pub use daemon::tenant::{Host, Tenant};
pub use http::public_url::PublicUrl;
pub use metrics::recorder::collect_metrics;
pub use server::keys::Keys;
pub use server::{Drain, Gateway, InMemory, OpenError, Settings};
