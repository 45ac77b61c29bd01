//! What a node takes from outside: its socket, key, epoch, entropy and name resolution.
//!
//! The operating system provides them, unless a simulation does.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rolecast_membership::Epoch;
use rolecast_transport::{BindError, NodeKey, TransportConfig, Trust};
use tokio::runtime::Handle;

use crate::node::driver::Witnessed;
use crate::node::resolve::Resolver;
use crate::node::revocation_files::RevocationFiles;
use crate::node::shared::Tasks;
use crate::node::simulation::OwnClock;
#[cfg(feature = "simulation")]
use crate::node::simulation::{Disk, Environment};
use crate::node::state_dir::fresh_epoch;
use crate::runtime::entropy;

/// The source of everything that a node cannot determine by itself.
#[derive(Debug, Default)]
pub(crate) struct Surroundings {
    pub(crate) resolver: Resolver,
    #[cfg(feature = "simulation")]
    pub(crate) simulated: Option<Environment>,
    #[cfg(feature = "simulation")]
    pub(crate) disk: Option<Disk>,
}

impl Surroundings {
    /// Whether a simulation provides them.
    #[cfg(feature = "simulation")]
    pub(crate) fn are_simulated(&self) -> bool {
        self.simulated.is_some()
    }

    /// Without the feature `simulation`, the operating system provides them.
    #[cfg(not(feature = "simulation"))]
    #[expect(clippy::unused_self, reason = "in a simulation it matters")]
    pub(crate) fn are_simulated(&self) -> bool {
        false
    }

    /// The state directory, unless the key and the epoch are given.
    pub(crate) fn state_dir(&self, path: Option<PathBuf>) -> Option<PathBuf> {
        #[cfg(feature = "simulation")]
        if self.simulated.is_some() {
            return None;
        }
        path
    }

    /// Whether an elector can store its state, in this directory or on a simulated disk.
    pub(crate) fn has_disk(&self, state_dir: Option<&Path>) -> bool {
        #[cfg(feature = "simulation")]
        if self.disk.is_some() {
            return true;
        }
        state_dir.is_some() && !self.are_simulated()
    }

    /// Where a node with these directories stores its revocations.
    #[cfg_attr(not(feature = "simulation"), expect(clippy::unused_self))]
    pub(crate) fn revocation_files(&self, directories: [Option<PathBuf>; 2]) -> RevocationFiles {
        let directories = directories.into_iter().flatten().collect();
        #[cfg(feature = "simulation")]
        match &self.disk {
            Some(disk) => return RevocationFiles::simulated(disk.clone(), directories),
            None if self.are_simulated() => return RevocationFiles::default(),
            None => {}
        }
        RevocationFiles::new(directories)
    }

    /// The key of a node without a real state directory. A simulated one is at `simulated_dir`.
    #[cfg_attr(not(feature = "simulation"), expect(unused_variables))]
    pub(crate) fn key(&self, simulated_dir: Option<&Path>) -> NodeKey {
        #[cfg(feature = "simulation")]
        if let Some(environment) = &self.simulated {
            return (environment.key)(simulated_dir);
        }
        NodeKey::generate()
    }

    /// The epoch of a node without a state directory.
    pub(crate) fn epoch(&self) -> Epoch {
        #[cfg(feature = "simulation")]
        if let Some(environment) = &self.simulated {
            return environment.epoch;
        }
        fresh_epoch()
    }

    /// The clock by which the engine keeps deadlines, if it is not the runtime's.
    pub(crate) fn clock(&self) -> Option<Arc<dyn OwnClock>> {
        #[cfg(feature = "simulation")]
        if let Some(environment) = &self.simulated {
            return environment.clock.clone();
        }
        None
    }

    /// The bug to plant in the engine.
    #[cfg(feature = "canaries")]
    pub(crate) fn canary(&self) -> Option<rolecast_protocol::Canary> {
        self.simulated.as_ref()?.canary
    }

    /// The seed of the engine's generator.
    pub(crate) fn engine_seed(&self) -> u64 {
        #[cfg(feature = "simulation")]
        if let Some(environment) = &self.simulated {
            let first = environment.seed.first_chunk();
            return u64::from_le_bytes(*first.expect("the seed is longer than its first part"));
        }
        entropy::random_u64()
    }

    /// Where the node's tasks run.
    #[cfg_attr(not(feature = "simulation"), expect(clippy::unused_self))]
    pub(crate) fn tasks(&self) -> Result<Tasks, BindError> {
        #[cfg(feature = "simulation")]
        if let Some(environment) = &self.simulated {
            return Ok(Tasks::Simulated(environment.spawner.clone()));
        }
        let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        Ok(Tasks::Tokio(runtime))
    }

    /// The transport's configuration, and the driver's witness.
    pub(crate) fn transport(
        self,
        listen: SocketAddr,
        trust: Trust,
        epoch: Epoch,
    ) -> (TransportConfig, Witnessed) {
        let config = TransportConfig::new(listen, trust, epoch.0);
        #[cfg(feature = "simulation")]
        if let Some(environment) = self.simulated {
            let config = TransportConfig {
                socket: rolecast_transport::Socket::Simulated(environment.socket),
                clock: environment.clock.map(|clock| clock as _),
                rng_seed: Some(environment.seed),
                #[cfg(feature = "qlog")]
                qlog: environment.qlog,
                ..config
            };
            return (config, Witnessed::by(environment.witness));
        }
        (config, Witnessed::default())
    }
}
