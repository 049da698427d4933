//! The Alluvium binary: startup and the command line. [`server`] runs a broker inside another program.
//!
//! `broker/ARCHITECTURE.md` describes the crates, threads, request paths and invariants.

mod cli;
pub mod ephemeral;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
pub mod server;

pub use alluvium_kafka::api;
pub use alluvium_protocol as protocol;
pub use alluvium_security as security;
pub use alluvium_service::config;

/// Runs the command line.
pub fn main() -> std::process::ExitCode {
    cli::main()
}
