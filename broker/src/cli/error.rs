//! Errors that end a command.

use std::io;

use alluvium_client::failure::Failure;

/// A command that ended before it could write a report.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// One failure that makes all the rest pointless.
    #[error(transparent)]
    Failure(#[from] Failure),
    /// Standard output was closed: the program that reads it has seen enough.
    #[error("standard output was closed")]
    OutputClosed,
    /// Standard output failed otherwise.
    #[error("cannot write to standard output: {0}")]
    Output(io::Error),
}

impl From<io::Error> for CommandError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::OutputClosed,
            _ => Self::Output(error),
        }
    }
}
