//! The commands that talk to a cluster. `alluvium_local` adds those that need a broker's code, and has `main`.
//!
//! ```text
//! arguments -> Command (clap) -> Settings (flags, -X, environment, files) -> a command -> Report -> stdout, exit code
//! ```
//! This crate has the commands. The three crates in its directory serve them, and each depends only on those below it:
//!
//! ```text
//! commands     one file or folder per command
//! records      records as text: formats, tables and filters
//! connection   settings, profiles, logins, and the client of the HTTP API
//! terminal     reports, notices, prompts and signals
//! ```
//! Conventions for all commands: data on stdout and everything else on stderr; `-O` chooses how results are
//! printed and never changes the exit code; a failed item is a row of `errors` and makes the exit code non-zero;
//! nothing is changed before the whole command line has been checked.
//!
//! Reading order: `terminal/error`, `terminal/output`, `connection/settings`, the `alluvium_client` crate, then any
//! command.

pub mod commands;
pub mod fuzz;

pub use alluvium_cli_connection as connection;
pub use alluvium_cli_terminal as terminal;
