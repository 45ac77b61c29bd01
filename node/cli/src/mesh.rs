//! A command as a member of the mesh: joining it, finding its members, and `rolecast members`.

pub(crate) mod address;
pub(crate) mod doctor;
mod heap;
pub(crate) mod members;
pub(crate) mod mesh_log;
pub(crate) mod obstacles;
pub(crate) mod session;
pub(crate) mod view;
