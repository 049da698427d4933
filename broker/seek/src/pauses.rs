//! Pauses, as those see them who wait for one.
//!
//! A pause has the coordinator take partitions away from the members, which keep running. Its *scope* is the whole
//! group, a topic or a partition. It is *released* once the members have given those partitions up.

use std::time::Duration;

use consumer_groups::pause::{Pauses, Scope};
use tokio::time::{Instant, sleep};

use crate::{
    Refusal,
    plan::{count_of, listed},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to say what a release is waiting for. With default settings, members give up a partition sooner.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// A group's pauses, and how far its members have followed them.
pub struct PauseStatus {
    pub pauses: Pauses,
    pub is_released: bool,
    /// The members that still hold paused partitions, each as its client ID and host.
    pub waiting_for: Vec<String>,
    /// Why the members cannot be paused, if so.
    pub without_effect: Option<String>,
    /// The broker's clock.
    pub now_ms: i64,
}

impl PauseStatus {
    /// What holds up the release.
    pub fn obstacle(&self) -> String {
        if self.waiting_for.is_empty() {
            return "a rebalance or an open transaction".to_owned();
        }
        format!("{}: {}", count_of(self.waiting_for.len() as u64, "member"), listed(&self.waiting_for))
    }
}

/// The pauses of one group or queue. Repeating a call does no harm.
#[expect(async_fn_in_trait, reason = "the broker's futures are Send, and those of the command line are not")]
pub trait PauseControl {
    type Error;

    async fn status(&self) -> Result<PauseStatus, Self::Error>;

    /// Pauses the scopes until a time by the broker's clock, or until they are resumed.
    async fn pause(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), Self::Error>;

    /// Takes back one call of `pause`, and leaves other pauses of the same partitions alone.
    async fn end(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), Self::Error>;

    /// Tells the user what a slow release is waiting for.
    fn note_wait(&self, obstacle: &str);
}

/// Waits until the members have given up the paused partitions. Returns earlier if they cannot be paused, if no pause is
/// left, or at the deadline.
pub async fn wait_for_release<P: PauseControl>(
    control: &P,
    deadline: Instant,
) -> Result<PauseStatus, P::Error> {
    let mut next_note = Instant::now() + NOTE_INTERVAL;
    let mut noted = String::new();
    loop {
        let status = control.status().await?;
        let is_futile = status.without_effect.is_some() || status.pauses.is_empty();
        if status.is_released || is_futile || Instant::now() >= deadline {
            return Ok(status);
        }

        if Instant::now() >= next_note && status.obstacle() != noted {
            noted = status.obstacle();
            control.note_wait(&noted);
            next_note = Instant::now() + NOTE_INTERVAL;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that the `scopes` would be read again at `until_ms`, despite the `active` pauses. No scopes mean everything.
pub fn check_pause_ends(active: &Pauses, scopes: &[Scope], until_ms: i64) -> Result<(), Refusal> {
    let everything = [Scope::All];
    let scopes = if scopes.is_empty() { &everything[..] } else { scopes };

    for pause in active.entries() {
        if pause.is_active(until_ms) && scopes.iter().any(|scope| pause.scope.includes(scope)) {
            return Err(Refusal::PausedLonger { scope: pause.scope.clone(), until_ms: pause.until_ms });
        }
    }
    Ok(())
}
