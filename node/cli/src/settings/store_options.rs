//! The options that make `rolecast node` a keeper.

use std::path::PathBuf;

use clap::Args;
use rolecast::{DEFAULT_STORE_MAX, NodeBuilder};
use rolecast_usage::units::parse_bytes;

use crate::terminal::failure::Failure;

/// Where a node keeps messages, from flags or from the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
pub(crate) struct StoreOptions {
    /// Store kept messages in this directory. Needs --elector, and every elector needs its own store
    #[arg(long = "store", value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The maximum size of the store, such as 500M, 1.5G or 10GB (G and GiB count in 1,024s, GB in 1,000s). A full store refuses new messages, and consumers keep working [default: 4G]
    #[arg(long = "store-max", value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) bytes_max: Option<u64>,
}

impl StoreOptions {
    /// These options, and those of the file where they say nothing.
    pub(crate) fn or(self, file: StoreOptions) -> Self {
        StoreOptions {
            dir: self.dir.or(file.dir),
            bytes_max: self.bytes_max.or(file.bytes_max),
        }
    }

    pub(crate) fn check(&self, is_elector: bool) -> Result<(), Failure> {
        match (&self.dir, self.bytes_max) {
            (Some(_), _) if !is_elector => Err(Failure::usage(
                "only an elector has a store: add --elector 1/1 on a single machine, or 1/3, 2/3 and 3/3 with a --state-dir on three (`elector` in the configuration file)",
            )),
            (None, Some(_)) => Err(Failure::usage(
                "--store-max limits a store, and there is none: add --store DIR (`store` in the configuration file)",
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn apply(self, builder: NodeBuilder) -> NodeBuilder {
        let Some(dir) = self.dir else {
            return builder;
        };
        builder
            .store(dir)
            .store_max(self.bytes_max.unwrap_or(DEFAULT_STORE_MAX))
    }
}
