//! The Alluvium binary: it starts servers for the command line. [`server`] runs a broker inside another program.
//!
//! `deploy/manual/contributing/architecture.md` describes the crates, threads, request paths and invariants.

/// Temporary data directories.
pub mod ephemeral {
    pub use alluvium_service::launch::Ephemeral;
}
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod server;

pub use alluvium_config as config;
pub use alluvium_kafka::api;
pub use alluvium_protocol as protocol;
pub use alluvium_security as security;

const COMMIT: &str = env!("BUILT_FROM_COMMIT");

/// Runs the command line.
pub fn main() -> std::process::ExitCode {
    config::version::set_commit(COMMIT);
    alluvium_local::main(server::FOR_COMMANDS)
}
