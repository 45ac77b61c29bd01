//! The simulated cluster, in a type to which the tests can add their steps as methods.

use std::ops::{Deref, DerefMut};

use rolecast_kept::simulated::cluster;
pub(crate) use rolecast_kept::simulated::cluster::{CLIENT, EPOCH_MS, Event, Input};

pub(crate) struct Cluster(cluster::Cluster);

impl Cluster {
    /// No keeper runs yet.
    pub(crate) fn new(seats: usize, bytes_max: u64, seed: u64) -> Self {
        Cluster(cluster::Cluster::new(seats, bytes_max, seed))
    }
}

impl Deref for Cluster {
    type Target = cluster::Cluster;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
