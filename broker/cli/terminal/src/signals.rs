//! Lets a command end cleanly on Ctrl-C or SIGTERM.

use alluvium_client::failure::Exit;
use tokio::signal::unix::{SignalKind, signal};

use crate::error::CommandError;

/// Waits for Ctrl-C or SIGTERM. A second signal during the graceful shutdown exits immediately.
pub async fn interrupted() {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        // If the handlers cannot be installed, the default signal action terminates the process.
        return std::future::pending().await;
    };
    let mut next_signal = async move || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };

    next_signal().await;
    tokio::spawn(async move {
        next_signal().await;
        std::process::exit(Exit::Interrupted as i32);
    });
}

/// Runs a command that is safe to cancel at any point, and cancels it on Ctrl-C or SIGTERM.
pub async fn interruptible(
    command: impl Future<Output = Result<Exit, CommandError>>,
) -> Result<Exit, CommandError> {
    tokio::select! {
        result = command => result,
        () = interrupted() => Ok(Exit::Interrupted),
    }
}
