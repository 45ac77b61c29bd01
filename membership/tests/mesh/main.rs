//! Meshes of memberships in virtual time.

mod attached;
mod bytes;
mod failure;
mod heal;
mod incarnations;
mod join;
mod large;
mod links;
mod net;
mod spread;
