//! Messages to the user at the terminal, beside the data: on stderr, where no script reads them.

use std::{
    fmt::Display,
    io::{self, Write},
    time::Duration,
};

/// Tells the user how something is understood, or what is going on.
pub(super) fn note(words: impl Display) {
    say("note", words);
}

/// Tells the user that something is not as it should be, although the command goes on.
pub(super) fn warn(words: impl Display) {
    say("warning", words);
}

fn say(kind: &str, words: impl Display) {
    // if stderr is closed, the message is lost
    let _ = writeln!(io::stderr(), "{kind}: {}", alluvium_formats::printable::message(&words.to_string()));
}

/// Waits for something, and tells the user what it is if that takes longer than expected.
pub(super) async fn waiting_for<T>(what: impl Display, future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    tokio::select! {
        result = &mut future => return result,
        () = tokio::time::sleep(EXPECTED) => note(format!("waiting for {what}")),
    }
    future.await
}

/// How long a wait surprises no user; Kafka keeps the first member of a group for 3 seconds.
const EXPECTED: Duration = Duration::from_secs(5);
