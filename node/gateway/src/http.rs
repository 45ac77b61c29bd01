//! The parts of requests and responses that every resource uses: bodies, queries, fields, ids and errors.

pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod given_headers;
pub(crate) mod headers;
pub(crate) mod ids;
pub(crate) mod problem;
pub(crate) mod public_url;
pub(crate) mod query;
pub(crate) mod rounds;
pub(crate) mod signal;
pub(crate) mod turns;
