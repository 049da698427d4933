//! What the command line and a server's startup code exchange. Neither depends on the other.

mod ephemeral;
mod program;
mod sockets;

use std::{path::PathBuf, sync::Arc};

use log_store::disk::Disk;

pub use self::{ephemeral::Ephemeral, program::Program, sockets::Sockets};
use alluvium_config::Config;

/// Options for starting a server.
#[derive(Clone, Debug)]
pub struct ServerOptions {
    /// The server configuration.
    pub config: Config,
    /// Whether to store data in a temporary directory that is removed on shutdown.
    pub ephemeral: bool,
    /// Whether the server prints its addresses as JSON, as the first line on stdout.
    pub print_ready: bool,
    /// The parent directory for ephemeral data directories.
    pub temporary: PathBuf,
    /// The file system implementation, real or simulated.
    pub disk: Arc<dyn Disk>,
}

/// The addresses of a running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// `host:port` that the first listener advertises to clients.
    pub bootstrap: String,
    /// The admin port, if there is one.
    pub admin: Option<String>,
    /// The URL of the HTTP API and console, if enabled.
    pub http: Option<String>,
    pub node_id: i32,
}
