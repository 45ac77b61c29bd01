//! How flags, environment variables and the configuration file become the settings of a node.

pub(crate) mod client_url;
pub(crate) mod config_file;
pub(crate) mod config_programs;
pub(crate) mod config_text;
mod config_values;
pub(crate) mod daemon_config;
pub(crate) mod elector_number;
pub(crate) mod http;
pub(crate) mod http_tokens;
pub(crate) mod memory_limit;
pub(crate) mod node_options;
pub(crate) mod secret_source;
pub(crate) mod store_options;
pub(crate) mod trust;
mod url;
