//! Errors that end a command.

use std::io;

use alluvium_client::failure::Failure;

/// An error that stops a command before it can print its report.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// A failure that aborts the whole command.
    #[error(transparent)]
    Failure(#[from] Failure),
    /// Broken pipe on standard output, e.g. when piped to `head`.
    #[error("standard output was closed")]
    OutputClosed,
    /// Any other error writing to standard output.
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
