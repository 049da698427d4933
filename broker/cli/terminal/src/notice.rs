//! Notes and warnings for the user. They go to stderr, to keep stdout for data.

use std::{
    fmt::Display,
    io::{self, Write},
    time::Duration,
};

/// How long `waiting_for` waits before printing its note. It is longer than Kafka's 3-second initial rebalance delay,
/// so that a normal group join prints nothing.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

/// Prints an informational message, such as progress or how an argument was interpreted.
pub fn note(message: impl Display) {
    print("note", message);
}

/// Prints a warning about a problem that does not stop the command.
pub fn warn(message: impl Display) {
    print("warning", message);
}

/// Awaits `future`, and prints a "waiting for" note if it takes longer than `WAIT_NOTICE_DELAY`.
pub async fn waiting_for<T>(what: impl Display, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    tokio::select! {
        result = &mut future => return result,
        () = tokio::time::sleep(WAIT_NOTICE_DELAY) => note(format!("waiting for {what}")),
    }
    future.await
}

fn print(kind: &str, message: impl Display) {
    // Ignore write errors: stderr may be closed.
    let _ = writeln!(io::stderr(), "{kind}: {}", alluvium_formats::printable::message(&message.to_string()));
}
